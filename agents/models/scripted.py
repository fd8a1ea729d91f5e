"""The scripted model: answers by a script, and fails where the run differs from it.

A script is a YAML list with one step for each model call::

    - expect: {said: a medium environment, offered: [quote_order]}
      calls:
        - {tool: quote_order, args: {plan: medium, region: eu-west, email: ada@example.com, hostname: ada.example.dev}}
    - expect: {last_tool: quote_order, agent: order}
      calls:
        - {tool: reserve_stock, args: {quote_id: "{{quote_order.quote_id}}"}}
    - say: It is reserved.
    - finish: content_filter

``{{tool.field}}`` is a field of the last result of that tool in the conversation, ``{{tool[0].field}}`` of its first;
``{{tool.field or "x"}}`` has a default.
"""

import json
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Self

import yaml
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, InvalidToolCall, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from pydantic import Field, JsonValue, TypeAdapter, model_validator
from temporalio.exceptions import ApplicationError
from typing_extensions import override

from countermand._input_files import dotted, reading_file
from countermand.agents.context.messages import Notice, is_notice
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.offline import OfflineModel
from countermand.saga.model.ijson import map_texts
from countermand.saga.model.types import Frozen, JsonObject

_REFERENCE = re.compile(r"\{\{\s*([\w-]+)(?:\[(\d+)\])?((?:\.\w+)+)(?: or (.+?))?\s*\}\}")


class ScriptMismatch(ApplicationError):
    """The run differs from the script; the message has the step, the expected and the actual value. Not retryable."""

    def __init__(self, message: str) -> None:
        super().__init__(message, type="ScriptMismatch", non_retryable=True)


class Expect(Frozen):
    """What must be true when a scripted model is called for a step.

    Attributes:
        said: The last user message contains this text, ignoring case.
        last_tool: The last message is a result of this tool.
        offered: The agent has these tools.
        agent: The model is called for this agent.

    Example::

        ScriptStep(expect=Expect(last_tool="lend_book"), say="Enjoy the book.")
    """

    said: str | None = None
    last_tool: str | None = None
    offered: tuple[str, ...] = ()
    agent: str | None = None


class ScriptCall(Frozen):
    """A call whose arguments can refer to earlier results, as ``{{tool.field}}``.

    Example::

        ScriptCall(tool="lend_book", args={"book_id": "{{find_book.id}}"})
    """

    tool: str
    args: JsonObject = Field(default_factory=dict)
    id: str | None = Field(default=None, description="Generated if None.")


class RawCall(Frozen):
    """A call whose arguments are sent as written, even if they are not valid JSON.

    Example::

        ScriptStep(raw_calls=(RawCall(tool="find_book", args='{"title": '),))
    """

    tool: str
    args: str
    id: str | None = Field(default=None, description="Generated if None.")


class ScriptStep(Frozen):
    """One answer of a scripted model.

    Attributes:
        expect: What must be true when the model is called.
        say: The answer's text.
        calls: Its tool calls.
        raw_calls: Tool calls whose arguments may be malformed.
        finish: The provider's finish reason, such as ``length``.
        refusal: The text of a model that declines to answer.
        if_offered: Skip this step if the agent does not have its tools.

    Example::

        ScriptStep(expect=Expect(said="Dune"), calls=(ScriptCall(tool="find_book", args={"title": "Dune"}),))
    """

    expect: Expect = Expect()
    say: str = ""
    calls: tuple[ScriptCall, ...] = ()
    raw_calls: tuple[RawCall, ...] = ()
    finish: str | None = None
    refusal: str | None = None
    if_offered: bool = False

    @model_validator(mode="after")
    def _answers(self) -> Self:
        if not (self.say or self.calls or self.raw_calls or self.finish or self.refusal):
            raise ValueError("an empty step: add say, calls or raw_calls")
        return self


_STEPS = TypeAdapter(tuple[ScriptStep, ...])


def load_script(path: Path) -> tuple[ScriptStep, ...]:
    """Read the steps of a script.

    Raises:
        ModelUnavailable: It is not YAML, or not a list of steps.
    """
    with reading_file(
        f"script {path}", ModelUnavailable, lambda field: f"step {dotted((int(field[0]) + 1, *field[1:]))}"
    ):
        return _parse(path.read_text("utf-8"))


