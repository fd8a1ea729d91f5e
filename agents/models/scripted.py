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
    - error: 529

``{{tool.field}}`` is a field of the last result of that tool in the conversation, ``{{tool[0].field}}`` of its first;
``{{tool.field or "x"}}`` has a default.
"""

import asyncio
import json
import re
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Self, override

import yaml
from langchain_core.callbacks import CallbackManagerForLLMRun
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, HumanMessage, InvalidToolCall, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from langchain_core.messages.tool import ToolCallChunk, tool_call_chunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.runnables import Runnable, ensure_config
from langchain_core.utils.function_calling import convert_to_openai_tool
from pydantic import Field, JsonValue, PrivateAttr, TypeAdapter, model_validator
from temporalio.exceptions import ApplicationError

from countermand._files import dotted, reading_file
from countermand.agents.messages import is_any_notice, split_words
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.recording import script_of
from countermand.saga.model.lock_names import ALREADY_DONE
from countermand.saga.model.serialization import map_texts
from countermand.saga.model.types import FrozenModel, JsonObject

_REFERENCE = re.compile(
    r"\{\{\s*(?P<tool>[\w-]+)(?:\[(?P<index>\d+)\])?(?P<path>(?:\.\w+)+)(?: or (?P<default>.+?))?\s*\}\}"
)
"""A reference to a result, such as ``{{quote[0].total.amount or 0}}``."""


# The base of chat models without a provider: they answer from the conversation and the tools that they may call.


class OfflineModel(BaseChatModel):
    """The base class of a chat model without a provider, such as a stub that follows rules.

    Countermand adds messages to a conversation, and marks them in ``additional_kwargs["countermand_notice"]``: the
    report of a ``rollback``, its later ``settlement``, what remains after an ``edit``, and its own ``question``.

    Attributes:
        offered: The tools that it may call, in OpenAI's form.

    Example::

        class Echo(OfflineModel):
            def answer(self, messages: list[BaseMessage]) -> AIMessage:
                return AIMessage(messages[-1].text)
    """

    offered: tuple[dict[str, Any], ...] = ()

    @property
    def agent(self) -> str | None:
        """The name of the agent that it is answering for, if that has one."""
        return ensure_config().get("metadata", {}).get("lc_agent_name")

    @property
    @override
    def _llm_type(self) -> str:
        return type(self).__name__

    @override
    def bind_tools(
        self, tools: Sequence[dict[str, Any] | type | Any], *, tool_choice: str | None = None, **kwargs: Any
    ) -> Runnable[Any, AIMessage]:
        return self.model_copy(update={"offered": tuple(convert_to_openai_tool(tool) for tool in tools)})

    @abstractmethod
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        """The next message of a conversation."""

    @override
    def _generate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=self.answer(messages))])

    @override
    def _stream(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> Iterator[ChatGenerationChunk]:
        """Yield the answer as a provider streams it: word by word, and then its calls and metadata."""
        answer = self.answer(messages)
        # An answer without words still yields one chunk, because LangChain raises an error for an empty stream.
        for word in split_words(answer.text) or [answer.text]:
            yield ChatGenerationChunk(message=AIMessageChunk(content=word))

        last = AIMessageChunk(
            content="",
            tool_call_chunks=_call_chunks(answer),
            additional_kwargs=answer.additional_kwargs,
            response_metadata=answer.response_metadata,
        )
        if last.tool_call_chunks or last.additional_kwargs or last.response_metadata:
            yield ChatGenerationChunk(message=last)

    @override
    async def _astream(
        self, messages: list[BaseMessage], *args: Any, **kwargs: Any
    ) -> AsyncIterator[ChatGenerationChunk]:
        # LangChain's default hands every word to a thread separately. This needs one switch for the whole answer.
        for chunk in await asyncio.to_thread(lambda: list(self._stream(messages))):
            yield chunk


def _call_chunks(answer: AIMessage) -> list[ToolCallChunk]:
    """An answer's calls in their streamed form, in which the arguments are text that need not be valid JSON."""
    chunks: list[ToolCallChunk] = []
    for call in answer.tool_calls:
        chunks.append(
            tool_call_chunk(name=call["name"], args=json.dumps(call["args"]), id=call["id"], index=len(chunks))
        )
    for raw in answer.invalid_tool_calls:
        chunks.append(tool_call_chunk(name=raw["name"] or "", args=raw["args"] or "", id=raw["id"], index=len(chunks)))
    return chunks


class ScriptMismatch(ApplicationError):
    """The run differs from the script; the message has the step, the expected and the actual value. Not retryable."""

    def __init__(self, message: str) -> None:
        super().__init__(message, type="ScriptMismatch", non_retryable=True)


class ScriptedModelError(Exception):
    """The ``error`` of a script's step. Like a provider's error, it has its HTTP status in ``status_code``."""

    def __init__(self, message: str, status_code: int) -> None:
        super().__init__(message)
        self.status_code = status_code


