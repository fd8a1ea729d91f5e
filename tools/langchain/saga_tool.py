"""``SagaTool``: a LangChain tool whose calls are steps of the transaction around them."""

import inspect
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, wraps
from typing import Annotated, Any, Generic, Protocol, cast

from langchain_core.callbacks import AsyncCallbackManagerForToolRun, CallbackManagerForToolRun
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool
from pydantic import Field, GetPydanticSchema, SkipValidation
from temporalio import activity
from typing_extensions import override

from countermand.saga.execution.late_attempts import in_thread
from countermand.saga.model.errors import NoTransaction
from countermand.saga.model.tool import AnyTool, ArgsT, ResultT, Tool
from countermand.saga.model.types import Effect, StepContext
from countermand.tools.callbacks import Declaration
from countermand.tools.functions import Function
from countermand.tools.langchain.invocation import code_of, is_async, parse, start
from countermand.tools.results import Results

SCOPE = "__countermand"
"""The entry of a run's ``configurable`` that holds its ``Scope``. LangGraph stores no entry with this prefix."""

DECLARED = "countermand_effect"
"""The entry of a declared tool's metadata, by which a callback handler tells it from other tools."""


@dataclass(frozen=True)
class StepParameters:
    """The parameters of a tool's function that its step fills, and that the model does not see."""

    keys: frozenset[str]
    contexts: frozenset[str]

    def values(self, step: StepContext) -> dict[str, object]:
        """Their values for a step."""
        return {**dict.fromkeys(self.keys, step.key), **dict.fromkeys(self.contexts, step)}


@dataclass(frozen=True)
class Definition:
    """What a ``SagaTool`` adds to the tool that it wraps.

    Attributes:
        needs_principal: Whether its undo or probe asks for one.
        on_worker: Whether it has no code of its own, so that the activity runs the declaration's.
        script_tools: If it runs plan scripts, the tools that these may call.
    """

    tool: AnyTool
    results: Results
    declared: Declaration
    parameters: StepParameters
    needs_principal: bool = False
    on_worker: bool = False
    script_tools: tuple["Definition", ...] = ()


@dataclass(frozen=True)
class Invocation:
    """A call with valid arguments, which has not run yet. ``call_id`` is set if a model made it."""

    tool: "SagaTool"
    arguments: Mapping[str, object]
    call_id: str | None
    config: RunnableConfig
    run_manager: CallbackManagerForToolRun | AsyncCallbackManagerForToolRun | None

    @cached_property
    def chosen(self) -> dict[str, object]:
        """The arguments without the injected ones."""
        return self.tool._filter_injected_args(dict(self.arguments))  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def run(self, step: StepContext | None) -> object:
        """Run the tool's code in this thread."""
        manager = self.run_manager
        manager = manager.get_sync() if isinstance(manager, AsyncCallbackManagerForToolRun) else manager
        return start(self.tool.wrapped, self._arguments(step), self.config, manager, asynchronous=False)

    async def arun(self, step: StepContext | None) -> object:
        """Run the tool's code on this event loop, or in a thread if it is synchronous."""
        if not is_async(self.tool.wrapped):
            return await in_thread(lambda: self.run(step))
        return await cast(
            "Any", start(self.tool.wrapped, self._arguments(step), self.config, self.run_manager, asynchronous=True)
        )

    def _arguments(self, step: StepContext | None) -> Mapping[str, object]:
        return {**self.arguments, **(self.tool.definition.parameters.values(step) if step else {})}


class Scope(Protocol):
    """The block or graph run around a call."""

    @property
    def outer(self) -> Sequence["Scope"]:
        """The scopes that it is nested in."""
        ...

    def call(self, invocation: Invocation) -> object:
        """Make the call as a step; returns or raises what the tool's code does."""
        ...

    async def acall(self, invocation: Invocation) -> object:
        """Like ``call``, without blocking the event loop."""
        ...

    def note_invalid(self, name: str, call_id: str | None) -> None:
        """Note a call with an effect that did not run, because its arguments are invalid."""
        ...


block_scope: ContextVar[Scope | None] = ContextVar("countermand_scope", default=None)
"""The scope of the ``with sagas.transaction()`` around the running code."""


def current_scope(config: RunnableConfig | None = None) -> Scope | None:
    """The innermost graph run or block that a config or the calling code belongs to."""
    run, block = _scope_in(config or {}) or _scope_in(ensure_config()), block_scope.get()
    return block if block and (run is None or run in block.outer) else run


