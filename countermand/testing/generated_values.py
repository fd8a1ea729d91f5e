"""Pairs the ids and times in a recording with those that tools generate now, so that recorded responses stay usable.

In the recorded run, ``order`` returned ``{"order_id": 41, "price": 100}``, and the model called ``pay(order_id=41)``.
Now the tool returns ``{"order_id": 42, "price": 100}``. ``learn`` compares the two results token by token, and finds
that 41 has become 42. ``apply`` then turns the recorded call into ``pay(order_id=42)``.

Not every difference is a generated value: a price of 120 would be a real change, and ``learn`` would report that the
results differ. Results have no schema here, so a value is judged by its form and by the words around it.
"""

import json
import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage
from pydantic import JsonValue

from countermand.saga.model.types import JsonObject

_TOKEN = re.compile(
    r"""((?:\d{4}-\d\d-\d\d (?=\d\d:))?[^\s"'`\\,;()\[\]{}<>#=*?&!:][^\s"'`\\,;()\[\]{}<>#=*?&!]*(?<![.:]))"""
)
"""A word, a number, an id, or a date with its time. It may contain dots and colons, but does not end with one.

``split`` returns separators and tokens in turn: ``"id: 41"`` becomes ``["", "id", ": ", "41", ""]``.
"""

_AFTER_KEY = re.compile(r"""["'\\]* ?[:=]""")
"""The separator that makes the token before it a key, as in ``"id": 41`` or ``id=41``."""

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
"""A word within a name in snake case or camel case."""

_JSON_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?")
_DATE_OR_TIME = re.compile(
    r"(\d{1,4}([-/.])\d\d?\2\d{1,4}[T ]?)?(\d\d?:\d\d(:00(\.0+)?)?)?(Z|[+-]\d\d:?\d\d|[AaPp][Mm])?"
)
"""A date, or a time in whole minutes. Unlike a timestamp, that is something which people choose."""

_PLAIN_WORDS = re.compile(r"[A-Z]?[a-z_]+")
_MONEY = re.compile(r"[$€£¥].*|-?\d{1,8}\.\d\d")


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_FACTS = _words(
    "amount balance cents charged cost costs count credit days debit discount due eur fee gbp guests items left limit "
    "nights paid percent price qty quantity rate refunded score seats spent stock sum tax total units usd "
    "adults available capacity duration minutes party people remaining size "
    "error exit http outcome state status"
)
"""Words that mark an adjacent value as a quantity or an outcome, which must not change between runs."""

_GENERATED = _words("at created date expires id ids ref reference slug time timestamp token updated uuid")
"""Words that mark an adjacent value as one that a provider generates."""

_FROM_CLOCK = _words("created expires modified timestamp updated")

_CODES = _words("code confirmation key locator no number pnr")
"""Words that may label either a generated code or a plain word, as in ``"code": "declined"``."""

_ID_WORDS = _GENERATED | _CODES

_SHORT = 2
"""A value up to this length may equal another by chance."""


class _ValueToken(NamedTuple):
    """A value in a text, and the words of its key and of its neighbours."""

    text: str
    words: frozenset[str]


class _ValueMapping(NamedTuple):
    """What a recorded value has become in the current run.

    Attributes:
        current: The value now.
        words: The words around the value, such as ``order`` and ``id``.
        tool_words: The words in the name of the tool that has returned the value.
    """

    current: str
    words: frozenset[str]
    tool_words: frozenset[str]


