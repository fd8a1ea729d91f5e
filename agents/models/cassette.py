"""Cassettes: a chat model's exchanges, recorded once as readable JSONL, and replayed without the model.

Each line is one exchange. It never includes headers or a provider's own metadata, and its request is masked.
"""

import json
import os
import re
from collections.abc import Iterator, Sequence
from difflib import unified_diff
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self, cast

from langchain_core.callbacks import AsyncCallbackManagerForLLMRun
from langchain_core.language_models import BaseChatModel, LanguageModelInput
from langchain_core.messages import AIMessage, AnyMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.runnables import Runnable
from pydantic import ConfigDict, JsonValue, ValidationError
from temporalio.exceptions import ApplicationError
from typing_extensions import override

from countermand.agents.context.messages import as_json
from countermand.agents.models.answers import FINISH_REASONS, finish_of, refusal_of
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import cassette_options
from countermand.agents.models.scripted import OfflineModel
from countermand.saga.audit.entries import digest
from countermand.saga.model.masking import masked_json
from countermand.saga.model.types import JSON_OBJECT, Frozen, JsonObject
from countermand.saga.model.values import well_formed_texts

_TOKEN = re.compile(r"""([^\s"'`\\,;()\[\]{}<>#=*?&!:][^\s"'`\\,;()\[\]{}<>#=*?&!]*(?<![.:]))""")
_AFTER_KEY = re.compile(r"""["'\\]* ?[:=]""")
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_MONEY = re.compile(r"[$€£¥].*|-?\d{1,8}\.\d\d")

_REQUEST_FIELDS = ("type", "content", "name", "tool_calls", "invalid_tool_calls", "tool_call_id", "status")
"""The fields of a message that a model reads. The others (ids, usage, metadata) change with every run."""

_ANSWER_FIELDS = ("type", "content", "tool_calls", "invalid_tool_calls", "usage_metadata")


# Pairs the ids and times in a recording with those that tools generate now, so that recorded answers stay usable.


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


class CassetteMiss(ApplicationError):
    """The request was not recorded; the message shows the difference from the most similar one. Not retryable."""

    def __init__(self, message: str) -> None:
        super().__init__(message, type="CassetteMiss", non_retryable=True)


class Mode(StrEnum):
    """When the live model is called: never, only if the cassette does not exist yet, or always."""

    NONE = "none"
    ONCE = "once"
    ALL = "all"


class CassetteName(Frozen):
    """``PATH[?mode=none|once|all&model=provider:name&volatile=PATTERN]``; ``model`` is the live model to record."""

    path: Path
    mode: Mode = Mode.NONE
    model: str | None = None
    volatile: re.Pattern[str] = re.compile("")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a name.

        Raises:
            ModelUnavailable: A field is invalid, the model to record is missing, or there is no cassette to replay.
        """
        path, _, query = text.partition("?")
        try:
            name = cls.model_validate({"path": path, **cassette_options(query)})
        except ValidationError as error:
            first = error.errors()[0]
            raise ModelUnavailable(f"cassette {path}: {'.'.join(map(str, first['loc']))}: {first['msg']}") from error
        if name.mode is not Mode.NONE and name.model is None:
            raise ModelUnavailable(f"cassette {path}: model: mode={name.mode} records a model: add model=provider:name")
        if name.mode is Mode.NONE and not name.path.is_file():
            raise ModelUnavailable(f"cassette {path!r} does not exist: record it with ?mode=once&model=provider:name")
        return name


class Exchange(Frozen):
    """One request and its answer. ``tools`` has the digests of the tools' schemas by name."""

    messages: tuple[JsonObject, ...]
    tools: dict[str, str]
    answer: JsonObject


