"""``SagaTool``: a LangChain tool whose calls are steps of the transaction around them.

A decorator such as ``compensable`` returns a ``SagaTool``, which has the name and the schema of the user's tool. When a
graph calls it, LangChain runs it like any other tool. But instead of the user's code, its ``_run`` does this:

1. It finds the call's ``TransactionScope``: the run of a wrapped graph, or a ``with sagas.transaction()`` block.
2. It hands the call to that scope, as a ``ToolInvocation``.
3. The scope makes the call a step of its saga, and runs the user's code once the saga has recorded the step.
"""

import asyncio
import inspect
import json
import sys
from collections.abc import Awaitable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, Any, Protocol, cast, override
from uuid import UUID

from langchain_core.callbacks import AsyncCallbackManagerForToolRun, CallbackManagerForToolRun
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool, ToolException
from langgraph.types import Command
from pydantic import Field, GetPydanticSchema

from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import NoTransaction, ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound, runs_on_worker
from countermand.saga.model.types import EffectKind, JsonObject, StepContext
from countermand.saga.pipeline.attempts import in_thread
from countermand.saga.pipeline.inner_calls import OuterAttempt, OuterCall, outer_attempt, recording_inner_error
from countermand.saga.pipeline.pipeline import pipeline_limiting
from countermand.saga.policy.taint import has_traced_values
from countermand.tools.adapters.internals import (
    WrappingTool,
    chosen_input,
    code_of,
    injected_names,
    is_async,
    is_config,
    parse,
    start,
    without_injected,
)
from countermand.tools.adapters.key_place import KeyPlace
from countermand.tools.adapters.result_serialization import as_json
from countermand.tools.call import Call, defaults_of
from countermand.tools.callbacks import Function, call_function
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.declaration import ToolDeclaration
from countermand.tools.results import ResultSerializer, as_text
from countermand.tools.type_hints import hints_of, signature_of

SCOPE = "__countermand"
"""The ``configurable`` key of a run's ``TransactionScope``. LangGraph does not persist keys with this prefix."""

DECLARED = "countermand_effect"
"""The entry of a declared tool's metadata, by which a callback handler tells it from other tools."""


@dataclass(frozen=True)
class InjectedStepParameters:
    """The parameters of a tool's function that its step fills, and that the model does not see.

    Attributes:
        keys: The parameters that get the step's idempotency key.
        contexts: The parameters that get its ``StepContext``.
        nested_key: The field within an argument that gets the key.
    """

    keys: frozenset[str]
    contexts: frozenset[str]
    nested_key: KeyPlace | None = None

    @property
    def exist(self) -> bool:
        """Whether the step gives the tool anything, and so its key."""
        return bool(self.keys or self.contexts or self.nested_key)

    def added_to(self, arguments: Mapping[str, object], step: StepContext) -> dict[str, object]:
        """Return a call's arguments with the step's idempotency key, and its ``StepContext``."""
        step = step.for_tool()
        if self.nested_key:
            arguments = self.nested_key.filled(arguments, step.key)
        return {**arguments, **dict.fromkeys(self.keys, step.key), **dict.fromkeys(self.contexts, step)}


@dataclass(frozen=True)
class SagaToolDefinition:
    """What a ``SagaTool`` adds to the tool that it wraps.

    Attributes:
        tool: The tool as a saga knows it.
        code: The function that its author wrote.
        classifier: Judges what it returns or raises.
        declared: What its decorator was given.
        parameters: The parameters that its step fills.
        may_be_pending: Whether its return annotation includes ``Pending``.
        original: What its decorator was applied to.
    """

    tool: ToolSpec
    code: Function
    classifier: OutcomeClassifier
    declared: ToolDeclaration
    parameters: InjectedStepParameters
    may_be_pending: bool = False
    original: object = None

    @property
    def results(self) -> ResultSerializer:
        """How its results are recorded and restored."""
        return self.classifier.results

    @property
    def may_ask(self) -> bool:
        """Whether its code may call ``interrupt()``, and so run again from its start.

        An MCP server asks with a result that says, by the protocol, that it needs the answer to fulfil the request.
        """
        return self.tool.effect is EffectKind.READ or self.declared.options.get(
            "interrupts_first", self.classifier.is_mcp
        )

    def has_functions_of(self, other: SagaToolDefinition) -> bool:
        """Whether both were declared with the same options, and so with the very same undo and probe.

        A saga knows a tool only by its name. So it accepts two tools of one name only if they share these functions.
        """
        if runs_on_worker(self.tool) or runs_on_worker(other.tool):
            # A worker finds the call itself by name too.
            return False
        return self.declared.options == other.declared.options


