"""Turns a recorded conversation into a script, so that what a real model did becomes a test.

In the test the real tools run, and return other ids than in the recording. So where the model passed on an id from a
result, the script gets a reference to that result, with the recorded id as its default::

    recorded    quote() returns {"quote_id": "q_17"}    reserve(quote_id="q_17")
    script      quote()                                 reserve(quote_id='{{quote[0].quote_id or "q_17"}}')
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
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

from countermand.saga.model.serialization import kind_of, map_leaves
from countermand.saga.model.types import JsonObject


class RecordedScript(NamedTuple):
    """A conversation as the user's messages, and the model's answers in the form of a script file's steps."""

    said: list[str]
    steps: list[JsonObject]


def script_of(messages: Iterable[BaseMessage | dict[str, Any]]) -> RecordedScript:
    """Convert the messages that ``ScriptedModel.from_messages`` takes. Raises ``ValueError``."""
    parsed = [_parse(number, message) for number, message in enumerate(messages, start=1)]
    script = RecordedScript(said=[], steps=[])
    references = _ResultIdReferences()
    for turn in _turns(parsed):
        script.said.append(turn.text)
        script.steps.extend(_steps(turn.replies, references))
    if not script.said:
        raise ValueError("the recording has no answer to a user's message")
    return script


def _parse(number: int, message: BaseMessage | dict[str, Any]) -> BaseMessage:
    try:
        if isinstance(message, dict):
            return _from_json(message)
        return convert_to_messages([message])[0]
    except (ValueError, KeyError, TypeError, NotImplementedError) as error:
        raise ValueError(f"message {number} is in neither OpenAI's format nor LangChain's") from error


def _from_json(message: dict[str, Any]) -> BaseMessage:
    """Convert a message from OpenAI's format, or from one of the forms in which LangChain serializes messages."""
    if "data" in message:
        # This is the form of LangChain's ``messages_to_dict``.
        return messages_from_dict([message])[0]

    # LangChain's ``dumpd`` puts the fields under "kwargs". The remaining forms have them at the top.
    given = message.get("kwargs", message)
    fields = {name: value for name, value in given.items() if value is not None}
    if fields.get("role") == "assistant" and any("function" in call for call in fields.get("tool_calls", ())):
        # These are OpenAI's calls. Passed like this, those whose arguments are not JSON are kept, as invalid calls.
        return AIMessage(fields.get("content", ""), additional_kwargs={"tool_calls": fields["tool_calls"]})
    return convert_to_messages([{"content": "", **fields}])[0]


@dataclass
class _RecordedTurn:
    """What the user has said, and the messages of the model and its tools that followed."""

    text: str
    replies: list[BaseMessage]


def _turns(messages: Iterable[BaseMessage]) -> list[_RecordedTurn]:
    """Group messages into turns, dropping an opening greeting and an unanswered last message."""
    turns: list[_RecordedTurn] = []
    for message in messages:
        if isinstance(message, HumanMessage):
            if turns and not turns[-1].replies:
                # The user has sent several messages in a row, which got one answer.
                turns[-1].text += f"\n{message.text}"
            else:
                turns.append(_RecordedTurn(str(message.text), replies=[]))
        elif turns and isinstance(message, AIMessage | ToolMessage):
            turns[-1].replies.append(message)
    return [turn for turn in turns if turn.replies]


class _ResultIdReferences:
    """Maps each id in the recorded results to a script reference (``{{tool[0].field}}``) to its first occurrence."""

    def __init__(self) -> None:
        self._by_value: dict[tuple[str, str | int], str] = {}
        self._results = Counter[str]()

    def add(self, tool: str, result: ToolMessage) -> None:
        """Record the ids in a tool's next result. Errors are skipped, as a script's references don't count them."""
        if result.status == "error":
            return
        index = self._results[tool]
        # A result need not be JSON.
        with suppress(ValueError):
            for found in _ids_in(json.loads(result.text)):
                reference = "{{" + f"{tool}[{index}]{found.path} or {json.dumps(found.value)}" + "}}"
                self._by_value.setdefault(_key(found.field, found.value), reference)
        self._results[tool] += 1

    def in_arguments(self, args: JsonObject) -> JsonValue:
        """Return a call's arguments with each id from an earlier result replaced by its reference."""
        return map_leaves(args, self._reference_to)

    def _reference_to(self, field: str, leaf: JsonValue) -> JsonValue:
        if isinstance(leaf, str | int):
            return self._by_value.get(_key(field, leaf), leaf)
        return leaf


def _key(field: str, value: str | int) -> tuple[str, str | int]:
    """Return the key by which an argument is matched with an id from a result.

    An id such as ``"q_17"`` matches in any field. A number may also be a quantity, so ``order_id=2`` must not match
    ``count=2``: its key includes what its field refers to (``kind_of`` is "order" for ``order_id`` and ``orderIds``).
    """
    if not str(value).isdecimal():
        return "", value
    return kind_of(field) or field, value


class _ResultId(NamedTuple):
    """An id in a result: its path, such as ``.orders.0.order_id``, the name of its field, and its value."""

    path: str
    field: str
    value: str | int


def _ids_in(value: JsonValue, path: str = "", field: str = "") -> Iterator[_ResultId]:
    """Yield the values in a result whose fields are named like ids."""
    if isinstance(value, dict):
        for name, inner in value.items():
            # A reference's path has no quoting, so it can't name a field such as "order-id".
            if name.isidentifier():
                yield from _ids_in(inner, f"{path}.{name}", name)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _ids_in(item, f"{path}.{index}", field)
    elif isinstance(value, str | int) and (field == "id" or kind_of(field)):
        yield _ResultId(path, field, value)


def _steps(replies: list[BaseMessage], references: _ResultIdReferences) -> list[JsonObject]:
    """Convert a turn's replies to script steps, which end with exactly one answer without calls."""
    steps: list[JsonObject] = []
    tool_by_call_id: dict[str | None, str] = {}
    answer = ""
    for reply in replies:
        if isinstance(reply, ToolMessage) and reply.tool_call_id in tool_by_call_id:
            references.add(tool_by_call_id[reply.tool_call_id], reply)
        elif isinstance(reply, AIMessage) and (reply.tool_calls or reply.invalid_tool_calls):
            tool_by_call_id.update({call["id"]: call["name"] for call in reply.tool_calls})
            steps.append(_step_with_calls(reply, references))
        elif isinstance(reply, AIMessage):
            # Of several answers without calls, such as a reply and a rollback's report, the last one is kept.
            answer = reply.text
    return [*steps, {"say": answer.strip() or "(The recording has no answer.)"}]


def _step_with_calls(answer: AIMessage, references: _ResultIdReferences) -> JsonObject:
    return {
        "say": str(answer.text),
        "calls": [{"tool": call["name"], "args": references.in_arguments(call["args"])} for call in answer.tool_calls],
        "raw_calls": [{"tool": call["name"] or "", "args": call["args"] or ""} for call in answer.invalid_tool_calls],
    }