def _scope_in(config: RunnableConfig) -> Scope | None:
    """A graph with a thread of its own inherits the run's callback handler, but not its ``configurable``."""
    callbacks = config.get("callbacks")
    handlers = callbacks if isinstance(callbacks, list) else callbacks.handlers if callbacks else []
    scopes = (getattr(handler, "countermand_scope", None) for handler in reversed(handlers))
    return config.get("configurable", {}).get(SCOPE) or next(filter(None, scopes), None)


class SagaTool(BaseTool, Generic[ArgsT, ResultT]):
    """A declared tool. Models, ``ToolNode`` and callbacks see the tool that it wraps; plain code calls it directly.

    Example::

        with sagas.transaction():
            booking = book_flight("Oslo")
    """

    wrapped: SkipValidation[BaseTool] = Field(exclude=True, repr=False)
    definition: Annotated[Definition, GetPydanticSchema(lambda _, schema_of: schema_of(Any))] = Field(
        exclude=True, repr=False
    )

    @property
    def declaration(self) -> Tool[ArgsT, ResultT]:
        """The tool as a ``Toolset`` holds it."""
        return self.definition.tool

    @property
    def func(self) -> Function:
        """The function, in whose annotations ``ToolNode`` looks for injected arguments. In a transaction, a step."""
        code = code_of(self.wrapped)

        @wraps(code)
        def call(*args: object, **kwargs: object) -> object:
            return (self if current_scope() else code)(*args, **kwargs)

        return call

    @cached_property
    @override
    def _injected_args_keys(self) -> frozenset[str]:
        return self.wrapped._injected_args_keys  # noqa: SLF001 - keeps them out of traces

    @property
    def __name__(self) -> str:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The name, as the function that it decorates has one."""
        return self.name

    @override
    def __repr__(self) -> str:
        # If ``@tool`` is above Countermand's decorator, LangChain takes this for the description.
        return f"{self.name}: {self.description}"

    def __call__(self, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 - what the function returns
        """Call it like the function that it decorates; await the result if that is async."""
        names = list(self.args)
        if len(args) > len(names) or kwargs.keys() - {*names[len(args) :], *self._injected_args_keys}:
            raise TypeError(f"{self.name}() takes the arguments ({', '.join(names)})")
        given = dict(zip(names, args, strict=False)) | kwargs
        return self.ainvoke(given) if inspect.iscoroutinefunction(code_of(self.wrapped)) else self.invoke(given)

    @override
    def _to_args_and_kwargs(
        self, tool_input: str | dict[str, Any], tool_call_id: str | None
    ) -> tuple[tuple[str, ...], dict[str, Any]]:
        try:
            return (), {"arguments": parse(self.wrapped, tool_input, tool_call_id), "call_id": tool_call_id}
        except Exception:
            if (scope := current_scope()) and self.declaration.effect is not Effect.READ:
                scope.note_invalid(self.name, tool_call_id)
            raise

    @override
    def _run(
        self,
        arguments: dict[str, object],
        call_id: str | None,
        config: RunnableConfig,
        run_manager: CallbackManagerForToolRun | None = None,
    ) -> object:
        if inspect.iscoroutinefunction(code_of(self.wrapped)):
            raise NotImplementedError(f"tool {self.name!r} is async: use ainvoke or astream")
        invocation, scope = Invocation(self, arguments, call_id, config or {}, run_manager), self._scope(config)
        return scope.call(invocation) if scope else invocation.run(None)

    @override
    async def _arun(
        self,
        arguments: dict[str, object],
        call_id: str | None,
        config: RunnableConfig,
        run_manager: AsyncCallbackManagerForToolRun | None = None,
    ) -> object:
        invocation, scope = Invocation(self, arguments, call_id, config or {}, run_manager), self._scope(config)
        return await (scope.acall(invocation) if scope else invocation.arun(None))

    def _scope(self, config: RunnableConfig) -> Scope | None:
        """None if the call needs no transaction: it is a read, or part of an undo."""
        scope = current_scope(config)
        undoing = activity.in_activity() and ":undo" in activity.info().activity_id
        if scope is None and (self.definition.on_worker or not (undoing or self.declaration.effect is Effect.READ)):
            raise NoTransaction(self.name)
        return scope