class ScriptExpectation(FrozenModel):
    """What must be true when a scripted model is called for a step.

    Attributes:
        said: The last user message contains this text, ignoring case.
        last_tool: The last message is a result of this tool.
        offered: The agent has these tools.
        agent: The model is called for this agent.
    """

    said: str | None = None
    last_tool: str | None = None
    offered: tuple[str, ...] = ()
    agent: str | None = None


class ScriptCall(FrozenModel):
    """A call whose arguments can refer to earlier results, as ``{{tool.field}}``.

    Attributes:
        tool: The tool's name.
        args: The call's arguments.
        id: The call's id; generated by default.
    """

    tool: str
    args: JsonObject = Field(default_factory=dict)
    id: str | None = None


class RawCall(FrozenModel):
    """A call whose arguments are sent as written, even if they are not valid JSON.

    Attributes:
        tool: The tool's name.
        args: The text of the arguments.
        id: The call's id; generated by default.
    """

    tool: str
    args: str
    id: str | None = None


class ScriptStep(FrozenModel):
    """One answer of a scripted model.

    Attributes:
        expect: What must be true when the model is called.
        say: The answer's text.
        calls: Its tool calls.
        raw_calls: Tool calls whose arguments may be malformed.
        finish: The provider's finish reason, such as ``length``.
        refusal: The text of a model that declines to answer.
        error: The HTTP status of an error that the model raises, such as 529 or 400. If the step also has an answer,
            the error comes once in a conversation, and a retry gets the answer. Otherwise every retry fails too.

    Example::

        ScriptStep(expect=ScriptExpectation(said="Dune"), calls=(ScriptCall(tool="find_book", args={"title": "Dune"}),))
    """

    expect: ScriptExpectation = ScriptExpectation()
    say: str = ""
    calls: tuple[ScriptCall, ...] = ()
    raw_calls: tuple[RawCall, ...] = ()
    finish: str | None = None
    refusal: str | None = None
    error: int | None = Field(default=None, ge=400, le=599)

    @property
    def has_answer(self) -> bool:
        """Whether the step has more than an error."""
        return bool(self.say or self.calls or self.raw_calls or self.finish or self.refusal)

    @model_validator(mode="after")
    def _answers(self) -> Self:
        if not (self.has_answer or self.error):
            raise ValueError("an empty step: add say, calls, raw_calls or error")
        return self


_STEPS = TypeAdapter(tuple[ScriptStep, ...])


def load_script(path: Path) -> tuple[ScriptStep, ...]:
    """Read the steps of a script.

    Raises:
        ModelUnavailable: It is not YAML, or not a list of steps.
    """

    def name_field(location: Sequence[int | str]) -> str:
        # People count steps from 1.
        step = int(location[0]) + 1
        return f"step {dotted((step, *location[1:]))}"

    with reading_file(f"script {path}", ModelUnavailable, name_field):
        return _parse(path.read_text("utf-8"))