class GeneratedValueMap:
    """Maps the generated values of a recorded conversation, such as ids and times, to those of the current run.

    Args:
        volatile: A regular expression for other texts that change from run to run, such as today's date.
    """

    def __init__(self, volatile: str = "") -> None:
        self._volatile = re.compile(volatile or r"(?!)")  # The default never matches.
        self._volatile_pairs: dict[str, str] = {}
        self._pairs: dict[str, list[_ValueMapping]] = {}
        # The values that both runs were given, such as an id in the user's message. No tool has generated these.
        self._given: set[str] = set()

    def learn(self, recorded: JsonValue, current: JsonValue, tool: str = "") -> bool:
        """Learn replacements from a tool's recorded and current results; return whether they otherwise match."""
        old_text, new_text = self._without_volatile(recorded, current)
        old_parts = _TOKEN.split(old_text)
        new_parts = _TOKEN.split(new_text)
        # The loop below compares each token and the separator before it, which leaves out the text after the last one.
        is_same = len(old_parts) == len(new_parts) and old_parts[-1] == new_parts[-1]

        new_values = new_parts[1::2]
        for index, (token, new_value) in enumerate(zip(_tokens(old_parts), new_values, strict=False)):
            separator = 2 * index
            if old_parts[separator] != new_parts[separator]:
                # The results have another structure from here on, so their tokens no longer correspond.
                return False
            if not self._learn_token(token, new_value, tool):
                is_same = False
        return is_same

    def matches(self, recorded: JsonValue, current: JsonValue) -> bool:
        """Return whether two values match, apart from ids and times. Nothing is learned from them."""
        return self.apply(recorded) == current or GeneratedValueMap(self._volatile.pattern).learn(recorded, current)

    def is_same_change(self, recorded: str, current: str, args: tuple[JsonValue, JsonValue]) -> bool:
        """As ``is_same_result``, for a change of the providers' state. Only a number named as an id may differ."""
        if not self.is_same_result(recorded, current, args):
            return False
        old_text, new_text = self._without_volatile(recorded, current)
        return all(
            token.text == new_value or token.words & _ID_WORDS or not _JSON_NUMBER.fullmatch(new_value)
            for token, new_value in zip(_tokens(_TOKEN.split(old_text)), _TOKEN.findall(new_text), strict=True)
        )

    def is_same_result(self, recorded: JsonValue, current: JsonValue, args: tuple[JsonValue, JsonValue]) -> bool:
        """Return whether a tool's two results match, apart from ids and times. ``args`` are those of the two calls.

        ``learn`` takes a bare number or a date for a generated value. But one that echoes an argument has to stay.
        """
        if not GeneratedValueMap(self._volatile.pattern).learn(recorded, current):
            return False
        old_args, new_args = self._without_volatile(*args)
        echoed = set(_TOKEN.findall(old_args)) & set(_TOKEN.findall(new_args))
        old_text, new_text = self._without_volatile(recorded, current)
        for token, new_value in zip(_tokens(_TOKEN.split(old_text)), _TOKEN.findall(new_text), strict=True):
            may_be_id_by_chance = len(token.text) <= _SHORT and bool(token.words & _ID_WORDS)
            if token.text != new_value and token.text in echoed and not may_be_id_by_chance:
                return False
        return True

    def _learn_token(self, token: _ValueToken, new_value: str, tool: str) -> bool:
        """Pair a recorded token with its current value if it is generated. Return False if it has really changed."""
        if token.text == new_value:
            # An unchanged numeric id is paired with itself. Rows of two tables may have the same id, of which only
            # one has changed, and ``_choose_pair`` needs both to tell them apart.
            is_numeric_id = bool(token.words & _GENERATED) and token.text.isdecimal()
            if not is_numeric_id:
                return True
        elif token.text in self._given or not _is_generated(token, new_value):
            return False
        self._pairs.setdefault(token.text, []).append(_ValueMapping(new_value, token.words, _words_of(tool)))
        return True

    def is_same(self, recorded: JsonValue, current: JsonValue) -> bool:
        """Return whether two values that are not tool results match, apart from replacements and volatile texts.

        A token that both values have, and that no tool has returned, counts as an input: it is never replaced later.
        """
        old_text, new_text = self._without_volatile(recorded, current)
        shared = set(_TOKEN.findall(old_text)) & set(_TOKEN.findall(new_text))
        self._given.update(text for text in shared if len(text) > _SHORT and text not in self._pairs)

        # The current value may have the new ids, or still the recorded ones, as when the bundle answers for their tool.
        old_text_replaced = self._volatile.sub("…", _text(self.apply(recorded)))
        return new_text in {old_text, old_text_replaced}

    def apply_to_response(self, response: JsonObject) -> AIMessage:
        """Return a recorded response with its generated values replaced by the current ones. Call ids are kept."""
        fields: dict[str, Any] = {"content": "", **response}
        for name in ("content", "additional_kwargs"):
            if name in response:
                fields[name] = self.apply(response[name])
        fields["tool_calls"] = [call | {"args": self.apply(call["args"])} for call in fields.get("tool_calls", ())]
        return AIMessage.model_validate(fields)

    def apply(self, value: JsonValue, key: str = "") -> JsonValue:
        """Return a recorded value with its ids and times replaced by the current ones. ``key`` names its field."""
        match value:
            case dict():
                return {name: self.apply(inner, name) for name, inner in value.items()}
            case list():
                return [self.apply(item, key) for item in value]
            case str():
                return self._apply_to_text(value, key)
            case int() | float() if not isinstance(value, bool):
                replaced = self._apply_to_text(str(value), key)
                # A number must remain a number, so it is kept if its replacement is a text such as "A41".
                return json.loads(replaced) if _JSON_NUMBER.fullmatch(replaced) else value
            case _:
                return value

    def _apply_to_text(self, text: str, key: str) -> str:
        text = self._volatile.sub(lambda found: self._volatile_pairs.get(found[0], found[0]), text)
        parts = _TOKEN.split(text)
        parts[1::2] = [self._current_value(token) for token in _tokens(parts, key)]
        return "".join(parts)

    def _current_value(self, token: _ValueToken) -> str:
        """Return what a recorded token has become; the token's own text if it has no replacement."""
        pairs = self._pairs.get(token.text)
        if not pairs:
            return token.text
        if not token.text.isdecimal():
            # A value such as "bk_7f3a" means the same wherever it appears.
            return pairs[-1].current
        pair = _choose_pair(token, pairs)
        return pair.current if pair else token.text

    def _without_volatile(self, recorded: JsonValue, current: JsonValue) -> tuple[str, str]:
        """Return both values as texts with their volatile parts blanked, and pair those parts in their order."""
        old_text = _text(recorded)
        new_text = _text(current)
        for old, new in zip(self._volatile.finditer(old_text), self._volatile.finditer(new_text), strict=False):
            self._volatile_pairs[old[0]] = new[0]
        return self._volatile.sub("…", old_text), self._volatile.sub("…", new_text)


