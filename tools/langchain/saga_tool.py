# ruff: noqa: SLF001 - ``_run``, ``_arun`` and ``_to_args_and_kwargs`` are the extension points of ``BaseTool``
# pyright: reportPrivateUsage=false
"""``SagaTool``: a LangChain tool whose calls are steps of the transaction around them."""

import inspect
import json
import keyword
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, wraps
from typing import Annotated, Any, Generic, Protocol, cast

from langchain_core.callbacks import AsyncCallbackManagerForToolRun, CallbackManagerForToolRun
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.tools import Tool as SimpleTool
from langgraph.types import Command
from pydantic import Field, GetPydanticSchema, JsonValue, SkipValidation
from pydantic_core import to_json
from temporalio import activity
from typing_extensions import override

from countermand.saga.execution.attempts import in_thread
from countermand.saga.model.errors import NoTransaction, ToolDeclarationError, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import KEY, ORIGINAL_KEY, is_key, is_original_key
from countermand.saga.model.tool import AnyTool, ArgsT, ResultT, Tool
from countermand.saga.model.types import Effect, StepContext, Undone
from countermand.tools.declaration import Declaration
from countermand.tools.functions import IS_TOOL, Function, call_function, hints_of
from countermand.tools.results import Results, failure_in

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
        """Return each parameter's value: the step's idempotency key, or its ``StepContext``."""
        return {**dict.fromkeys(self.keys, step.key), **dict.fromkeys(self.contexts, step)}


@dataclass(frozen=True)
class Definition:
    """What a ``SagaTool`` adds to the tool that it wraps.

    Attributes:
        needs_principal: Whether one of its callbacks, such as its undo or probe, takes a ``principal`` parameter.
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

    def has_functions_of(self, other: "Definition") -> bool:
        """Whether both were declared with the very same undo, probe, price and checks of ownership."""
        if self.on_worker or other.on_worker:
            # Such a tool may bring functions that its declaration does not list.
            return False
        own = self.declared
        theirs = other.declared
        has_same_trust = self.tool.trust == other.tool.trust
        return (
            has_same_trust
            and own.access == theirs.access
            and (own.undo, own.probe, own.cost) == (theirs.undo, theirs.probe, theirs.cost)
        )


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
        return self.tool._filter_injected_args(dict(self.arguments))  # pyright: ignore[reportPrivateUsage]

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

    def note_unparsed(self, tool: AnyTool, given: object, call_id: str | None) -> None:
        """Note a call that did not run, because its arguments do not fit its tool's schema."""
        ...

    def note_invalid(self, name: str, call_id: str | None, why: str) -> None:
        """Note a call with an effect that did not run, because its model did not write it properly."""
        ...


block_scope: ContextVar[Scope | None] = ContextVar("countermand_scope", default=None)
"""The scope of the ``with sagas.transaction()`` around the running code."""


def current_scope(config: RunnableConfig | None = None) -> Scope | None:
    """The innermost graph run or block that a config or the calling code belongs to."""
    run, block = _scope_in(config or {}) or _scope_in(ensure_config()), block_scope.get()
    return block if block and (run is None or run in block.outer) else run


def _scope_in(config: RunnableConfig) -> Scope | None:
    """Find the scope in a config's ``configurable``, or in its callbacks: a graph on its own thread has only those."""
    callbacks = config.get("callbacks")
    handlers = callbacks if isinstance(callbacks, list) else callbacks.handlers if callbacks else []
    scopes = (getattr(handler, "countermand_scope", None) for handler in reversed(handlers))
    return config.get("configurable", {}).get(SCOPE) or next(filter(None, scopes), None)


