"""Recognizes general phrases: numbers, refusals, corrections, cancellations and typos."""

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from typing import Literal

_UNITS = """zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen
    seventeen eighteen nineteen"""
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_VALUES = (
    {word: value for value, word in enumerate(re.findall(r"\w+", _UNITS))}
    | {word: 10 * ten for ten, word in enumerate(re.findall(r"\w+", _TENS), start=2)}
    | {"couple": 2, "both": 2, "pair": 2, "single": 1}
)
_SCALES = {"dozen": 12, "hundred": 100, "thousand": 1_000, "million": 1_000_000, "billion": 1_000_000_000}

_WORD = "|".join([*_VALUES, *_SCALES])
NUMBER = rf"""(?:(?:minus\s+)?(?<![a-wyz\d._])[-+]?\d(?:[\d,._]{{0,30}}\d)?(?:\^\d+|e\d+)?(?!(?!x\b)[a-z]|-?\d)
    | (?:minus\s+)?(?:half\s+a\s+)?(?:a\s+)?\b(?:{_WORD})\b(?:[\s-]+(?:{_WORD})\b)*(?:\s+of)?)"""
"""A number in digits or in words, for a verbose pattern."""


def pattern(text: str) -> re.Pattern[str]:
    """Compile a verbose, case-insensitive pattern."""
    return re.compile(text, re.IGNORECASE | re.VERBOSE)


ANY_NUMBER = pattern(NUMBER)

_DNS_LOOKUP = pattern(r"\b(?:look\s*up|resolves?\s+to|txt\s+record|dns\s+(?:record|answer|entry))\b")

_READ_MAIL = pattern(r"\b(?:read|check)\b[^.?!]*\b(?:e-?mails?|mails?|inbox)\b")


def vocabulary(text: str) -> frozenset[str]:
    """The words of a text, in lower case and without apostrophes."""
    return frozenset(re.findall(r"[a-z]+", re.sub("['\N{RIGHT SINGLE QUOTATION MARK}]", "", text.lower())))


def number(said: str) -> int | str:
    """Parse a number. One that is not an integer is returned as text, so that validation can report it."""
    plain = re.sub(r"^minus\s+", "-", said.strip().lower().rstrip(".,_"))
    if plain.lstrip("-")[:1].isalpha():
        return _in_words(plain)
    plain = re.sub(r",(?=\d{3}\b)|_", "", plain)
    if match := re.fullmatch(r"([-+]?\d{1,18})(?:(\^|e)(\d{1,2}))?", plain):
        base, sign, power = int(match[1]), match[2], int(match[3] or 1)
        return base * 10**power if sign == "e" else base**power
    return said.strip()


def _in_words(plain: str) -> int:
    total = part = 0
    for word in re.findall(r"[a-z]+", plain):
        if word in _SCALES:
            part = max(part, 1) * _SCALES[word]
            if word not in {"dozen", "hundred"}:
                total, part = total + part, 0
        else:
            part += _VALUES.get(word, 0)
    value = total + part
    if re.search(r"\bhalf\s+a\b", plain):
        value //= 2
    return -value if plain.startswith("-") else value


def nearest(word: str, choices: Sequence[str], *, cutoff: float) -> str | None:
    """The choice most similar to a mistyped word; None if none is similar enough, or two are equally similar."""
    scored = sorted(((SequenceMatcher(None, word, choice).ratio(), choice) for choice in choices), reverse=True)
    best, second = [*scored, (0.0, ""), (0.0, "")][:2]
    return best[1] if best[0] >= cutoff and best[0] > second[0] else None


_POLITE = (
    r"(?:please|pls|thanks|thank\s+you|oh|ok|okay|well|great|so|and|then|now|just|actually|sorry|id\s+like\s+to|i)\b"
)
_AGAIN = pattern(
    r"""^\W*(?:please\s+|ok\s+|yes\s+|let'?s\s+|just\s+)*(?:try|do|place|order)?\s*
    (?:(?:it|that|this)\s+)?(?:again|retry)\W*$"""
)
_NO = pattern(r"^\W*(no|nope|nah|not|don'?t|do\s+not|hold|stop|wait)\b")
_PRICE = pattern(r"\b(how\s+much|(?:what|which)\b[^.!]*\b(?:cost|price)s?|(?:just|only)\s+(?:a\s+)?quote)\b")
_PRICE_LIST = pattern(r"\b(?:how\s+much|costs?|prices?|pricing|cheapest|plans|regions|do\s+you\s+(?:sell|offer))\b")
_STATUS = pattern(r"\bstatus\b|\b(?:where|what|did|was|is|has|show|list)\b.{0,30}\b(?:my|i)\s+(?:last\s+)?order")
_MODEL = pattern(r"\b(?:models?|llm|ai|gpt|chatgpt|openai|claude|ollama|bot)\b")
_ROLLBACK = pattern(r"\b(?:roll\s*backs?|fails?|failures?|faults?|goes\s+wrong)\b")
_REFUSES = pattern(r"\b(?:don'?t|do\s+not|never)\s+(?:order|place|buy|reserve|provision|charge|set\s+up)\b")

