"""Pairs the ids and times in a recording with those that tools generate now, so that recorded responses stay usable.

In the recorded run, ``order`` returned ``{"order_id": 41, "price": 100}``, and the model called ``pay(order_id=41)``.
Now the tool returns ``{"order_id": 42, "price": 100}``. ``learn`` compares the two results token by token, and finds
that 41 has become 42. ``apply`` then turns the recorded call into ``pay(order_id=42)``.

Any other difference is a real change. Results have no schema, so only these three kinds of value may differ:

- a timestamp, or the current date or time;
- a random token, such as ``ord_7f3a9c``;
- a counter, such as ``41`` or ``BK-41``, if it is named as an id, or a write has returned it and it is no quantity.
"""

import json
import re
from collections.abc import Collection, Iterator, Sequence
from copy import copy
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import ne
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage
from pydantic import JsonValue

from countermand.saga.model.serialization import map_leaves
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

_TIMESTAMP = re.compile(r".*\d\d:\d\d:\d\d.*|1\d{9}(\d{3})?(\.\d+)?")
_DIGITS = re.compile(r"\d+")
_HEX_ID = re.compile(r"[\da-f-]{8,}")
_FRACTION_OR_MONEY = re.compile(r"[$€£¥].*|-?\d+\.\d+")


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_FACTS = _words(
    "amount balance cents charged cost costs count credit days debit discount due eur fee gbp guests items left limit "
    "percent price qty quantity rate refund refunded score seats spent stock subtotal sum tax total units usd "
    "adults nights paid available capacity duration minutes party people remaining size "
    "error exit http outcome state status"
)
"""Words that mark an adjacent value as a quantity or an outcome, which must not change between runs."""

_ID_WORDS = _words("code confirmation id ids key locator no number pnr ref reference token uuid")
"""Words that mark an adjacent value as an identifier."""

_FROM_CLOCK = _words("created modified timestamp updated")

_RANDOM_LENGTH = 6
_RANDOM_CHANGES = 3
"""A random token has at least this length, and differs from another in at least this many characters."""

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
        writes: The tools with an effect, whose results may have a new id without naming it.
    """

    def __init__(self, volatile: str = "", writes: Collection[str] = ()) -> None:
        self._writes = writes
        self._volatile = re.compile(volatile or r"(?!)")  # The default never matches.
        self._volatile_pairs: dict[str, str] = {}
        self._pairs: dict[str, tuple[_ValueMapping, ...]] = {}
        # The arguments that the model has passed before any tool returned their values, such as ``customer_id=1``.
        self._chosen: set[_ValueToken] = set()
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

    def matches(self, recorded: JsonValue, current: JsonValue, tool: str = "") -> bool:
        """Return whether two values match, apart from ids and times. Nothing is learned from them."""
        trial = copy(self)
        trial._pairs = self._pairs.copy()  # noqa: SLF001 - our own class
        return trial.learn(recorded, current, tool)

    def guessed_ids(self, keys: Collection[str]) -> list[str]:
        """Return the changed numbers, such as ``41 to 42``, that are neither named as ids nor among new ``keys``."""
        numbers = [text for text in self._pairs if _JSON_NUMBER.fullmatch(text) and not _TIMESTAMP.fullmatch(text)]
        unnamed = [(old, pair.current) for old in numbers for pair in self._pairs[old] if not pair.words & _ID_WORDS]
        return [f"{old} to {new}" for old, new in dict.fromkeys(unnamed) if new not in keys]

    def is_same_change(self, recorded: str, current: str, new_ids: Collection[str]) -> bool:
        """Compare two changes of the providers' state. Only a counter among ``new_ids`` may differ."""
        old_text, new_text = self._without_volatile(recorded, current)
        old_parts = _TOKEN.split(old_text)
        new_parts = _TOKEN.split(new_text)
        if old_parts[::2] != new_parts[::2]:
            return False
        for token, value in zip(_tokens(old_parts), new_parts[1::2], strict=True):
            # A short number may equal a new id by chance.
            may_count = value in new_ids and (bool(token.words & _ID_WORDS) or len(value) >= _RANDOM_LENGTH)
            if token.text != value and (
                token.text in self._given or not _is_generated(token, value, may_count=may_count)
            ):
                return False
        return True

    def is_same_result(self, recorded: JsonValue, current: JsonValue, tool: str, args: JsonValue) -> bool:
        """As ``matches``, but a field that echoes one of the call's ``args``, such as ``covers: 2``, has to stay."""
        echoed = set(self._tokens_in(args)) & set(self._tokens_in(recorded))
        return self.matches(recorded, current, tool) and echoed <= set(self._tokens_in(current))

    def _tokens_in(self, value: JsonValue) -> Iterator[_ValueToken]:
        """The tokens of a JSON value that have a digit, and are not volatile."""
        parts = _TOKEN.split(self._volatile.sub("…", _text(value)))
        return (token for token in _tokens(parts) if _DIGITS.search(token.text))

    def _learn_token(self, token: _ValueToken, new_value: str, tool: str) -> bool:
        """Pair a recorded token with its current value if it is generated. Return False if it has really changed."""
        known = self._pairs.get(token.text, ())
        if token.text == new_value:
            # An unchanged numeric id is paired with itself. Rows of two tables may have the same id, of which only
            # one has changed, and ``_choose_pair`` needs both to tell them apart.
            if not (token.words & _ID_WORDS and token.text.isdecimal()):
                return True
        elif new_value != self._current_value(token):
            may_count = bool(token.words & _ID_WORDS) or tool in self._writes
            if token.text in self._given or not _is_generated(token, new_value, may_count=may_count):
                return False
        self._pairs[token.text] = (*known, _ValueMapping(new_value, token.words, _words_of(tool)))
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
        arguments = self._tokens_in(response.get("tool_calls"))
        self._chosen.update(token for token in arguments if token.text not in self._pairs)
        fields["tool_calls"] = [call | {"args": self.apply(call["args"])} for call in fields.get("tool_calls", ())]
        return AIMessage.model_validate(fields)

    def apply(self, value: JsonValue) -> JsonValue:
        """Return a recorded value with its ids and times replaced by the current ones."""
        return map_leaves(value, self._apply_to_leaf)

    def _apply_to_leaf(self, key: str, leaf: JsonValue) -> JsonValue:
        if isinstance(leaf, str):
            return self._apply_to_text(leaf, key)
        if isinstance(leaf, bool | None):
            return leaf
        replaced = self._apply_to_text(str(leaf), key)
        # A number must remain a number, so it is kept if its replacement is a text such as "A41".
        return json.loads(replaced) if _JSON_NUMBER.fullmatch(replaced) else leaf

    def _apply_to_text(self, text: str, key: str) -> str:
        text = self._volatile.sub(lambda found: self._volatile_pairs.get(found[0], found[0]), text)
        parts = _TOKEN.split(text)
        parts[1::2] = [self._current_value(token) for token in _tokens(parts, key)]
        return "".join(parts)

    def _current_value(self, token: _ValueToken) -> str:
        """Return what a recorded token has become; the token's own text if it has no replacement."""
        pairs = self._pairs.get(token.text)
        if not pairs or token in self._chosen:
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
            # Random keys must not decide the order.
            items = sorted((f"{name}: {_text(inner)}" for name, inner in value.items()), key=partial(_HEX_ID.sub, ""))
            return "{" + ", ".join(items) + "}"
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
        elif separator_after.startswith((".", "\n")):
            key = ""


