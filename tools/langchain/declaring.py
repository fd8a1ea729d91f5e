"""Makes a ``SagaTool`` of a LangChain tool, a plain function or a ``Tool``."""

import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Annotated, Any

from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool, InjectedToolArg, StructuredTool, ToolException
from langchain_core.tools import Tool as SimpleTool
from pydantic import BaseModel, create_model

from countermand.saga.model.errors import AtLeastPartlyDone, ToolDeclarationError, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import is_key
from countermand.saga.model.options import Cost, Execution, Guarantees, Trust
from countermand.saga.model.tool import ArgsT, ResultT, Tool
from countermand.saga.model.types import JSON_OBJECT, Effect, StepContext
from countermand.saga.model.values import EXACT_VALUE
from countermand.saga.model.wording import as_one_line
from countermand.tools.declaration import Declaration, complete
from countermand.tools.functions import Function, arguments_of, call_function, hints_of
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.call_context import on_application_loop, with_call_context
from countermand.tools.langchain.json_schema import args_model
from countermand.tools.langchain.results import results_for
from countermand.tools.langchain.saga_tool import (
    DECLARED,
    Definition,
    SagaTool,
    StepParameters,
    code_of,
    content_of,
    error_in,
    is_async,
    message_in,
    parse,
    run_detached,
    text_of,
)
from countermand.tools.results import Results, failure_in, finished, is_partial, result_type

_PATIENT = Execution(timeout=timedelta(minutes=5))
"""A long timeout for a tool without a key or a probe: timing out early would only leave its outcome unknown."""

_PATIENT_UNDO = Execution(undo_timeout=_PATIENT.timeout)
"""A long undo timeout: an undo that times out continues in its thread, and would overlap with the next attempt."""


def declare(target: BaseTool | Function, declared: Declaration) -> SagaTool:
    """Declare a tool. Raises ``ToolDeclarationError``."""
    tool = _as_tool(target)
    if next(iter(inspect.signature(code_of(tool)).parameters), None) == "self":
        raise ToolDeclarationError(
            f"tool {tool.name!r} is a method, and its object can't be recorded: declare it on an instance, as in "
            f"compensable(undo=client.cancel)(client.{tool.name})"
        )
    hints = hints_of(code_of(tool))
    schema = tool.args_schema
    names = schema.get("properties", {}) if isinstance(schema, dict) else tool.args
    if "config" in names and isinstance(tool, StructuredTool) and "RunnableConfig" not in str(hints.get("config")):
        raise ToolDeclarationError(f"tool {tool.name!r}: LangChain reserves the argument name 'config': rename it")
    # An ``args_schema`` of the tool's own may leave out what the model is not meant to pass.
    taken = {*names, *inspect.signature(code_of(tool)).parameters}
    parameters = StepParameters(
        frozenset(filter(is_key, taken)), frozenset(name for name in taken if hints.get(name) is StepContext)
    )
    tool = _without(tool, parameters.keys | parameters.contexts)
    guarantees = declared.guarantees or Guarantees(idempotent=bool(parameters.keys))
    # A plain JSON schema describes code that is elsewhere: a Python function has a pydantic model.
    declared = replace(declared, guarantees=guarantees, forwards=isinstance(schema, dict))
    if declared.effect is not Effect.READ:
        execution = _PATIENT_UNDO if guarantees.idempotent or declared.can_look_up else _PATIENT
        declared = replace(declared, options={"execution": execution, **declared.options})
    results = results_for(result_type(hints.get("return", Any)), declared.record)
    bare = Tool(
        name=tool.name,
        description=tool.description,
        effect=declared.effect,
        args=_args_model(tool),
        result=results.model,
        forward=_forward(tool, parameters, results, declared),
    )
    step = with_call_context(complete(bare, _with_application_loop(declared), results))
    if step.outbox and (names_from_graph := _filled_by_graph(tool)):
        raise ToolDeclarationError(
            f"tool {step.name!r} runs at the commit (outbox=True), when no graph can fill {names_from_graph[0]!r}: "
            "replace that parameter with a StepContext"
        )
    if step.undo_name and "." not in step.undo_name:
        # The function that undoes a call is often a tool of the same agent, too.
        step = replace(step, undo_name=f"{step.name}.{step.undo_name}")
    price = declared.cost.price if isinstance(declared.cost, Cost) else None
    owners = (declared.options.get("trust", Trust()).owns or {}).values()
    callbacks = [callback for callback in (declared.undo, declared.probe, price, *owners) if callback]
    callbacks += declared.access.functions if declared.access else []
    _check_asks_no_injected(tool, parameters, callbacks)
    namesakes.note(step)
    needs_principal = "principal" not in names and any(
        "principal" in inspect.signature(callback).parameters for callback in callbacks
    )
    return _wrap(tool, Definition(step, results, declared, parameters, needs_principal))