class Cassette:
    """The exchanges of one file.

    Args:
        path: The file; it may not exist yet.

    Raises:
        ModelUnavailable: A line is not an exchange.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._exchanges: list[Exchange] = []
        self._used: set[int] = set()
        self._was_erased = False
        try:
            lines = path.read_text("utf-8").splitlines() if path.is_file() else []
        except UnicodeDecodeError as error:
            raise ModelUnavailable(f"cassette {path}: not UTF-8: record it again") from error
        for number, line in enumerate(lines, start=1):
            try:
                self._exchanges.append(Exchange.model_validate_json(line))
            except ValidationError as error:
                raise ModelUnavailable(f"cassette {path}, line {number}: {error.errors()[0]['msg']}") from error

    def record(self, messages: tuple[JsonObject, ...], tools: dict[str, str], answer: AIMessage) -> AIMessage:
        """Append an exchange to the file, and return its answer as a replay would."""
        exchange = Exchange(messages=messages, tools=tools, answer=_storable(answer))
        self._used.add(len(self._exchanges))
        self._exchanges.append(exchange)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        # pathlib's open can't set the permissions of a new file.
        with open(self.path, "a", encoding="utf-8", opener=_private) as file:
            file.write(json.dumps(exchange.model_dump(mode="json"), ensure_ascii=False) + "\n")
        return Replacements().in_answer(exchange.answer)

    def replay(self, messages: tuple[JsonObject, ...], tools: dict[str, str], volatile: str = "") -> AIMessage:
        """The recorded answer to this request, with the values that tools have generated now.

        Raises:
            CassetteMiss: It was not recorded.
        """
        matches: dict[int, Replacements] = {}
        for number, exchange in enumerate(self._exchanges):
            if (exchange.tools, len(exchange.messages)) == (tools, len(messages)):
                replacements = Replacements(volatile)
                if all(_matches(*pair, replacements) for pair in zip(exchange.messages, messages, strict=True)):
                    matches[number] = replacements
        if not matches:
            raise CassetteMiss(self._describe_miss(messages, tools, volatile))
        best = min(matches, key=lambda number: (number in self._used, self._exchanges[number].messages != messages))
        self._used.add(best)
        return matches[best].in_answer(self._exchanges[best].answer)

    def unused(self) -> list[Exchange]:
        """The exchanges that were not replayed since the cassette was opened."""
        return [exchange for number, exchange in enumerate(self._exchanges) if number not in self._used]

    def erase_once(self) -> None:
        """Delete all exchanges, to record them again. Later calls do nothing, since several models may share a file."""
        if not self._was_erased:
            self._exchanges, self._used, self._was_erased = [], set(), True
            self.path.unlink(missing_ok=True)

    def _describe_miss(self, messages: tuple[JsonObject, ...], tools: dict[str, str], volatile: str) -> str:
        if not self._exchanges:
            return f"cassette {self.path} is empty: record it with ?mode=all&model=provider:name"
        diffs: list[list[str]] = []
        for exchange in self._exchanges:
            # Differences that don't count are not shown.
            known, shown = Replacements(volatile), [*exchange.messages]
            for place, (then, now) in enumerate(zip(exchange.messages, messages, strict=False)):
                shown[place] = now if _matches(then, now, known) else then
            lines = _lines(shown, exchange.tools), _lines(messages, tools)
            diffs.append([*unified_diff(*lines, "recorded", "requested", lineterm="", n=1)])
        nearest = "\n".join(min(diffs, key=len))
        return (
            f"cassette {self.path} has no answer to this request. The difference from the most similar one:\n"
            f"{nearest[:4000]}\n"
            "If the change is intended, record the cassette again with ?mode=all&model=provider:name. If a text "
            "changes with every run, name it with ?volatile=PATTERN"
        )


def _matches(recorded: JsonObject, current: JsonObject, replacements: Replacements) -> bool:
    if recorded["type"] == "ai" and _as_request(replacements.in_answer(recorded)) == current:
        return True
    if recorded["type"] != "tool":
        return replacements.is_same(recorded, current)
    result = recorded.get("content"), current.get("content"), str(recorded.get("name"))
    return recorded | {"content": ""} == current | {"content": ""} and replacements.learn(*result)


def _private(path: str, flags: int) -> int:
    """Open a file that only its owner can read: an exchange contains the whole conversation."""
    return os.open(path, flags, 0o600)


@cache
def cassette_at(path: Path) -> Cassette:
    """The cassette of a file; one instance per process, so that unused exchanges are known at the end."""
    return Cassette(path)


class CassetteModel(OfflineModel):
    """Replays a cassette, or records the answers of a live model.

    Args:
        cassette: The exchanges.
        live_model: The model to record; None only replays.
        volatile: A regular expression for the texts that may differ from the recorded ones.
    """

    model_config = ConfigDict(arbitrary_types_allowed=True)

    cassette: Cassette
    live_model: BaseChatModel | None = None
    volatile: str = ""
    disable_streaming: bool | Literal["tool_calling"] = True

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        model = self._bound_live_model()
        return self._exchange(messages, model.invoke(messages) if model else None)

    @override
    async def _agenerate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        model = self._bound_live_model()
        answer = self._exchange(messages, await model.ainvoke(messages) if model else None)
        return ChatResult(generations=[ChatGeneration(message=answer)])

    def _bound_live_model(self) -> Runnable[LanguageModelInput, AIMessage] | None:
        if self.live_model is None or not self.offered:
            return self.live_model
        return self.live_model.bind_tools(list(self.offered))

    def _exchange(self, messages: list[BaseMessage], answer: AIMessage | None) -> AIMessage:
        request = tuple(map(_as_request, messages))
        tools = {str(tool["function"]["name"]): digest(tool) for tool in self.offered}
        if answer is not None:
            return self.cassette.record(request, tools, answer)
        return self.cassette.replay(request, tools, self.volatile)


def _as_request(message: BaseMessage) -> JsonObject:
    """Return the fields of a message that a model reads, masked.

    Unlike in a bundle, tokens are kept: the real tools run, and an answer may pass a token on.
    """
    return cast("JsonObject", masked_json(_select(_REQUEST_FIELDS, message)))


def _select(fields: tuple[str, ...], message: BaseMessage) -> JsonObject:
    whole = as_json([cast("AnyMessage", message)])[0]
    return {name: whole[name] for name in fields if whole.get(name) not in (None, [], "")}


def _storable(answer: AIMessage) -> JsonObject:
    """The recorded part of an answer, with its finish reason if it is not complete.

    Lone surrogates are replaced, because UTF-8 can't encode them.
    """
    kept = _select(_ANSWER_FIELDS, answer)
    if (reason := FINISH_REASONS.get(finish_of(answer, reason_expected=False))) is not None:
        kept["response_metadata"] = {"finish_reason": reason}
    if refusal := refusal_of(answer):
        kept["additional_kwargs"] = {"refusal": refusal}
    return JSON_OBJECT.validate_python(well_formed_texts(kept))


def _lines(messages: Sequence[JsonObject], tools: dict[str, str]) -> list[str]:
    """A request as lines for a diff, one per field."""
    lines = [f"tool {name} ({schema[:16]})" for name, schema in sorted(tools.items())]
    for message in messages:
        lines += [f"{message['type']}.{name}: {line}" for name, value in message.items() for line in _text_lines(value)]
    return lines


def _text_lines(value: JsonValue) -> list[str]:
    return value.splitlines() if isinstance(value, str) else [json.dumps(value, ensure_ascii=False, sort_keys=True)]
