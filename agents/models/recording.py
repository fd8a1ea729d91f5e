"""Turns a recorded conversation into a script, so that what a real model did becomes a test."""

import json
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Self

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    ToolMessage,
    convert_to_messages,
    messages_from_dict,
)
from langchain_core.runnables import Runnable, RunnableConfig
from pydantic import JsonValue

from countermand.agents.models.scripted import RawCall, ScriptCall, ScriptedModel, ScriptStep
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.ownership import kind_of

_COMMIT = ScriptStep(calls=(ScriptCall(tool="commit"),), if_offered=True)
"""A team has to commit; the agent of a recording had no such tool."""


class Recording(Frozen):
    """A recorded conversation that can be played again.

    Attributes:
        said: The user's messages.
        steps: The model's answers, as a script.
    """

    said: tuple[str, ...]
    steps: tuple[ScriptStep, ...]

    @classmethod
    def from_messages(cls, messages: Iterable[BaseMessage | dict[str, Any]]) -> Self:
        """Import messages of OpenAI's chat completions, or of LangChain: objects, or any of their forms as JSON.

        The tools' results are not played, since the real tools run. Where the model passed on an id from a result, the
        script passes on the id that the tool returns now.

        Raises:
            ValueError: A message is invalid, or none is an answer to a user.
        """
        said: list[str] = []
        steps: list[ScriptStep] = []
        references = _References()
        for text, replies in _turns(_parse(number, message) for number, message in enumerate(messages, start=1)):
            said.append(text)
            steps += _steps(replies, references)
        if not said:
            raise ValueError("the recording has no answer to a user's message")
        return cls(said=tuple(said), steps=tuple(steps))

    @property
    def model(self) -> ScriptedModel:
        """A chat model that gives the recorded answers. It needs the whole conversation in each call."""
        return ScriptedModel(steps=self.steps, source="the recording")

    async def play(self, graph: Runnable[Any, Any]) -> list[BaseMessage]:
        """Send the user's messages to a graph that uses ``model``, on a new thread, and return the conversation."""
        thread: RunnableConfig = {"configurable": {"thread_id": uuid.uuid4().hex}}
        messages: list[BaseMessage] = []
        for text in self.said:
            earlier = [] if getattr(graph, "checkpointer", None) else messages
            messages = (await graph.ainvoke({"messages": [*earlier, HumanMessage(text)]}, thread))["messages"]
        return messages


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


def _steps(replies: list[BaseMessage], references: _References) -> list[ScriptStep]:
    """Convert a turn's replies to script steps, which end with exactly one answer without calls."""
    steps: list[ScriptStep] = []
    tools: dict[str | None, str] = {}
    answer = ""
    for reply in replies:
        if isinstance(reply, ToolMessage) and reply.tool_call_id in tools:
            references.add(tools[reply.tool_call_id], reply)
        elif isinstance(reply, AIMessage) and (reply.tool_calls or reply.invalid_tool_calls):
            tools |= {call["id"]: call["name"] for call in reply.tool_calls}
            calls = [
                ScriptCall(tool=call["name"], args=references.in_arguments(call["args"])) for call in reply.tool_calls
            ]
            raw = [RawCall(tool=call["name"] or "", args=call["args"] or "") for call in reply.invalid_tool_calls]
            steps.append(ScriptStep(say=reply.text, calls=tuple(calls), raw_calls=tuple(raw)))
        elif isinstance(reply, AIMessage):
            answer = reply.text
    ending = [_COMMIT] if steps and "commit" not in tools.values() else []
    return [*steps, *ending, ScriptStep(say=answer.strip() or "(The recording has no answer.)")]