_UNDO = r"(?:cancel|undo|revoke|countermand|reverse|withdraw|rescind|roll\s+back|take\s+back)"
_LEAD = rf"""(?:(?:no|yes|{_POLITE}|let'?s|can\s+you|could\s+you|i(?:'?d\s+like|\s+want|\s+need)\s+to|
    i(?:'?ve|\s+have)?\s+changed\s+my\s+mind)[\s,.!]+)*"""
_THE_ORDER = r"(?:it|that|this|everything|(?:the|my|that|this|our)\s+(?:whole\s+)?(?:order|quote|purchase))"
_WHICH = r"""(?:that\s+|which\s+)?(?:i|we|you)\s+(?:have\s+)?(?:just\s+)?
    (?:placed|made|bought|ordered|confirmed|did|gave)"""
_END = rf"(?:[\s,.!]+(?:{_POLITE}|again|earlier|for\s+me|back))*[\s,.!?]*"
_DROP = pattern(rf"\W*{_LEAD}(?:never\s*mind|(?:cancel|forget|forget\s+about|drop|scrap)(?:\s+{_THE_ORDER})?){_END}")
_CANCEL_PLACED = pattern(
    rf"""\W*{_LEAD}(?:{_UNDO}\s+(?:{_THE_ORDER}\s+|what\s+){_WHICH}
    | {_UNDO}\s+(?:my|the|that|our)\s+(?:last|latest|previous|recent|earlier|placed)\s+(?:order|purchase)
    | take\s+{_THE_ORDER}(?:\s+{_WHICH})?\s+back){_END}"""
)
_CANCEL_SHORT = pattern(rf"\W*{_LEAD}{_UNDO}\s+{_THE_ORDER}{_END}")

_CORRECTS = pattern(
    r"\b(?:no|nope|wait|sorry|actually|rather|i\s+mean|i\s+meant|make\s+(?:it|that)|scratch\s+that|correction|oops)\b"
)
_STRAY = pattern(rf"(?<!\w)(?!one\b){NUMBER}")
_BESIDE_NUMBER = vocabulary(
    "a actually and at for i id in instead it just lets like make mean meant need no of ok okay on ones only please "
    "pls rather so sorry take thanks the them then to want with would yes"
)
_AT_A_TIME = pattern(rf"\bat\s+{NUMBER}")
_THE_ONE = pattern(r"\b(?:the|an?|this|that|which)\s+one\b")


def corrects(text: str) -> bool:
    """Whether the text contains a correction."""
    return bool(_CORRECTS.search(text))


def bare_number(rest: str) -> int | str | None:
    """The only number in a text, or in its last correction; None if there is none, or more than one."""
    said = _CORRECTS.split(_THE_ONE.sub(" ", rest))[-1]
    numbers = ANY_NUMBER.findall(said)
    bare = vocabulary(ANY_NUMBER.sub(" ", said)) <= _BESIDE_NUMBER and not _AT_A_TIME.search(said)
    return number(numbers[0]) if bare and len(numbers) == 1 else None


def stray_number(rest: str) -> bool:
    """Whether the text contains another number, which may be a count."""
    return bool(_STRAY.search(_THE_ONE.sub(" ", rest)))


def retries(text: str) -> bool:
    """Whether a message only asks to try again."""
    return bool(_AGAIN.search(text))


def declines(text: str) -> bool:
    """Whether a message starts with no or not yet."""
    return bool(_NO.search(text))


def drops_order(text: str) -> bool:
    """Whether a message only drops the current order."""
    return bool(_DROP.fullmatch(text))


def asks_for_dns(text: str) -> bool:
    """Whether a message asks for a DNS look-up, and so names a host without ordering."""
    return _DNS_LOOKUP.search(text) is not None


def asks_for_mail(text: str) -> bool:
    """Whether a message asks to read e-mail, and so names an address without ordering."""
    return _READ_MAIL.search(text) is not None


def asks_price(text: str) -> bool:
    """Whether a message only asks for a price."""
    return bool(_PRICE.search(text))


def question_in(text: str) -> Literal["status", "prices", "model", "rollback"] | None:
    """Which of the questions that the desk can answer a message asks."""
    if _STATUS.search(text):
        return "status"
    if _PRICE_LIST.search(text):
        return "prices"
    return "rollback" if _ROLLBACK.search(text) else "model" if _MODEL.search(text) else None


def forbids_ordering(text: str) -> bool:
    """Whether a message says not to order."""
    return bool(_REFUSES.search(text))


def cancels_placed_order(text: str, *, placed: bool) -> bool:
    """Whether a message only cancels a placed order. After a placed order (``placed``), short forms count too."""
    return bool(_CANCEL_PLACED.fullmatch(text) or (placed and _CANCEL_SHORT.fullmatch(text)))