@dataclass(frozen=True)
class ToolInvocation:
    """A call with valid arguments, which has not run yet. ``call_id`` is set if a model made it."""

    tool: SagaTool
    arguments: Mapping[str, object]
    call_id: str | None
    config: RunnableConfig
    run_manager: CallbackManagerForToolRun | AsyncCallbackManagerForToolRun | None

    @cached_property
    def chosen(self) -> dict[str, object]:
        """The arguments without the injected ones."""
        return without_injected(self.tool, self.arguments)

    @property
    def run_id(self) -> UUID | None:
        """The id of the tool's LangChain run."""
        return self.run_manager and self.run_manager.run_id

    @property
    def parent_run_id(self) -> UUID | None:
        """The id of the LangChain run within which the tool is called."""
        return self.run_manager and self.run_manager.parent_run_id

    def as_call(self, step: StepContext | None) -> Call:
        """The call as the functions of its tool's declaration see it."""
        return Call({**defaults_of(self.tool.declaration.args), **self.chosen}, step)

    def run(self, step: StepContext | None) -> object:
        """Run the tool's code in this thread. ``step`` is None for a call outside of a transaction."""
        manager = self.run_manager
        if isinstance(manager, AsyncCallbackManagerForToolRun):
            # An async graph has called a sync tool, whose code can't await the manager's methods.
            manager = manager.get_sync()
        return start(self.tool.wrapped, self._arguments(step), self.config, manager, asynchronous=False)

    async def arun(self, step: StepContext | None) -> object:
        """Run the tool's code on this event loop, or in a thread if it is synchronous."""
        if not is_async(self.tool.wrapped):
            return await in_thread(lambda: self.run(step))
        running = start(self.tool.wrapped, self._arguments(step), self.config, self.run_manager, asynchronous=True)
        return await cast("Awaitable[object]", running)

    def _arguments(self, step: StepContext | None) -> Mapping[str, object]:
        """The call's arguments, together with those that its step supplies, such as the idempotency key."""
        return self.tool.definition.parameters.added_to(self.arguments, step) if step else self.arguments


class TransactionScope(Protocol):
    """The block or graph run around a call."""

    @property
    def outer(self) -> Sequence[TransactionScope]:
        """The scopes that this scope is nested in."""
        ...

    def call(self, invocation: ToolInvocation) -> object:
        """Make the call as a step; returns or raises what the tool's code does."""
        ...

    async def acall(self, invocation: ToolInvocation) -> object:
        """Like ``call``, without blocking the event loop."""
        ...

    def record_unparsed(
        self, tool: ToolSpec, given: object, call_id: str | None, error: Exception | None = None
    ) -> None:
        """Record a call that did not run, because its arguments do not fit its tool's schema."""
        ...

    def record_invalid(self, name: str, call_id: str | None, why: str) -> None:
        """Record a call with an effect that did not run, because the model's tool call was malformed."""
        ...


block_scope: ContextVar[TransactionScope | None] = ContextVar("countermand_scope", default=None)
"""The scope of the ``with sagas.transaction()`` around the running code."""

TASK = "langgraph_checkpoint_ns"
"""The key of a config's metadata that identifies a task of a graph."""

_trusted_task: ContextVar[str | None] = ContextVar("countermand_trusted_task", default=None)


def reading_for_saga() -> AbstractContextManager[None]:
    """Surround code that a saga calls, such as a probe or a ``check``. No policy applies to that code's own reads.

    A graph that it runs is not exempt, since a model may choose the reads of that graph.
    """
    return bound(_trusted_task, _task_in(ensure_config()))


def _task_in(config: RunnableConfig) -> str:
    """The graph's task that a config belongs to. LangGraph names it twice, and a caller may have replaced one."""
    return config.get("metadata", {}).get(TASK) or config.get("configurable", {}).get("checkpoint_ns", "")