def _choose_pair(number: _ValueToken, pairs: Sequence[_ValueMapping]) -> _ValueMapping | None:
    """Choose the replacement for a whole number, by the words around it; None if the number must stay.

    Unlike other ids, a number may mean several things. If order 1 has become order 7, ``order_id=1`` must change, but
    ``product_id=1`` and ``quantity=1`` must not. Of several pairs that fit, the newest is chosen.
    """
    if number.words & _FACTS:
        return None

    # For ``order_id``, the kind is "order".
    kind = number.words - _ID_WORDS
    of_same_kind = [pair for pair in pairs if kind & (pair.words | pair.tool_words)]
    if of_same_kind:
        return of_same_kind[-1]
    if len(number.text) > _SHORT:
        return pairs[-1]
    return _choose_pair_for_short_number(number, pairs)


def _choose_pair_for_short_number(number: _ValueToken, pairs: Sequence[_ValueMapping]) -> _ValueMapping | None:
    """Choose among pairs that are not of a short number's kind, and so may have its value only by chance."""
    is_named_as_id = bool(number.words & _ID_WORDS)
    if not is_named_as_id:
        # A single digit is more often a quantity than an id.
        return pairs[-1] if len(number.text) > 1 else None
    if number.words <= _ID_WORDS:
        # A plain ``id`` may be of any kind.
        return pairs[-1]
    # A product's id may equal an order's, so a pair that names another kind does not fit.
    without_kind = [pair for pair in pairs if pair.words <= _ID_WORDS]
    return without_kind[-1] if without_kind else None


def _text(value: JsonValue) -> str:
    """Write a value as text for pattern matching. JSON's escapes would hide strings from the patterns."""
    match value:
        case dict():
            return "{" + ", ".join(f"{name}: {_text(inner)}" for name, inner in sorted(value.items())) + "}"
        case list():
            return "[" + ", ".join(map(_text, value)) + "]"
        case _:
            return value if isinstance(value, str) else json.dumps(value)


def _tokens(parts: Sequence[str], key: str = "") -> Iterator[_ValueToken]:
    """Yield the tokens of a text that ``_TOKEN`` has split, each with the words that say what it is.

    These are the words of the last key before the token, and the words right next to it, as "Order" in "Order #41".
    """
    for index in range(1, len(parts), 2):
        text = parts[index]
        separator_before = parts[index - 1]
        separator_after = parts[index + 1]

        neighbours: list[str] = []
        if index > 1 and separator_before in {" ", " #"}:
            neighbours.append(parts[index - 2])
        if separator_after == " " and index + 2 < len(parts):
            neighbours.append(parts[index + 2])
        names = [key] + [neighbour for neighbour in neighbours if neighbour.isalpha()]
        yield _ValueToken(text, _words_of(" ".join(names)))

        if _AFTER_KEY.match(separator_after):
            key = text


def _words_of(names: str) -> frozenset[str]:
    return frozenset(word.lower() for word in _WORD.findall(names))


def _is_generated(token: _ValueToken, new_value: str) -> bool:
    """Guess whether a token that has changed is a generated value, such as an id, and not a real change of a result."""
    both = (token.text, new_value)
    if all(map(_DATE_OR_TIME.fullmatch, both)):
        now = datetime.now(UTC)
        return bool(token.words & _FROM_CLOCK) or new_value in {str(now.date()), str(now.astimezone().date())}
    # A random id may lack digits by chance, but it keeps its length.
    if any(map(_PLAIN_WORDS.fullmatch, both)) and len(token.text) != len(new_value):
        return False
    is_named_as_generated = bool(token.words & _GENERATED)
    if token.words & _FACTS and not is_named_as_generated:
        return False
    if any(_MONEY.fullmatch(text) or text.lower() in {"true", "false", "null", "none"} for text in both):
        return False
    if all(text.isdecimal() for text in both) and not token.words & _ID_WORDS:
        # Nothing says what this number is, so it may be an id from a counter. That may go from 9 to 10 between two
        # runs, but not from 120 to 12000.
        return abs(len(token.text) - len(new_value)) <= 1
    has_digit = any(map(str.isdigit, token.text + new_value))
    return is_named_as_generated or has_digit or _is_random_code(token, new_value)


def _is_random_code(token: _ValueToken, new_value: str) -> bool:
    """Guess whether two values without digits are random codes. A code keeps its length, and is not like a word."""
    both = (token.text, new_value)
    if len(token.text) != len(new_value):
        return False
    if token.words & _CODES and not any(text.islower() for text in both):
        # Such as the booking codes QWERTZ and ASDFGH, unlike the codes "approved" and "declined".
        return True
    # Random letters such as "xKqPzr" fall into several words at their capitals, whereas "Denied" is one word.
    has_only_letters = all(text.isalpha() for text in both)
    has_plain_word = any(len(_WORD.findall(text)) == 1 for text in both)
    return has_only_letters and not has_plain_word
