"""Extracts order details from a message: plan, region, e-mail, host name, counts and card. Tolerates typos."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple, get_args

from order_desk.consent import says_yes
from order_desk.inventory import Plan, Quote, Region
from order_desk.stub.words import (
    ANY_NUMBER,
    NUMBER,
    corrects,
    nearest,
    number,
    pattern,
    vocabulary,
)

PLANS: tuple[str, ...] = get_args(Plan)
REGIONS: tuple[str, ...] = get_args(Region)

Value = int | str


@dataclass(frozen=True)
class Details:
    """The order details in a message.

    Attributes:
        values: By field, as written, not yet validated.
        conflicting: By field, if the message gives more than one value and corrects none.
        excluded: By field, the values that the customer does not want.
        uncounted: Counts mentioned in the plural without a number.
        undecided: Counts given only as more, fewer, or one of two numbers.
        names_product: Whether the message names something that the desk sells.
        unknown_words: Words outside the desk's vocabulary. With any, an order is never confirmed in advance.
        remainder: The message without the recognized details.
    """

    values: dict[str, Value] = field(default_factory=dict)
    conflicting: dict[str, tuple[Value, ...]] = field(default_factory=dict)
    excluded: dict[str, frozenset[Value]] = field(default_factory=dict)
    uncounted: frozenset[str] = frozenset()
    undecided: frozenset[str] = frozenset()
    names_product: bool = False
    unknown_words: tuple[str, ...] = ()
    remainder: str = ""

    @property
    def unusual_words(self) -> list[str]:
        """The unknown words that may be a mistyped detail, or a wish that the desk can't meet."""
        return [word for word in self.unknown_words if word.lower() not in _EVERYDAY]

    def __bool__(self) -> bool:
        return bool(
            self.values or self.conflicting or self.excluded or self.uncounted or self.undecided or self.names_product
        )


class _Mention(NamedTuple):
    """A match in the message; ``value`` is None if an item is mentioned without a clear number."""

    value: Value | None
    start: int
    end: int
    undecided: bool = False


_TOKEN = re.compile(r"[^\s,;<>()\"']+")
_HOST = pattern(r"(?:https?://)?((?:[\w-]+\.)+[\w-]*[a-z][\w-]*)[./]*")
_PAY = r"(?:\b(?:pay(?:ing)?|charge|with|to|on|the|my)\s+)*"
_CARD = pattern(rf"{_PAY}\b((?:tok|pm)_[A-Za-z0-9_]+)")

_AREAS = {"eu": "eu", "europe": "eu", "us": "us", "usa": "us", "america": "us", "ap": "ap", "apac": "ap", "asia": "ap"}
_AREA = "|".join(_AREAS)
_COMPASS = ("west", "north", "east", "south", "central")
_REGION = pattern(
    rf"""\b(?P<area>{_AREA})(?:[\s-]pacific)?(?P<gap>[\s_-]*)(?P<side>[a-z]{{3,9}}\d*(?:-\w+){{0,3}})\b
    | \b(?P<side2>west|north|east|south|central)(?:ern)?[\s_-]+(?P<area2>{_AREA})\b
    | \b(?:in|region)\s+(?P<other>[a-z]+-\d)\b"""
)

_PLAN = pattern(r"\b(?:(?P<more>extra|x+(?=-)|double|ultra|super)[\s-]+)?(?P<word>[a-z]+)\b")
_NO_PLAN = vocabulary("shall stall smell lager largo larger largest smaller smallest")
_SIZES = "tiny|big|bigger|biggest|larger|largest|smaller|smallest|huge|giant|gigantic|enormous|micro|mini|nano|xs|x+l"
_OTHER_SIZE = pattern(
    rf"""\b(?:make\s+(?:it|that)|plan|size)\s*(?:is|to|of|:|=)?\s*(?P<after>{_SIZES})\b
    | \b(?P<before>{_SIZES})(?=[\s-]+(?:plan|size|environment|cluster|machine|server)s?\b)"""
)