class ScriptedModel(OfflineModel):
    """Answers by a script. The conversation determines the next step, so that a retry gets the same answer.

    Args:
        steps: The script.
        source: The script's name in errors.

    Example::

        agent = create_agent(ScriptedModel(steps=(ScriptStep(say="Hello."),)), tools)
    """

    steps: tuple[ScriptStep, ...]
    source: str = "the script"

    @classmethod
    def calling(cls, tool: str, *arguments: JsonObject) -> Self:
        """Create a model that calls one tool with each of the arguments in turn, and then says that it is done.

        Example::

            model = ScriptedModel.calling("book", {"item": "flight"}, {"item": "hotel"})
        """
        calls = (ScriptStep(calls=(ScriptCall(tool=tool, args=args),)) for args in arguments)
        return cls(steps=(*calls, ScriptStep(say="Done.")))

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        no = sum(_is_scripted(message) for message in messages) + 1
        where = f"{self.source}, step {no}"
        offered = {tool["function"]["name"] for tool in self.offered}
        steps = [step for step in self.steps if not step.if_offered or offered >= {call.tool for call in step.calls}]
        if no > len(steps):
            raise ScriptMismatch(
                f"{where}: expected no more model calls, the script has {len(steps)} steps; "
                f"got {_describe_last(messages)}"
            )
        step = steps[no - 1]
        self._check(where, step.expect, messages)
        calls = [
            ModelCall(
                name=call.tool,
                args=_fill_object(where, call.args, messages),
                id=call.id or f"script-{no}-{n}",
                type="tool_call",
            )
            for n, call in enumerate(step.calls, start=1)
        ]
        raw = [
            InvalidToolCall(
                name=call.tool,
                args=call.args,
                id=call.id or f"script-{no}-raw-{n}",
                error=f"not JSON: {call.args}",
                type="invalid_tool_call",
            )
            for n, call in enumerate(step.raw_calls, start=1)
        ]
        return AIMessage(
            content=step.say,
            tool_calls=calls,
            invalid_tool_calls=raw,
            additional_kwargs={"refusal": step.refusal} if step.refusal else {},
            response_metadata={"finish_reason": step.finish} if step.finish else {},
        )

    def _check(self, where: str, expect: Expect, messages: list[BaseMessage]) -> None:
        if expect.agent is not None and expect.agent != self.agent:
            raise ScriptMismatch(f"{where}: expected the agent {expect.agent}, got {self.agent or 'none'}")
        said = next((message.text for message in reversed(messages) if isinstance(message, HumanMessage)), "")
        if expect.said is not None and expect.said.casefold() not in said.casefold():
            raise ScriptMismatch(f"{where}: expected the user to say {expect.said!r}, got {said[:200]!r}")
        last = messages[-1] if messages else None
        if expect.last_tool is not None and not (isinstance(last, ToolMessage) and last.name == expect.last_tool):
            raise ScriptMismatch(f"{where}: expected a result of {expect.last_tool}, got {_describe_last(messages)}")
        offered = [str(tool["function"]["name"]) for tool in self.offered]
        if missing := set(expect.offered) - set(offered):
            wanted, got = ", ".join(sorted(missing)), ", ".join(offered) or "none"
            raise ScriptMismatch(f"{where}: expected the tools {wanted} to be offered, got {got}")


def _is_scripted(message: BaseMessage) -> bool:
    """Whether a message is an answer of the model, and not the report of a rollback."""
    return isinstance(message, AIMessage) and not any(is_notice(message, notice) for notice in Notice)


def _describe_last(messages: Sequence[BaseMessage]) -> str:
    if not messages:
        return "an empty conversation"
    last = messages[-1]
    who = f"a result of {last.name}" if isinstance(last, ToolMessage) else f"a message of type {last.type}"
    return f"{who}: {last.text[:200]!r}"


def _fill_object(where: str, args: JsonObject, messages: Sequence[BaseMessage]) -> JsonObject:
    return {name: map_texts(value, lambda text: _fill(where, text, messages)) for name, value in args.items()}


def _fill(where: str, text: str, messages: Sequence[BaseMessage]) -> JsonValue:
    """Replace the references in a text. A text that is only a reference becomes the value itself, with its type."""
    if (whole := _REFERENCE.fullmatch(text)) is not None:
        return _resolve_reference(where, whole, messages)
    return _REFERENCE.sub(lambda match: str(_resolve_reference(where, match, messages)), text)


def _resolve_reference(where: str, reference: re.Match[str], messages: Sequence[BaseMessage]) -> JsonValue:
    try:
        return _look_up(where, reference, messages)
    except (ScriptMismatch, json.JSONDecodeError):
        if reference[4] is None:
            raise
        return json.loads(reference[4])


def _look_up(where: str, reference: re.Match[str], messages: Sequence[BaseMessage]) -> JsonValue:
    tool, index, path, _ = reference.groups()
    results = [
        message.text
        for message in messages
        if isinstance(message, ToolMessage) and message.name == tool and message.status != "error"
    ]
    at = int(index) if index else len(results) - 1
    if not 0 <= at < len(results):
        raise ScriptMismatch(f"{where}: expected a result for {reference[0]}, got {len(results)} results of {tool}")
    value: JsonValue = json.loads(results[at])
    for name in path.removeprefix(".").split("."):
        if isinstance(value, list):
            value = {str(place): item for place, item in enumerate(value)}
        if not isinstance(value, dict) or name not in value:
            raise ScriptMismatch(f"{where}: expected {name!r} for {reference[0]}, got {results[at][:200]}")
        value = value[name]
    return value


@lru_cache(maxsize=8)
def _parse(text: str) -> tuple[ScriptStep, ...]:
    """Cached, because every model call loads its script."""
    return _STEPS.validate_python(yaml.safe_load(text))