def current_scope(config: RunnableConfig | None = None) -> TransactionScope | None:
    """The innermost graph run or block that a config or the calling code belongs to."""
    run = _scope_in(config or {}) or _scope_in(ensure_config())
    block = block_scope.get()
    if not block:
        return run
    if run is None:
        return block
    # Both exist: either a node of the graph has opened the block, or the graph runs inside of the block.
    is_block_inside_run = run in block.outer
    return block if is_block_inside_run else run


def _attempt_around(config: RunnableConfig | None = None) -> OuterAttempt | None:
    """The running call or undo whose own code makes a call, with no block or wrapped graph in between."""
    outer = outer_attempt.get()
    if outer is None or outer.has_ended or outer.scope is not current_scope(config):
        return None
    return outer


def _scope_in(config: RunnableConfig) -> TransactionScope | None:
    """Find the scope of the graph run that a config belongs to."""
    if scope := config.get("configurable", {}).get(SCOPE):
        return scope

    # A graph that is invoked with a thread of its own does not inherit the ``configurable``, but only the callbacks.
    callbacks = config.get("callbacks")
    if not callbacks:
        return None
    handlers = callbacks if isinstance(callbacks, list) else callbacks.handlers
    # The handler of the innermost run was added last.
    for handler in reversed(handlers):
        if scope := getattr(handler, "countermand_scope", None):
            return scope
    return None