_NOUNS = {
    "load_balancers": r"(?:load[\s-]*bal\w+|lbs?)\b",
    "quantity": r"""(?:(?:machine|node|server|instance|cluster|env|envi?r\w*?ment|small|medium|large)(?:e?s)?
        |quantity|qty)\b""",
}
_NOUN = pattern(rf"\b(?:{'|'.join(_NOUNS.values())}|host(?:ed|ing)\b)")
_MANY = re.compile(r"(?:s|quantity|qty)$", re.IGNORECASE)
_MORE = r"\b(?:more|another|additional|fewer|less|extra(?!\s+(?:small|medium|large)))\b"
_TIMES = r"(?:x\b|times\b|\u00d7)"
_BETWEEN = r"(?:(?!and\b|with\b|or\b|plus\b|but\b|in\b|at\b|for\b|load|lbs?\b)[a-z-]+\s+){0,3}?"
_COUNTS = {
    name: pattern(
        rf"""(?P<unsure>(?:{NUMBER}\s+(?:or|to)\s+{NUMBER}|(?<!\d)\d{{1,9}}\s*[-\u2013]\s*\d{{1,9}}(?!\d))\s+{_BETWEEN}{noun}
            | (?:{NUMBER}\s+)?{_MORE}\s+{_BETWEEN}{noun} | {NUMBER}\s*{_BETWEEN}{noun}\s+each\b)
        | (?P<none>\bno\s+(?!small|medium|large)
            |\b(?:without|(?:don'?t|do\s+not)\s+(?:want|need))\s+(?:an?\s+|any\s+)?){noun}
        | (?P<before>{NUMBER})\s*{_TIMES}?\s*{_BETWEEN}{noun}
        | \b(?P<noun>{noun})
          (?:\s*(?:(?:is|to|of|be|should|count|number)\b|[:=(]|{_TIMES}|(?=x\d)x|(?<=quantity)\s|(?<=qty)\s)+\s*(?P<after>{NUMBER}))?"""
    )
    for name, noun in _NOUNS.items()
}

_NOT = pattern(
    r"""\b(?:(?:not|instead\s+of|rather\s+than|no\s+longer|isn'?t|don'?t\s+want|anything\s+but|except)\s+
    (?:(?:at|in|a|an|the|for|to|any)\s+)*|from\s+)$"""
)

_PHRASES = pattern(
    rf"""\bhow\s+much\b | \bwhat\b(?=[^.!]*\b(?:cost|price)s?\b) | \bset\s+up\b | \bgo\s+ahead\b
    | \b(?:can|could|may)\s+(?:i|we)\s+have\b | \bin\s+(?:{_AREA})\b"""
)
_MARK = "['\N{RIGHT SINGLE QUOTATION MARK}-]"
_WORD = re.compile(r"\w+(?:['\N{RIGHT SINGLE QUOTATION MARK}-]+\w+)*|[^\s.,;:!?()<>\"'=/\N{EN DASH}\N{EM DASH}-]")
_VOCABULARY = vocabulary(
    """
    a actually add additional address after again also an and another any anything are at be both but by can
    card change changed correct correction cost costs could count do does dont each email except fewer for
    from get give hello hey hi host hostname i id im in instead is isnt it its just less lets like longer mail
    make me mean meant mine more my name need no not now number of oh ok okay on one ones only or order our
    plan please price quote rather region rest scale several should size sized so sorry take than thank thanks that
    thats the them then this those times to token too try use wait want we with without would x yes you your
    """
)
_EVERYDAY = vocabulary(
    """
    about afternoon am app as been buy called cheers company contact create dear deploy domain evening good great
    has have help here kindly launch located looking love morning named needs new point project put reach reachable
    regards run running send set shop site some something spin start team there under up url us using was we'd we're
    web website which will
    """
)
"""Words that are not worth a remark. They still count as unknown, since they can change what a sentence means."""


@lru_cache(maxsize=1024)
def extract_details(message: str) -> Details:
    """Extract the order details from one message."""
    text = message
    mentions: dict[str, list[_Mention]] = {}
    # Match unambiguous formats first and remove them, so that no part of them matches something else.
    for name, reader in (("email", _emails), ("card", _cards), ("hostname", _hosts), ("region", _regions)):
        mentions[name] = list(reader(text))
        text = _blanked(text, mentions[name])
    mentions["plan"] = list(_plans(text))
    unnamed = _blanked(text, mentions["plan"])
    for name, counting in _COUNTS.items():
        mentions[name] = list(_counts(text, counting))
        text = _blanked(text, mentions[name])
    rest = _NOUN.sub(" ", _blanked(text, mentions["plan"]))
    return _resolved(message, mentions, unnamed, rest)