def declare_typed(tool: Tool[ArgsT, ResultT], declared: Declaration | None = None) -> "SagaTool[ArgsT, ResultT]":
    """Declare a tool over pydantic models. It runs on the worker, where the connections of its toolset are open."""
    schema = tool.args.model_json_schema() | {"title": tool.name}
    shown = StructuredTool(name=tool.name, description=tool.description, args_schema=schema)
    namesakes.note(tool)
    declared, parameters = declared or Declaration(tool.effect, {}), StepParameters(frozenset(), frozenset())
    return _wrap(shown, Definition(tool, Results(tool.result), declared, parameters, on_worker=True))


def _wrap(tool: BaseTool, definition: Definition) -> SagaTool:
    """A ``SagaTool`` that looks like ``tool``."""
    fields = {name: getattr(tool, name) for name in BaseTool.model_fields}
    fields["metadata"] = {**(tool.metadata or {}), DECLARED: definition.tool.effect.value}
    return SagaTool(**fields, wrapped=tool, definition=definition)


def _with_application_loop(declared: Declaration) -> Declaration:
    undo, probe = (function and on_application_loop(function) for function in (declared.undo, declared.probe))
    cost = declared.cost
    cost = replace(cost, price=on_application_loop(cost.price)) if isinstance(cost, Cost) else cost
    access = declared.access
    if access is not None:
        write, delete = (function and on_application_loop(function) for function in (access.write, access.delete))
        access = replace(access, read=on_application_loop(access.read), write=write, delete=delete)
    return replace(declared, undo=undo, probe=probe, cost=cost, access=access)


def _as_tool(target: BaseTool | Function) -> BaseTool:
    if isinstance(target, SagaTool):
        raise ToolDeclarationError(f"tool {target.name!r} is already declared: keep one decorator")
    if isinstance(target, BaseTool):
        if target.args_schema is not None:
            return target
        schema = (
            create_model(target.name, tool_input=str) if isinstance(target, SimpleTool) else target.get_input_schema()
        )
        return target.model_copy(update={"args_schema": schema})
    if inspect.isclass(target):
        raise ToolDeclarationError(f"{target.__name__} is a class: declare a function, or an instance of a tool")
    if not inspect.isroutine(target) or inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target):
        raise ToolDeclarationError(f"{target!r:.60} is neither a LangChain tool nor a function that returns its result")
    description = None if target.__doc__ else target.__name__
    if inspect.iscoroutinefunction(target):
        return StructuredTool.from_function(coroutine=target, description=description)
    return StructuredTool.from_function(target, description=description)


def _without(tool: BaseTool, hidden: frozenset[str]) -> BaseTool:
    """The tool with these arguments hidden from the model."""
    schema: Any = tool.args_schema
    if not hidden:
        return tool
    if isinstance(tool.args_schema, dict):
        properties = {name: field for name, field in schema["properties"].items() if name not in hidden}
        schema = schema | {
            "properties": properties,
            "required": [name for name in schema.get("required", ()) if name not in hidden],
        }
    else:
        injected: dict[str, Any] = dict.fromkeys(hidden, (Annotated[Any, InjectedToolArg], None))
        schema = create_model(schema.__name__, __base__=schema, __doc__=schema.__doc__, **injected)
    return tool.model_copy(update={"args_schema": schema})


def _args_model(tool: BaseTool) -> type[BaseModel]:
    """The arguments that a model chooses, and that the saga records."""
    schema = tool.tool_call_schema
    if isinstance(schema, type) and issubclass(schema, BaseModel):
        return schema
    described = JSON_OBJECT.validate_python(schema if isinstance(schema, dict) else schema.schema())
    return args_model(described, f"tool {tool.name!r}, arguments")