class SagaTool(BaseTool, Generic[ArgsT, ResultT]):
    """A declared tool. Models, ``ToolNode`` and callbacks see the tool that it wraps; plain code calls it directly."""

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
        """The tool's function, which ``ToolNode`` inspects for injected arguments. In a transaction, it runs a step."""
        code = code_of(self.wrapped)

        @wraps(code)
        def call(*args: object, **kwargs: object) -> object:
            return (self if current_scope() else code)(*args, **kwargs)

        return call

    @cached_property
    @override
    def _injected_args_keys(self) -> frozenset[str]:
        return self.wrapped._injected_args_keys

    @property
    def __name__(self) -> str:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The tool's name, so that the tool can stand in for the function that it decorates."""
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
            if scope := current_scope():
                scope.note_unparsed(self.declaration, tool_input, tool_call_id)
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
        """Return the call's scope, or None if it needs no transaction because it is a read or part of an undo."""
        scope = current_scope(config)
        undoing = activity.in_activity() and ":undo" in activity.info().activity_id
        if scope is None and (self.definition.on_worker or not (undoing or self.declaration.effect is Effect.READ)):
            raise NoTransaction(self.name)
        return scope


# Calls the code of a LangChain tool directly: LangChain's error handling would return an error like a result.


def is_async(tool: BaseTool) -> bool:
    """Whether a tool has an asynchronous implementation."""
    if isinstance(tool, StructuredTool | SimpleTool):
        return tool.coroutine is not None
    return type(tool)._arun is not BaseTool._arun


def code_of(tool: BaseTool) -> Function:
    """The function that the tool's author wrote."""
    return getattr(tool, "func", None) or getattr(tool, "coroutine", None) or tool._run


def parse(tool: BaseTool, given: str | Mapping[str, object], call_id: str | None = None) -> dict[str, Any]:
    """A call's validated arguments by name, with the injected ones. Raises ``pydantic.ValidationError``."""
    if isinstance(tool, SimpleTool) and not isinstance(given, str) and len(given) == 1:
        # It takes its single input under any name.
        given = dict(zip(tool.args, given.values(), strict=False))
    positional, named = tool._to_args_and_kwargs(given if isinstance(given, str) else dict(given), call_id)
    return {**dict(zip(tool.args if positional else (), positional, strict=False)), **named}


def start(
    tool: BaseTool,
    arguments: Mapping[str, object],
    config: RunnableConfig,
    run_manager: object = None,
    *,
    asynchronous: bool,
) -> object:
    """Run the tool's code with parsed arguments; returns its result, or a coroutine."""
    method = tool._arun if asynchronous else tool._run
    extras: dict[str, object] = {name: config for name, hint in hints_of(method).items() if hint is RunnableConfig}
    if "run_manager" in inspect.signature(method).parameters:
        extras["run_manager"] = run_manager
    return method(*arguments.values(), **extras) if isinstance(tool, SimpleTool) else method(**arguments, **extras)


async def run_detached(tool: BaseTool, arguments: Mapping[str, object]) -> object:
    """Run the tool's code outside of a graph."""
    if is_async(tool):
        return await cast("Any", start(tool, arguments, ensure_config(), asynchronous=True))
    return await call_function(start, tool, arguments, ensure_config(), asynchronous=False)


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
    """The part of a result that a model reads: without its artifact, its message or its text block around it."""
    if message := message_in(result):
        return message.text
    content: object = cast("Any", result)[0] if type(result) is tuple and result else cast("Any", result)
    match cast("Any", content)[:1] if type(content) is list else None:
        case [{"type": "text", "text": str(text)}]:
            return text
        case _:
            return cast("Any", content)


def text_of(result: object) -> str:
    """A result as a model reads it."""
    content = content_of(result)
    return content if isinstance(content, str) else to_json(content, fallback=str, bytes_mode="base64").decode()