def _resolved(message: str, mentions: dict[str, list[_Mention]], unnamed: str, rest: str) -> Details:
    values: dict[str, Value] = {}
    conflicting: dict[str, tuple[Value, ...]] = {}
    excluded: dict[str, frozenset[Value]] = {}
    undecided = frozenset(name for name, many in mentions.items() if any(mention.undecided for mention in many))
    uncounted = frozenset(name for name, many in mentions.items() if any(mention.value is None for mention in many))
    for name, many in mentions.items():
        meant = [mention for mention in many if mention.value is not None and not _NOT.search(message[: mention.start])]
        rejected = frozenset(mention.value for mention in many if mention.value is not None and mention not in meant)
        if rejected:
            excluded[name] = rejected
        # After a correction, the last value counts.
        for before, after in pairwise(list(meant)):
            if before.value != after.value and corrects(message[before.end : after.start]):
                meant = [mention for mention in meant if mention.start >= after.start]
        said = tuple(dict.fromkeys(mention.value for mention in meant if mention.value is not None))
        if len(said) > 1:
            conflicting[name] = said
        elif said:
            values[name] = said[0]
    for name in undecided:
        values.pop(name, None)
    names_product = _NOUN.search(unnamed) is not None
    return Details(
        values,
        conflicting,
        excluded,
        uncounted - values.keys(),
        undecided,
        names_product,
        _unknown_words(unnamed),
        rest,
    )


def _unknown_words(unnamed: str) -> tuple[str, ...]:
    """The words outside the desk's vocabulary, in a message without its names, regions and plans."""
    clauses = re.split(r"[.,;!]", ANY_NUMBER.sub(" ", _NOUN.sub(" ", _PHRASES.sub(" ", unnamed))))
    words = _WORD.findall(" ".join(clause for clause in clauses if not says_yes(clause, Quote)))
    plain = {word: re.sub(_MARK, "", word.lower()) for word in words}
    return tuple(word for word, own in plain.items() if own not in _VOCABULARY and not own.isdecimal())


def _blanked(text: str, mentions: Iterable[_Mention]) -> str:
    """Replace the matches with spaces, so that all other positions stay the same."""
    for mention in mentions:
        text = text[: mention.start] + " " * (mention.end - mention.start) + text[mention.end :]
    return text


def _emails(text: str) -> Iterator[_Mention]:
    for match in _TOKEN.finditer(text):
        email = match[0].removeprefix("mailto:").strip(".!?:'\"")
        if "@" in email[1:-1]:
            yield _Mention(email, *match.span())


def _cards(text: str) -> Iterator[_Mention]:
    for match in _CARD.finditer(text):
        yield _Mention(match[1], *match.span())


def _hosts(text: str) -> Iterator[_Mention]:
    """Words with a dot inside; they may not be valid host names."""
    for match in _TOKEN.finditer(text):
        named = _HOST.fullmatch(match[0].strip("!?:."))
        if named and max(map(len, named[1].split("."))) > 1:
            yield _Mention(named[1].lower(), *match.span())


def _regions(text: str) -> Iterator[_Mention]:
    """Regions in any wording; text that only looks like a region is returned unchanged."""
    at = 0
    while match := _REGION.search(text, at):
        name = _region(match)
        # A false match may contain a region: continue the search inside it.
        at = match.end() if name else match.start() + 1
        if name:
            yield _Mention(name, *match.span())


def _region(match: re.Match[str]) -> str | None:
    area, side = match["area"] or match["area2"], (match["side"] or match["side2"] or "").lower()
    if not area:
        return match["other"].lower()
    short = _AREAS[area.lower()]
    side, joined = side.removesuffix("ern"), match["gap"] in {"-", "_"}
    # "us" is also a pronoun: correct typos in the next word only if a hyphen or underscore joins them.
    near = nearest(side, _COMPASS, cutoff=0.75) if side.isalpha() and (joined or short != "us") else None
    known = side if side in _COMPASS else near
    if known:
        return f"{short}-{known}"
    return f"{short}-{side}" if joined else None


def _plans(text: str) -> Iterator[_Mention]:
    """Plans; other sizes are returned unchanged."""
    for match in _PLAN.finditer(text):
        word = match["word"].lower().removesuffix("s")
        near = word if word in PLANS else None
        if near is None and word not in _NO_PLAN and len(word) > 3:  # noqa: PLR2004 - shorter words are similar to too many others
            near = nearest(word, [plan for plan in PLANS if plan[0] == word[0]], cutoff=0.8)
        if near:
            yield _Mention(f"{match['more']} {near}".lower() if match["more"] else near, *match.span())
    for match in _OTHER_SIZE.finditer(text):
        size = "after" if match["after"] else "before"
        yield _Mention(match[size].lower(), *match.span(size))


def _counts(text: str, counting: re.Pattern[str]) -> Iterator[_Mention]:
    """Counts of an item; None if it is mentioned in the plural, or as more or fewer, without a number."""
    for match in counting.finditer(text):
        said = match["before"] or match["after"]
        if match["none"]:
            yield _Mention(0, *match.span())
        elif match["unsure"]:
            yield _Mention(None, *match.span(), undecided=True)
        elif said:
            yield _Mention(number(said), *match.span())
        elif _MANY.search(match["noun"]):
            yield _Mention(None, *match.span())