def _check_asks_no_injected(tool: BaseTool, parameters: StepParameters, callbacks: list[Function]) -> None:
    """Reject a callback's optional parameter that names an injected argument: it would silently get its default."""
    injected = tool._injected_args_keys - parameters.keys - parameters.contexts - {"principal"}  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    for callback in callbacks:
        for name, parameter in inspect.signature(callback).parameters.items():
            if name in injected and parameter.default is not parameter.empty:
                raise ToolDeclarationError(
                    f"tool {tool.name!r}: {name!r} is injected, so no undo or probe gets it: remove that parameter "
                    "from them; for the user, take 'principal'"
                )


def _filled_by_graph(tool: BaseTool) -> list[str]:
    code = code_of(tool)
    injected = tool._injected_args_keys  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - LangChain has no public list
    return [
        name
        for name, parameter in inspect.signature(code).parameters.items()
        if hints_of(code).get(name) is RunnableConfig
        or (name in injected and parameter.default is parameter.empty and not is_key(name))
    ]


def _forward(
    tool: BaseTool, parameters: StepParameters, results: Results, declared: Declaration
) -> Callable[[StepContext, BaseModel], Awaitable[BaseModel]]:
    """Build the function that runs the tool on a worker, without a graph: for plans, scripts and the outbox."""
    from_graph = _filled_by_graph(tool)
    run = on_application_loop(run_detached) if is_async(tool) else run_detached

    async def forward(call: StepContext, args: BaseModel) -> BaseModel:
        if from_graph:
            raise ToolRefused(f"only a graph can fill its parameter {from_graph[0]!r}: take a StepContext instead")
        given = {
            name: value
            for name, value in arguments_of(args).items()
            if value is not None or {name, "root"} & args.model_fields_set
        }
        try:
            arguments = parse(tool, given)
        except ValueError as error:
            raise ToolRefused(f"invalid arguments: {as_one_line(error)}") from error
        if changed := [name for name, value in given.items() if arguments.get(name, value) != value]:
            # The undo would get the recorded value, and not the one that had the effect.
            raise ToolRefused(
                f"the tool would convert its argument {changed[0]!r}, and its undo would get the original value: pass "
                f"{changed[0]} as {arguments[changed[0]]!r}"
            )
        already_handled = sys.exception()
        try:
            result = await call_function(run, tool=tool, arguments=arguments | parameters.values(call))
        except Exception as error:
            raise declared.tool_error(error, results, already_handled) from error
        return record_result(result, given, results, declared)

    return forward


def record_result(
    result: object, arguments: Mapping[str, object], results: Results, declared: Declaration
) -> BaseModel:
    """Convert a tool's return value to the result that its step records. Raises ``ToolError`` unless it succeeded."""
    if (error := error_in(result)) is not None:
        if isinstance(getattr(message_in(result), "content", None), list):
            # Blocks of content come from an MCP server, whose answer the tool has passed on.
            declared = replace(declared, forwards=True)
        raise declared.tool_error(ToolException(error), results)
    result = finished(result)
    if declared.refusals.result_checks:
        if declared.refusals.include_result(result):
            raise ToolRefused(text_of(result))
    elif declared.effect is not Effect.READ and (failure := failure_in(content_of(result), arguments)):
        if is_partial(result) and _takes_result(declared):
            raise AtLeastPartlyDone(f"it returned {failure}", result=results.record(result))
        # An error may as well hide a timeout.
        raise ToolUnavailable(
            f"it returned {failure}, which may hide an effect: if such a result means that there is certainly none, "
            "add a function that recognizes it to refusals"
        )
    recorded = results.record(result)
    if _takes_result(declared) and getattr(recorded, EXACT_VALUE, ()) is None:
        logging.getLogger("countermand").warning(
            "a result of type %s can't be recorded, so only this process can undo its call: declare record=",
            type(result).__name__,
        )
    return recorded


def _takes_result(declared: Declaration) -> bool:
    return declared.undo is not None and "result" in inspect.signature(declared.undo).parameters