def as_function(tool: BaseTool) -> Function:
    """Wrap a tool for use as an undo: a function with the tool's parameters, including those that a graph injects."""
    tool = getattr(tool, "wrapped", tool)
    if isinstance(tool, StructuredTool) and not (tool.func or tool.coroutine):
        raise ToolDeclarationError(f"tool {tool.name!r} runs only as a step, so it can't be an undo: pass a function")

    signature, names = inspect.signature(code_of(tool)), dict[str, str]()
    required: Collection[str] = ()
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values()):
        schema = tool.args_schema if isinstance(tool.args_schema, dict) else tool.get_input_jsonschema()
        names = {_parameter_for(tool, name): name for name in (tool.args if "properties" in schema else ())}
        required = schema.get("required", ())
        defaults = {parameter: signature.empty if name in required else None for parameter, name in names.items()}
        signature = inspect.Signature(
            [
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
                for name, default in defaults.items()
            ]
        )
    # None stands for an argument that the call has left out, unless the tool can take it.
    not_nullable = {name for name in names.values() if name not in required and not _is_nullable(tool.args[name])}

    async def call(**arguments: object) -> object:
        named = {names.get(parameter, parameter): value for parameter, value in arguments.items()}
        given = {name: value for name, value in named.items() if value is not None or name not in not_nullable}
        result = await run_detached(tool, parse(tool, given))
        if (error := error_in(result)) is not None:
            raise ToolUnavailable(error)
        return _answer_in(result) if tool.response_format == "content_and_artifact" else result

    call.__name__, call.__doc__ = tool.name, tool.description
    vars(call).update(__signature__=signature, __wrapped__=code_of(tool))
    setattr(call, IS_TOOL, True)
    return call


def as_reader(tool: BaseTool) -> Function:
    """Wrap a tool for use as ``read``. An MCP tool answers with JSON in a text, which becomes the object's fields."""
    call = as_function(tool)

    @wraps(call)
    async def read(**arguments: object) -> object:
        answer = await cast("Awaitable[object]", call(**arguments))
        if answer == []:
            # An MCP server has returned no content.
            return None
        if isinstance(answer, str):
            with suppress(ValueError):
                return json.loads(answer)
        return answer

    return read


def as_writer(tool: BaseTool, read: Function, version: str | None) -> Function:
    """Wrap a tool for use as ``write``. Its arguments are those that ``read`` takes, the fields, and the version."""
    call = as_function(tool)
    taken = inspect.signature(call).parameters
    identifying = [parameter for name, parameter in inspect.signature(read).parameters.items() if name in taken]
    added = ["value", *(["version"] if version else [])]

    async def write(value: Mapping[str, object], **arguments: object) -> object:
        fields = dict(value) if version is None else {**value, version: arguments.pop("version")}
        if unknown := fields.keys() - taken.keys():
            # The call has added a field, which nobody could know before it.
            raise ToolRefused(f"{tool.name} can't set {min(unknown)!r}: list only its arguments in fields=")
        return await cast("Awaitable[object]", call(**{**arguments, **fields}))

    parameters = [*identifying, *(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in added)]
    vars(write).update(__signature__=inspect.Signature(parameters))
    return write


def _parameter_for(tool: BaseTool, name: str) -> str:
    """Return the Python parameter name for an argument in an undo tool's schema."""
    if is_key(name) or is_original_key(name):
        return KEY if is_key(name) else ORIGINAL_KEY
    if not name.isidentifier():
        raise ToolDeclarationError(
            f"tool {tool.name!r} can't be an undo, as it takes {name!r}, which is not a Python identifier: pass a "
            "function that calls the tool"
        )
    return f"_{name}" if keyword.iskeyword(name) else name


def _is_nullable(field: JsonValue) -> bool:
    match field:
        case {"type": "null"}:
            return True
        case {"type": [*types]}:
            return "null" in types
        case {"anyOf": [*branches]} | {"oneOf": [*branches]}:
            return any(map(_is_nullable, branches))
        case _:
            return False


def _answer_in(result: object) -> object:
    """Extract an undo's outcome from its content and artifact, where MCP adapters put the structured result."""
    artifact = cast("tuple[object, JsonValue]", result)[-1] if type(result) is tuple else None
    structured = artifact.get("structured_content") if isinstance(artifact, dict) else None
    if failure_in(structured, {}):
        return structured
    match structured:
        case {"result": False}:
            return False
        case {"effective": False}:
            return Undone(effective=False)
        case _:
            return content_of(cast("object", result))
