"""Pairs the ids and times in a recording with those that tools generate now, so that recorded answers stay usable."""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage
from pydantic import JsonValue

from countermand.saga.model.types import JsonObject

_TOKEN = re.compile(r"""([^\s"'`\\,;()\[\]{}<>#=*?&!:][^\s"'`\\,;()\[\]{}<>#=*?&!]*(?<![.:]))""")
_AFTER_KEY = re.compile(r"""["'\\]* ?[:=]""")
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_MONEY = re.compile(r"[$€£¥].*|-?\d{1,8}\.\d\d")


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_FACTS = _words(
    "amount balance cents charged cost costs count credit days debit discount due eur fee gbp guests items left limit "
    "nights paid percent price qty quantity rate refunded score seats spent stock sum tax total units usd "
    "error exit http outcome state status"
)
"""Words that mark an adjacent value as a quantity or an outcome, which must not change between runs."""

_GENERATED = _words("at created date expires id ids ref reference slug time timestamp token updated uuid")
_CODES = _words("code confirmation key locator no number pnr")
"""Words that may label either a generated code or a plain word, as in ``"code": "declined"``."""

_SHORT = 2
"""A value of this length may be equal to another by chance."""


class _Token(NamedTuple):
    """A value in a text, and the words of its key and of its neighbours."""

    text: str
    words: frozenset[str]


class _Pair(NamedTuple):
    """The current replacement for a recorded value, with the words in its key and in its tool's name."""

    current: str
    words: frozenset[str]
    tool: frozenset[str]


class Replacements:
    """Maps the generated values of a recorded conversation, such as ids and times, to those of the current run.

    Args:
        volatile: A regular expression for other texts that change from run to run, such as today's date.
    """

    def __init__(self, volatile: str = "") -> None:
        self._volatile = re.compile(volatile or r"(?!)")
        self._volatile_pairs: dict[str, str] = {}
        self._pairs: dict[str, list[_Pair]] = {}
        self._given: set[str] = set()

    def learn(self, recorded: JsonValue, current: JsonValue, tool: str = "") -> bool:
        """Learn replacements from a tool's recorded and current results; return whether they otherwise match."""
        old, new = (_TOKEN.split(text) for text in self._without_volatile(recorded, current))
        is_same = len(old) == len(new) and old[-1] == new[-1]
        for place, (token, now) in enumerate(zip(_tokens(old), new[1::2], strict=False)):
            if old[2 * place] != new[2 * place]:
                return False
            if token.text == now and not (token.words & _GENERATED and token.text.isdecimal()):
                continue
            if token.text == now or (token.text not in self._given and _is_generated(token, now)):
                # Rows of two tables may have the same id, of which only one has changed.
                self._pairs.setdefault(token.text, []).append(_Pair(now, token.words, _words_of(tool)))
            else:
                is_same = False
        return is_same

    def is_same(self, recorded: JsonValue, current: JsonValue) -> bool:
        """Return whether two values that are not tool results match, apart from replacements and volatile texts."""
        old, new = self._without_volatile(recorded, current)
        shared = {*_TOKEN.findall(old)} & {*_TOKEN.findall(new)}
        self._given |= {text for text in shared if len(text) > _SHORT} - self._pairs.keys()
        return new in {old, self._volatile.sub("…", _text(self.apply(recorded)))}

    def in_answer(self, answer: JsonObject) -> AIMessage:
        """Return a recorded answer with its generated values replaced by the current ones. Call ids are kept."""
        current: dict[str, Any] = {"content": "", **answer}
        current |= {name: self.apply(answer[name]) for name in ("content", "additional_kwargs") if name in answer}
        calls = [call | {"args": self.apply(call["args"])} for call in current.get("tool_calls", ())]
        return AIMessage.model_validate(current | {"tool_calls": calls})

    def apply(self, value: JsonValue, key: str = "") -> JsonValue:
        """Return a recorded value with its ids and times replaced by the current ones."""
        match value:
            case dict():
                return {name: self.apply(inner, name) for name, inner in value.items()}
            case list():
                return [self.apply(item, key) for item in value]
            case str():
                text = self._volatile.sub(lambda found: self._volatile_pairs.get(found[0], found[0]), value)
                parts = _TOKEN.split(text)
                parts[1::2] = map(self._current, _tokens(parts, key))
                return "".join(parts)
            case int() | float() if not isinstance(value, bool):
                text = str(self.apply(str(value), key))
                return json.loads(text) if re.fullmatch(r"-?(0|[1-9]\d*)(\.\d+)?", text) else value
            case _:
                return value

    def _current(self, token: _Token) -> str:
        pairs = self._pairs.get(token.text)
        if not pairs or not token.text.isdecimal():
            return pairs[-1].current if pairs else token.text
        kind = token.words - _GENERATED - _CODES
        named = [pair for pair in pairs if (pair.words | pair.tool) & kind]
        if not named and len(token.text) <= _SHORT:
            # A product's id may equal an order's, and a digit is more often a quantity than an id.
            has_id_name = bool(token.words & (_GENERATED | _CODES))
            others = [pair for pair in pairs if not (has_id_name and kind and pair.words - _GENERATED - _CODES)]
            pairs = others if has_id_name or len(token.text) > 1 else []
        return (named or pairs)[-1].current if pairs and not token.words & _FACTS else token.text

    def _without_volatile(self, recorded: JsonValue, current: JsonValue) -> tuple[str, str]:
        old, new = _text(recorded), _text(current)
        found = zip(self._volatile.finditer(old), self._volatile.finditer(new), strict=False)
        self._volatile_pairs |= {then[0]: now[0] for then, now in found}
        return self._volatile.sub("…", old), self._volatile.sub("…", new)


def _text(value: JsonValue) -> str:
    """Write a value as text for pattern matching. JSON's escapes would hide strings from the patterns."""
    match value:
        case dict():
            return "{" + ", ".join(f"{name}: {_text(inner)}" for name, inner in sorted(value.items())) + "}"
        case list():
            return "[" + ", ".join(map(_text, value)) + "]"
        case _:
            return value if isinstance(value, str) else json.dumps(value)


def _tokens(parts: Sequence[str], key: str = "") -> Iterator[_Token]:
    """The tokens of a split text, in which they alternate with their separators."""
    for place in range(1, len(parts), 2):
        text, before, after = parts[place], parts[place - 1], parts[place + 1]
        neighbours = [parts[place - 2]] if place > 1 and before in {" ", " #"} else []
        neighbours += parts[place + 2 : place + 3] if after == " " else []
        yield _Token(text, _words_of(" ".join([key, *(word for word in neighbours if word.isalpha())])))
        key = text if _AFTER_KEY.match(after) else key


def _words_of(names: str) -> frozenset[str]:
    return frozenset(word.lower() for word in _WORD.findall(names))


def _is_generated(token: _Token, now: str) -> bool:
    both = (token.text, now)
    if token.words & _FACTS and not token.words & _GENERATED:
        return False
    if any(_MONEY.fullmatch(text) or text.lower() in {"true", "false", "null", "none"} for text in both):
        return False
    if all(text.isdecimal() for text in both) and not token.words & (_GENERATED | _CODES):
        return abs(len(token.text) - len(now)) <= 1
    if token.words & _GENERATED or any(character.isdigit() for character in token.text + now):
        return True
    are_words = [len(_WORD.findall(text)) == 1 for text in both]
    is_code = bool(token.words & _CODES) and len(token.text) == len(now) and not any(text.islower() for text in both)
    return is_code or (len(token.text) == len(now) and (token.text + now).isalpha() and not any(are_words))
