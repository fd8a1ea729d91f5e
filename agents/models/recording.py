"""Turns a recorded conversation into a script, so that what a real model did becomes a test."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    ToolMessage,
    convert_to_messages,
    messages_from_dict,
)
from pydantic import JsonValue

from countermand.saga.model.types import JsonObject
from countermand.saga.policy.ownership import kind_of


class RecordedScript(NamedTuple):
    """A conversation as the user's messages, and the model's answers in the form of a script file's steps."""

    said: list[str]
    steps: list[JsonObject]


def script_of(messages: Iterable[BaseMessage | dict[str, Any]]) -> RecordedScript:
    """Convert the messages that ``ScriptedModel.from_messages`` takes. Raises ``ValueError``."""
    parsed = [_parse(number, message) for number, message in enumerate(messages, start=1)]
    script = RecordedScript(said=[], steps=[])
    references = _References()
    for text, replies in _turns(parsed):
        script.said.append(text)
        script.steps.extend(_steps(replies, references))
    if not script.said:
        raise ValueError("the recording has no answer to a user's message")
    return script


def _parse(number: int, message: BaseMessage | dict[str, Any]) -> BaseMessage:
    try:
        if not isinstance(message, dict):
            return convert_to_messages([message])[0]
        if "data" in message:
            return messages_from_dict([message])[0]
        fields = {name: value for name, value in message.get("kwargs", message).items() if value is not None}
        if fields.get("role") == "assistant" and any("function" in call for call in fields.get("tool_calls", ())):
            # In this form, LangChain keeps arguments that are not JSON as invalid calls.
            return AIMessage(fields.get("content", ""), additional_kwargs={"tool_calls": fields["tool_calls"]})
        return convert_to_messages([{"content": "", **fields}])[0]
    except (ValueError, KeyError, TypeError, NotImplementedError) as error:
        raise ValueError(f"message {number} is in neither OpenAI's format nor LangChain's") from error


def _turns(messages: Iterable[BaseMessage]) -> list[tuple[str, list[BaseMessage]]]:
    """Group messages into (user's text, replies), dropping an opening greeting and an unanswered last message."""
    turns: list[tuple[str, list[BaseMessage]]] = []
    for message in messages:
        if isinstance(message, HumanMessage):
            unanswered = f"{turns.pop()[0]}\n" if turns and not turns[-1][1] else ""
            turns.append((unanswered + message.text, []))
        elif turns and isinstance(message, AIMessage | ToolMessage):
            turns[-1][1].append(message)
    return [(text, replies) for text, replies in turns if replies]


class _References:
    """Maps each id in the recorded results to a script reference (``{{tool[0].field}}``) to its first occurrence."""

    def __init__(self) -> None:
        self._by_value: dict[tuple[str, str | int], str] = {}
        self._results = Counter[str]()

    def add(self, tool: str, result: ToolMessage) -> None:
        if result.status == "error":
            return
        with suppress(ValueError):
            for path, field, value in _ids_in(json.loads(result.text)):
                reference = f"{{{{{tool}[{self._results[tool]}]{path} or {json.dumps(value)}}}}}"
                self._by_value.setdefault(_key(field, value), reference)
        self._results[tool] += 1

    def in_arguments(self, args: JsonObject) -> JsonObject:
        return {field: self._in_value(field, value) for field, value in args.items()}

    def _in_value(self, field: str, value: JsonValue) -> JsonValue:
        match value:
            case dict():
                return self.in_arguments(value)
            case list():
                return [self._in_value(field, item) for item in value]
            case str() | int():
                return self._by_value.get(_key(field, value), value)
            case _:
                return value


def _key(field: str, value: str | int) -> tuple[str, str | int]:
    """Return the key by which an id is matched. A number includes its field's name, since it may be a quantity."""
    return (kind_of(field) or field) if str(value).isdecimal() else "", value


def _ids_in(value: JsonValue, path: str = "", field: str = "") -> Iterator[tuple[str, str, str | int]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _ids_in(inner, f"{path}.{name}", name) if name.isidentifier() else ()
    elif isinstance(value, list):
        for place, item in enumerate(value):
            yield from _ids_in(item, f"{path}.{place}", field)
    elif isinstance(value, str | int) and (field == "id" or kind_of(field)):
        yield path, field, value


def _steps(replies: list[BaseMessage], references: _References) -> list[JsonObject]:
    """Convert a turn's replies to script steps, which end with exactly one answer without calls."""
    steps: list[JsonObject] = []
    tools: dict[str | None, str] = {}
    answer = ""
    for reply in replies:
        if isinstance(reply, ToolMessage) and reply.tool_call_id in tools:
            references.add(tools[reply.tool_call_id], reply)
        elif isinstance(reply, AIMessage) and (reply.tool_calls or reply.invalid_tool_calls):
            tools |= {call["id"]: call["name"] for call in reply.tool_calls}
            steps.append(_step_with_calls(reply, references))
        elif isinstance(reply, AIMessage):
            answer = reply.text
    return [*steps, {"say": answer.strip() or "(The recording has no answer.)"}]


def _step_with_calls(answer: AIMessage, references: _References) -> JsonObject:
    return {
        "say": str(answer.text),
        "calls": [{"tool": call["name"], "args": references.in_arguments(call["args"])} for call in answer.tool_calls],
        "raw_calls": [{"tool": call["name"] or "", "args": call["args"] or ""} for call in answer.invalid_tool_calls],
    }