class ScriptedModel(OfflineModel):
    """Answers by a script. The conversation determines the next step, so that a retry gets the same answer.

    Attributes:
        steps: The script.
        source: The script's name in errors.
        said: The user's messages that the script answers, if it was made from a conversation.
    """

    steps: tuple[ScriptStep, ...]
    source: str = "the script"
    said: tuple[str, ...] = ()
    # The errors that were raised, by their step and the id of their conversation's last message. Copies share the set.
    _raised: set[tuple[int, str | None]] = PrivateAttr(default_factory=set[tuple[int, str | None]])

    @classmethod
    def calling(cls, tool: str, *arguments: JsonObject) -> Self:
        """Create a model that calls one tool with each of the arguments in turn, and then says that it is done.

        Example::

            model = ScriptedModel.calling("book", {"item": "flight"}, {"item": "hotel"})
        """
        calls = (ScriptStep(calls=(ScriptCall(tool=tool, args=args),)) for args in arguments)
        return cls(steps=(*calls, ScriptStep(say="Done.")))

    @classmethod
    def from_messages(cls, messages: Iterable[BaseMessage | dict[str, Any]]) -> Self:
        """Create a model that gives the answers of a recorded conversation. Each call needs the whole conversation.

        The recorded results of tools are not used, since the real tools run. Where the model passed on an id from a
        result, the script passes on the id that the tool returns now.

        Args:
            messages: Those of OpenAI's chat completions, or of LangChain: objects, or any of their forms as JSON.

        Raises:
            ValueError: A message is invalid, or none is an answer to a user.

        Example::

            messages = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Where to?"}]
            model = ScriptedModel.from_messages(messages)
            assert model.invoke(model.said[0]).text == "Where to?"
        """
        script = script_of(messages)
        return cls(steps=_STEPS.validate_python(script.steps), source="the recording", said=tuple(script.said))

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        # Each earlier answer in the conversation has used up one step.
        step_no = sum(map(_is_scripted, messages)) + 1
        where = f"{self.source}, step {step_no}"
        if step_no > len(self.steps):
            raise ScriptMismatch(
                f"{where}: expected no more model calls, the script has {len(self.steps)} steps; "
                f"got {_describe_last(messages)}"
            )
        step = self.steps[step_no - 1]
        self._check(where, step.expect, messages)
        position = (step_no, messages[-1].id if messages else None)
        if step.error and not (step.has_answer and position in self._raised):
            self._raised.add(position)
            raise ScriptedModelError(f"{where}: the model has failed with HTTP {step.error}", step.error)

        calls = [
            ModelCall(
                name=call.tool,
                args=_fill_object(where, call.args, messages),
                id=call.id or f"script-{step_no}-{n}",
                type="tool_call",
            )
            for n, call in enumerate(step.calls, start=1)
        ]
        raw = [
            InvalidToolCall(
                name=call.tool,
                args=call.args,
                id=call.id or f"script-{step_no}-raw-{n}",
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

    def _check(self, where: str, expect: ScriptExpectation, messages: list[BaseMessage]) -> None:
        """Raise ``ScriptMismatch`` unless the conversation is as a step expects. ``where`` names the step."""
        if expect.agent not in {None, self.agent}:
            raise ScriptMismatch(f"{where}: expected the agent {expect.agent}, got {self.agent or 'none'}")

        said = next((message.text for message in reversed(messages) if isinstance(message, HumanMessage)), "")
        if expect.said is not None and expect.said.casefold() not in said.casefold():
            raise ScriptMismatch(f"{where}: expected the user to say {expect.said!r}, got {said[:200]!r}")

        last = messages[-1] if messages else None
        last_tool = last.name if isinstance(last, ToolMessage) else None
        if expect.last_tool not in {None, last_tool}:
            raise ScriptMismatch(f"{where}: expected a result of {expect.last_tool}, got {_describe_last(messages)}")

        offered = [str(tool["function"]["name"]) for tool in self.offered]
        if missing := set(expect.offered) - set(offered):
            wanted = ", ".join(sorted(missing))
            got = ", ".join(offered) or "none"
            raise ScriptMismatch(f"{where}: expected the tools {wanted} to be offered, got {got}")


def _is_scripted(message: BaseMessage) -> bool:
    """Whether a message is an answer of the model, and not one that Countermand has added, such as a rollback's."""
    return isinstance(message, AIMessage) and not is_any_notice(message)


def _describe_last(messages: Sequence[BaseMessage]) -> str:
    if not messages:
        return "an empty conversation"
    last = messages[-1]
    who = f"a result of {last.name}" if isinstance(last, ToolMessage) else f"a message of type {last.type}"
    return f"{who}: {last.text[:200]!r}"


def _fill_object(where: str, args: JsonObject, messages: Sequence[BaseMessage]) -> JsonObject:
    """Replace the references in a call's arguments, at any depth."""
    return {name: map_texts(value, lambda text: _fill(where, text, messages)) for name, value in args.items()}


def _fill(where: str, text: str, messages: Sequence[BaseMessage]) -> JsonValue:
    """Replace the references in a text. A text that is only a reference becomes the value itself, with its type."""
    if whole := _REFERENCE.fullmatch(text):
        return _resolve_reference(where, whole, messages)
    return _REFERENCE.sub(lambda match: str(_resolve_reference(where, match, messages)), text)


def _resolve_reference(where: str, reference: re.Match[str], messages: Sequence[BaseMessage]) -> JsonValue:
    """Return the value that a reference names, or its default if the conversation has no such value."""
    try:
        return _look_up(where, reference, messages)
    except ScriptMismatch:
        # The result or its field is missing, or the tool has returned plain text.
        if reference["default"] is None:
            raise
        return json.loads(reference["default"])


def _look_up(where: str, reference: re.Match[str], messages: Sequence[BaseMessage]) -> JsonValue:
    """Follow a reference into a tool's result. Raises ``ScriptMismatch`` if the result or the field is missing."""
    tool = reference["tool"]
    results = [
        message.text
        for message in messages
        if isinstance(message, ToolMessage) and message.name == tool and message.status != "error"
    ]
    at = int(reference["index"]) if reference["index"] else len(results) - 1
    if not 0 <= at < len(results):
        raise ScriptMismatch(f"{where}: expected a result for {reference[0]}, got {len(results)} results of {tool}")

    try:
        # The result of a repeated call ends with a note for the model, which is not JSON.
        value: JsonValue = json.loads(results[at].removesuffix(ALREADY_DONE))
    except json.JSONDecodeError:
        raise ScriptMismatch(f"{where}: expected JSON for {reference[0]}, got {results[at][:200]!r}") from None
    for name in reference["path"].removeprefix(".").split("."):
        # A path names a list's items by their index, as in ``.orders.0``.
        if isinstance(value, list):
            value = {str(place): item for place, item in enumerate(value)}
        if not isinstance(value, dict) or name not in value:
            raise ScriptMismatch(f"{where}: expected {name!r} for {reference[0]}, got {results[at][:200]}")
        value = value[name]
    return value


@lru_cache(maxsize=8)
def _parse(text: str) -> tuple[ScriptStep, ...]:
    """Parse a script's YAML. Cached, because a script is loaded to check a model's name, and again to create it."""
    return _STEPS.validate_python(yaml.safe_load(text))