class SagaTool(WrappingTool):
    """A declared tool. Models, ``ToolNode`` and callbacks see the tool that it wraps; plain code calls it directly."""

    # The annotation keeps pydantic from validating the fields of ``SagaToolDefinition``.
    definition: Annotated[SagaToolDefinition, GetPydanticSchema(lambda _, schema_of: schema_of(Any))] = Field(
        exclude=True, repr=False
    )

    @property
    def declaration(self) -> ToolSpec:
        """The tool as a ``Toolset`` holds it."""
        return self.definition.tool

    @property
    def func(self) -> Function:
        """The undecorated function. Calling it is not a step, so nothing undoes it: use it in tests and in tools."""
        return self.definition.code

    @property
    def __name__(self) -> str:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The tool's name, so that the tool can stand in for the function that it decorates."""
        return self.name

    @override
    def __repr__(self) -> str:
        # If ``@tool`` is above Countermand's decorator, LangChain takes this for the description.
        return f"{self.name}: {self.description}"

    def __call__(self, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 - what the function returns
        """Call the tool like the function that it decorates; await the result if that function is async."""
        try:
            given, config = self._bind(args, kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None
        # A provider's tool is awaited on its worker, so sync code can call it too.
        if inspect.iscoroutinefunction(code_of(self.wrapped)) and not self.declaration.needs_worker:
            return self.ainvoke(given, config)
        return self.invoke(given, config)

    def _bind(self, args: Sequence[object], kwargs: dict[str, object]) -> tuple[dict[str, Any], RunnableConfig | None]:
        """Turn the arguments of a plain call into LangChain's input and config. Raises ``TypeError`` as Python does."""
        code = code_of(self.wrapped)
        parameters = signature_of(code).parameters
        accepted = {*self.args, *injected_names(self)}
        if not parameters.keys() >= self.args.keys():
            # Code that takes ``**kwargs`` has its parameters only in the tool's schema, where any text can be a name.
            by_position = dict(zip(self.args, args, strict=False))
            if len(args) > len(by_position) or not kwargs.keys() <= accepted - by_position.keys():
                raise TypeError(f"it takes the arguments ({', '.join(self.args)})")
            return by_position | kwargs, None

        hints = hints_of(code)
        configs = [name for name in parameters if is_config(self.wrapped, name, hints.get(name))]
        of_step = self.definition.parameters.keys | self.definition.parameters.contexts
        signature = inspect.Signature([each for name, each in parameters.items() if name not in of_step])
        # A config that is left out is the run's, as when a model calls the tool.
        given: dict[str, Any] = dict.fromkeys(configs) | signature.bind_partial(*args, **kwargs).arguments
        # An ``args_schema`` may have defaults that the function lacks.
        optional = [name for name, field in self.declaration.args.model_fields.items() if not field.is_required()]
        signature.bind(**dict.fromkeys(parameters.keys() & optional) | given)
        config = given.pop(configs[0]) if configs else None
        if dropped := (given.keys() | kwargs.keys()) - accepted - {*configs}:
            raise TypeError(f"{min(dropped)!r} is not in the tool's schema, and would not reach its code")
        return given, config

    @override
    def _parse_call(self, tool_input: str | dict[str, Any], call_id: str | None) -> dict[str, Any]:
        try:
            arguments = parse(self.wrapped, tool_input, call_id)
        except Exception as error:
            if _attempt_around():
                # ``handle_validation_error`` would turn this into a text, and the outer code would count as done.
                with recording_inner_error():
                    raise ToolRefused(f"{self.name}: invalid arguments: {as_one_line(error)}") from error
            # LangChain may turn this error into a message and continue. The saga must know that the call did not run.
            if scope := current_scope():
                scope.record_unparsed(self.declaration, chosen_input(self.wrapped, tool_input), call_id, error)
            raise
        # LangChain passes these to ``_run`` or ``_arun``, as keyword arguments.
        return {"arguments": arguments, "call_id": call_id}

    @override
    def _run(
        self,
        arguments: dict[str, object],
        call_id: str | None,
        config: RunnableConfig,
        run_manager: CallbackManagerForToolRun | None = None,
    ) -> object:
        invocation = ToolInvocation(self, arguments, call_id, config or {}, run_manager)
        outer = self._join_outer(invocation)
        scope = self._scope(invocation, outer)
        runs_here = scope is None or not runs_on_worker(self.declaration)
        if runs_here and inspect.iscoroutinefunction(code_of(self.wrapped)):
            raise NotImplementedError(f"tool {self.name!r} is async: use ainvoke or astream")
        with recording_inner_error():
            if scope:
                return scope.call(invocation)
            self._block_for_rate_slot()
            if outer:
                with self._inner_call(outer, invocation) as call:
                    return self._checked(outer, call.with_result(invocation.run(call.step)))
            return invocation.run(None)

    @override
    async def _arun(
        self,
        arguments: dict[str, object],
        call_id: str | None,
        config: RunnableConfig,
        run_manager: AsyncCallbackManagerForToolRun | None = None,
    ) -> object:
        invocation = ToolInvocation(self, arguments, call_id, config or {}, run_manager)
        outer = self._join_outer(invocation)
        with recording_inner_error():
            if scope := self._scope(invocation, outer):
                return await scope.acall(invocation)
            await self.wait_for_rate_slot()
            if outer:
                with self._inner_call(outer, invocation) as call:
                    return self._checked(outer, call.with_result(await invocation.arun(call.step)))
            return await invocation.arun(None)

    async def wait_for_rate_slot(self) -> None:
        """Keep to this tool's rate limit in a call that is part of another tool's undo or probe."""
        if pipeline := pipeline_limiting(self.declaration):
            await pipeline.wait_for_rate_slot(self.declaration)

    def _block_for_rate_slot(self) -> None:
        if pipeline_limiting(self.declaration) is None:
            return
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            asyncio.run(self.wait_for_rate_slot())
        else:
            raise ToolRefused(f"{self.name} has a rate limit, which must not block an event loop: call it with ainvoke")

    def _checked(self, outer: OuterAttempt, call: Call) -> object:
        """Return the result of an inner call. Raises ``ToolError`` if that is a failure."""
        check_result(call, self.definition.classifier)
        tool = self.declaration
        # No lookup follows a call within an undo.
        if tool.effect is not EffectKind.READ and tool.evidence in {Evidence.DECLARATION, Evidence.BOTH}:
            outer.judged_results.append(call.result)
        return call.result

    def _join_outer(self, invocation: ToolInvocation) -> OuterAttempt | None:
        """Return the undo that a call becomes part of, if any. Raises ``ToolDeclarationError``."""
        outer = _attempt_around(invocation.config)
        if not isinstance(outer, OuterCall):
            return outer
        args = cast("JsonObject", as_json(invocation.chosen))
        outer.admit(self.declaration, digest(args), is_sensitive=has_traced_values(self.declaration, args))
        # A read runs as anywhere else, so that its transaction learns what it has returned.
        return None

    @contextmanager
    def _inner_call(self, outer: OuterAttempt, invocation: ToolInvocation) -> Generator[Call]:
        """Yield a call that an undo makes, whose failure must not pass for a result."""
        identity = f"{self.name} {json.dumps(as_json(invocation.chosen), sort_keys=True)}"
        call = invocation.as_call(outer.context_for(identity))
        already_handled = sys.exception()
        try:
            yield call
        except ToolException as error:
            if not self.handle_tool_error:
                raise
            # LangChain would turn the failure into an ordinary result.
            raise self.definition.classifier.tool_error(error, call, already_handled) from error

    def _scope(self, invocation: ToolInvocation, outer: OuterAttempt | None) -> TransactionScope | None:
        """Return the call's scope, or None if it needs no transaction because it is a read or part of ``outer``.

        Raises:
            NoTransaction: The call needs a transaction, and there is none.
        """
        scope = current_scope(invocation.config)
        if scope is not None and outer is None:
            return scope
        if self.declaration.needs_worker:
            # Only an activity can run such a tool, so even a read has to be a step.
            raise NoTransaction(self.name)

        if self.declaration.effect is EffectKind.READ:
            # A thread of a pool has no scope either, and must not skip ``owns``. Nor may a model within a ``check``.
            is_trusted = _trusted_task.get() == _task_in(invocation.config) and invocation.call_id is None
            may_run = is_trusted or not self.declaration.needs_guard
        else:
            # An undo may call a declared tool, such as the agent's own ``cancel_booking``.
            may_run = outer is not None
        if may_run:
            return None
        raise NoTransaction(self.name)


async def run_detached(tool: BaseTool, arguments: Mapping[str, object]) -> object:
    """Run a tool's code outside of a graph. Unlike with ``ainvoke``, no error handler turns an error into a result."""
    if is_async(tool):
        running = start(tool, arguments, ensure_config(), asynchronous=True)
        return await cast("Awaitable[object]", running)
    return await call_function(start, tool, arguments, ensure_config(), asynchronous=False)


# A LangChain tool can return its result in many forms: a plain value, a ``ToolMessage``, a ``Command`` with such a
# message, a tuple of content and artifact, or a list of content blocks. The functions below look inside of them.


def check_result(call: Call, classifier: OutcomeClassifier) -> None:
    """Raise the ``ToolError`` that a result means, unless it is a success. An error message counts as if raised."""
    message = message_in(call.result)
    if message is not None and message.status == "error":
        if isinstance(message.content, list):
            # Blocks of content come from an MCP server, whose response the tool passed on.
            classifier = replace(classifier, forwards=True)
        raise classifier.tool_error(ToolException(message.text), call)
    classifier.check_result(call)


def message_in(result: object) -> ToolMessage | None:
    """Return the ``ToolMessage`` in a tool's result, or None if the tool did not build one itself."""
    match result:
        case (ToolMessage() as message) | Command(update={"messages": [*_, ToolMessage() as message]}):
            return message
        case tuple([ToolMessage() as message, None]):
            # From an interceptor of ``langchain-mcp-adapters``.
            return message
        case _:
            return None


def error_in(result: object) -> str | None:
    """The text of the error that a tool returned as a message, instead of raising it."""
    message = message_in(result)
    return message.text if message and message.status == "error" else None


def content_of(result: object) -> object:
    """The part of a result that a model reads: without its artifact, its message or its text blocks around it."""
    if message := message_in(result):
        return message.text

    content: Any = result
    if type(result) is tuple and result:
        # The tuple is the content and the artifact.
        content = cast("tuple[object, ...]", result)[0]

    if type(content) is list and (texts := [*_texts_in(cast("list[object]", content))]):
        return "\n".join(texts)
    return cast("object", content)


def _texts_in(blocks: Iterable[object]) -> Iterator[str]:
    """Yield the texts in a list of content blocks, as from an MCP server."""
    for block in blocks:
        match block:
            case {"type": "text", "text": str(text)}:
                yield text
            case _:
                pass


def text_of(result: object) -> str:
    """A result as a model reads it."""
    return as_text(content_of(result))