def _words_of(names: str) -> frozenset[str]:
    return frozenset(word.lower() for word in _WORD.findall(names))


def _is_generated(token: _ValueToken, new_value: str, *, may_count: bool) -> bool:
    """Whether a token that has changed is a timestamp, a random token or, with ``may_count``, a counter."""
    both = (token.text, new_value)
    if all(map(_DATE_OR_TIME.fullmatch, both)):
        return bool(token.words & _FROM_CLOCK) or _is_now(new_value)
    if all(map(_TIMESTAMP.fullmatch, both)):
        return True
    if any(map(_FRACTION_OR_MONEY.fullmatch, both)):
        return False
    if _DIGITS.split(token.text) == _DIGITS.split(new_value):
        is_quantity = token.words & _FACTS and "id" not in token.words
        return may_count and not is_quantity

    # The booking codes QWERTZ and ASDFGH are random, unlike the codes "approved" and "declined".
    is_code = token.words & _ID_WORDS and new_value.isupper()
    is_unreadable = bool(is_code or _DIGITS.search(token.text + new_value))
    return (
        is_unreadable and min(map(len, both)) >= _RANDOM_LENGTH and sum(map(ne, *both, strict=False)) >= _RANDOM_CHANGES
    )


def _is_now(text: str) -> bool:
    """Whether a text is today's date, or a time of the last five minutes, in UTC or in the local zone."""
    moments = (datetime.now(UTC) - timedelta(minutes=minutes) for minutes in range(6))
    return any(f" {text.replace('T', ' ')}" in f" {at:%F %R}:00 {at.astimezone():%F %R}:00" for at in moments)


def ids_in(changes: Sequence[str], results: JsonValue) -> set[str]:
    """The values that may be new ids: the keys of the rows that changes have added, and what writes have returned."""
    keys = re.findall(r"""(?:key=|"id": "?)([^\s",}]+)""", " ".join(changes))
    return {*keys, *_TOKEN.findall(_text(results))}
