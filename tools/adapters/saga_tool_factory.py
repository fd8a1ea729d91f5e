"""Builds a ``SagaTool`` from a LangChain tool, a plain function or a ``ToolSpec``.

This is what a decorator does with the function below it. A tool is needed in two forms. The model and the graph see a
LangChain tool. The saga needs a ``ToolSpec``: models of the arguments and of the result, and functions for the call,
its undo and its probe. ``declare`` derives the second form from the first, and joins both in a ``SagaTool``. For::

    @compensable(undo=cancel)
    def book(hotel: str, idempotency_key: str) -> Booking: ...

the model sees only ``hotel``, the step supplies ``idempotency_key``, and ``Booking`` is recorded for ``cancel``.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from types import NoneType
from typing import Annotated, Any, cast

from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool, InjectedToolArg, StructuredTool
from langchain_core.tools import Tool as SimpleTool
from pydantic import BaseModel, ConfigDict, ValidationError, create_model

from countermand.saga.model.declaration_site import DeclarationSite, module_being_imported
from countermand.saga.model.errors import DoubtfulAnswer, ToolDeclarationError, ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.ids import is_key
from countermand.saga.model.pending import Pending
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JSON_OBJECT, EffectKind, StepContext
from countermand.tools import name_index
from countermand.tools.adapters.call_context import on_application_loop, with_call_context
from countermand.tools.adapters.internals import check_supported, code_of, injected_names, is_async, parse
from countermand.tools.adapters.json_schema import args_model
from countermand.tools.adapters.key_place import KeyPlace
from countermand.tools.adapters.mcp_results import McpResultSerializer, is_mcp_tool
from countermand.tools.adapters.result_serialization import results_for
from countermand.tools.adapters.saga_tool import (
    DECLARED,
    InjectedStepParameters,
    SagaTool,
    SagaToolDefinition,
    check_result,
    content_of,
    run_detached,
)
from countermand.tools.call import Call, arguments_of, call_of
from countermand.tools.callbacks import Function, call_function
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.declaration import ToolDeclaration, complete
from countermand.tools.options import AllOptions, check_options
from countermand.tools.results import ResultSerializer, result_type, returns_only
from countermand.tools.type_hints import hints_in, hints_of, signature_of


def declare(target: BaseTool | Function, declared: ToolDeclaration) -> SagaTool:
    """Declare a function or a LangChain tool. Raises ``ToolDeclarationError``."""
    check_supported()
    tool = _as_tool(target)
    check_options(tool.name, declared.options, declared.allowed)
    tool, bare = _adapt_tool(tool, declared)

    spec = complete(bare.tool, _with_application_loop(bare.declared), bare.classifier)
    site = DeclarationSite((bare.code, *declared.callbacks.values()), spec.name, module_being_imported())
    spec = with_call_context(replace(spec, site=site))
    if spec.outbox:
        _check_needs_no_graph(tool)
    return _wrap(tool, replace(bare, tool=spec, original=target))


def declare_builtin(spec: ToolSpec) -> SagaTool:
    """Give a built-in tool the LangChain tool that shows it to a model. That tool has no code of its own."""
    check_supported()
    schema = spec.args.model_json_schema() | {"title": spec.name}
    tool = StructuredTool(name=spec.name, description=spec.description, args_schema=schema)
    parameters = InjectedStepParameters(keys=frozenset(), contexts=frozenset())
    declared = ToolDeclaration(spec.effect, {})
    classifier = OutcomeClassifier(spec.effect, {}, ResultSerializer(spec.result), content_of)
    return _wrap(tool, SagaToolDefinition(spec, spec.forward, classifier, declared, parameters))


def _adapt_tool(tool: BaseTool, declared: ToolDeclaration) -> tuple[BaseTool, SagaToolDefinition]:
    """Derive a specification with only the call from a LangChain tool, and hide the parameters that a step fills."""
    _check_is_not_method(tool)
    code = code_of(tool)
    is_generator = inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code)
    if is_generator and declared.effect is not EffectKind.READ:
        raise ToolDeclarationError(
            f"tool {tool.name!r} is a generator, whose effect would come after its step or never: return a list"
        )
    hints = hints_of(code)
    argument_names = _argument_names(tool)
    _check_config_argument(tool, argument_names, hints)

    parameters = _step_parameters(tool, argument_names, hints, declared.options.get("idempotent"))
    tool = _hide_arguments(tool, parameters.keys | parameters.contexts)
    if parameters.nested_key:
        tool = parameters.nested_key.hidden_in(tool)
    declared = _with_keys(declared, tool, parameters)
    returns = hints.get("return", Any)
    is_mcp = is_mcp_tool(tool)
    results = McpResultSerializer(Any) if is_mcp else results_for(result_type(returns))
    classifier = OutcomeClassifier(
        declared.effect,
        declared.options,
        results,
        content_of,
        # A Python function has a pydantic model. A plain JSON schema describes code that is elsewhere.
        forwards=isinstance(tool.args_schema, dict),
        is_mcp=is_mcp,
        returns_nothing=returns_only(returns, NoneType),
    )
    spec = ToolSpec(
        name=tool.name,
        description=tool.description,
        effect=declared.effect,
        args=_args_model(tool),
        result=results.model,
        forward=_forward(tool, parameters, classifier),
        needs_worker=declared.needs_worker,
    )
    may_be_pending = Pending in hints_in(returns)
    if may_be_pending and declared.options.get("probe") and declared.options.get("probe_by", "values") == "values":
        raise ToolDeclarationError(
            f"tool {tool.name!r} may return Pending, and a probe by values can't tell which of two equal calls has "
            "finished: let it look for call.key or call.reference, and declare probe_by='key' or 'reference'"
        )
    return tool, SagaToolDefinition(spec, code, classifier, declared, parameters, may_be_pending=may_be_pending)


def _check_is_not_method(tool: BaseTool) -> None:
    """Reject a decorator on a method in a class body, where ``self`` would be an argument of the tool."""
    first_parameter = next(iter(signature_of(code_of(tool)).parameters), None)
    if first_parameter == "self":
        raise ToolDeclarationError(
            f"tool {tool.name!r} is a method, and its object can't be recorded: declare it on an instance, as in "
            f"compensable(undo=...)(client.{tool.name})"
        )


def _argument_names(tool: BaseTool) -> Collection[str]:
    """The names of the arguments in a tool's schema."""
    if isinstance(tool.args_schema, dict):
        return tool.args_schema.get("properties", {})
    return tool.args


def _check_config_argument(tool: BaseTool, argument_names: Collection[str], hints: Mapping[str, object]) -> None:
    """Reject an ordinary argument named ``config``: ``StructuredTool`` uses that name for its ``RunnableConfig``."""
    if not isinstance(tool, StructuredTool) or "config" not in argument_names:
        return
    # The annotation is compared as text, so that ``RunnableConfig | None`` counts too.
    if "RunnableConfig" not in str(hints.get("config")):
        raise ToolDeclarationError(f"tool {tool.name!r}: LangChain reserves the argument name 'config': rename it")


def _step_parameters(
    tool: BaseTool, argument_names: Collection[str], hints: Mapping[str, object], idempotent: object
) -> InjectedStepParameters:
    """Find the parameters that the step fills: the key by its name or its place, a ``StepContext`` by its type."""
    # The code's parameters count too, because a custom ``args_schema`` may leave out what the model must not pass.
    names = {*argument_names, *signature_of(code_of(tool)).parameters}
    place = tuple(idempotent.split(".")) if isinstance(idempotent, str) else ()
    if place and place[0] not in argument_names:
        raise ToolDeclarationError(
            f"tool {tool.name!r}: idempotent is {idempotent!r}, and it has no argument {place[0]!r}: choose from "
            f"{', '.join(argument_names)}"
        )
    return InjectedStepParameters(
        keys=frozenset(name for name in names if is_key(name) or (name,) == place),
        contexts=frozenset(name for name in names if hints.get(name) is StepContext),
        nested_key=KeyPlace(place, tool.args_schema) if len(place) > 1 else None,
    )


def _with_keys(declared: ToolDeclaration, tool: BaseTool, parameters: InjectedStepParameters) -> ToolDeclaration:
    """Apply the reserved parameter ``idempotency_key``, by which a tool declares that its provider takes keys."""
    for option in ("undo_by", "probe_by"):
        if declared.options.get(option) in {"key", "fenced_key"} and not parameters.exist:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: {option}= names a key that the tool never gets: take a parameter "
                "idempotency_key and send it to the provider, or name its place in idempotent="
            )
    # A saga stores only whether the tool is idempotent. The place matters to the tool's code alone.
    is_idempotent = bool(declared.options.get("idempotent", parameters.keys))
    return replace(declared, options=declared.options | AllOptions(idempotent=is_idempotent))


def _check_needs_no_graph(tool: BaseTool) -> None:
    """Reject a tool with ``outbox=True`` that takes the graph's state or config: its call runs after the graph."""
    # Unlike a workflow, its caller can pass an injected argument, which a default must not silently replace.
    if from_graph := _filled_by_graph(tool, with_defaults=True):
        raise ToolDeclarationError(
            f"tool {tool.name!r} runs at the commit (outbox=True), when no graph can fill {from_graph[0]!r}: "
            "replace that parameter with a StepContext"
        )


def _wrap(tool: BaseTool, definition: SagaToolDefinition) -> SagaTool:
    """Create a ``SagaTool`` with the name, the schema and all other settings of ``tool``."""
    name_index.record(definition.tool)
    fields = {name: getattr(tool, name) for name in BaseTool.model_fields}
    fields["metadata"] = {**(tool.metadata or {}), DECLARED: definition.tool.effect.value}
    declared = SagaTool(**fields, wrapped=tool, definition=definition)
    # Code that takes a model's description from the function's docstring would otherwise get that of the class.
    vars(declared)["__doc__"] = tool.description
    return declared


def _with_application_loop(declared: ToolDeclaration) -> AllOptions:
    """Return a declaration's options, with functions that run on the application's event loop if they are async."""
    wrapped = {option: on_application_loop(function) for option, function in declared.callbacks.items()}
    return cast("AllOptions", {**declared.options, **wrapped})


def _as_tool(target: BaseTool | Function) -> BaseTool:
    """Convert what a decorator was applied to into a LangChain tool that has an ``args_schema``."""
    if isinstance(target, SagaTool):
        raise ToolDeclarationError(f"tool {target.name!r} is already declared: keep one decorator")
    if isinstance(target, BaseTool):
        return _with_args_schema(target)

    if inspect.isclass(target):
        raise ToolDeclarationError(f"{target.__name__} is a class: declare a function, or an instance of a tool")
    if not inspect.isroutine(target):
        raise ToolDeclarationError(f"{target!r:.60} is neither a LangChain tool nor a function")

    # LangChain takes the description from the docstring, and rejects a function that has neither.
    description = None if target.__doc__ else target.__name__
    if inspect.iscoroutinefunction(target):
        return StructuredTool.from_function(coroutine=target, description=description)
    return StructuredTool.from_function(target, description=description)


def _with_args_schema(tool: BaseTool) -> BaseTool:
    """Give a tool an explicit schema. Otherwise LangChain would infer one from the ``_run`` of our ``SagaTool``."""
    if tool.args_schema is not None:
        return tool
    # LangChain's plain ``Tool`` takes a single text, which it calls ``tool_input``.
    schema = create_model(tool.name, tool_input=str) if isinstance(tool, SimpleTool) else tool.get_input_schema()
    return tool.model_copy(update={"args_schema": schema})


def _hide_arguments(tool: BaseTool, hidden: frozenset[str]) -> BaseTool:
    """Return a tool whose schema does not show these arguments to the model."""
    if not hidden:
        return tool

    schema: Any = tool.args_schema
    if isinstance(tool.args_schema, dict):
        properties = {name: field for name, field in schema["properties"].items() if name not in hidden}
        required = [name for name in schema.get("required", ()) if name not in hidden]
        schema = schema | {"properties": properties, "required": required}
    else:
        # A subclass redeclares them as injected, which LangChain does not show. They get a default, because the
        # arguments are validated before the step exists.
        injected: dict[str, Any] = dict.fromkeys(hidden, (Annotated[Any, InjectedToolArg], None))
        schema = create_model(schema.__name__, __base__=schema, __doc__=schema.__doc__, **injected)
    return tool.model_copy(update={"args_schema": schema})


def _args_model(tool: BaseTool) -> type[BaseModel]:
    """The arguments that a model chooses, and that the saga records."""
    schema = tool.tool_call_schema
    if isinstance(schema, type) and issubclass(schema, BaseModel):
        # LangChain's model ignores unknown arguments, so a misspelled one would silently get its default.
        # A subclass would inherit the JSON schema that LangChain has cached.
        fields: dict[str, Any] = {name: (field.annotation, field) for name, field in schema.model_fields.items()}
        config = schema.model_config | ConfigDict(extra="forbid")
        return create_model(schema.__name__, __config__=config, __doc__=schema.__doc__, **fields)

    # What is left is a JSON schema, or a model of pydantic 1, which is converted to one.
    json_schema = schema if isinstance(schema, dict) else schema.schema()
    return args_model(JSON_OBJECT.validate_python(json_schema), f"tool {tool.name!r}, arguments")


def _filled_by_graph(tool: BaseTool, *, with_defaults: bool = False) -> list[str]:
    """The parameters of a tool's code that only a running graph can fill, such as its state or its config.

    An injected parameter that has a default is listed only ``with_defaults``.
    """
    code = code_of(tool)
    hints = hints_of(code)
    injected = injected_names(tool)

    names: list[str] = []
    for name, parameter in signature_of(code).parameters.items():
        is_config = hints.get(name) is RunnableConfig
        is_needed = with_defaults or parameter.default is parameter.empty
        # An injected idempotency key is filled by the step.
        if is_config or (name in injected and is_needed and not is_key(name)):
            names.append(name)
    return names


def _forward(
    tool: BaseTool, parameters: InjectedStepParameters, classifier: OutcomeClassifier
) -> Callable[[StepContext, BaseModel], Awaitable[BaseModel]]:
    """Build the function that runs the tool on a worker, without a graph: for workflows and the outbox."""
    from_graph = _filled_by_graph(tool)
    run = on_application_loop(run_detached) if is_async(tool) else run_detached

    async def forward(step: StepContext, args: BaseModel) -> BaseModel:
        if from_graph:
            raise ToolRefused(f"only a graph can fill its parameter {from_graph[0]!r}: take a StepContext instead")
        arguments = _parse_unchanged(tool, _given_arguments(args))

        call = call_of(args, step)
        with classifier.classifying_errors(call):
            result = await call_function(run, tool, parameters.added_to(arguments, step))
        return record_result(call.with_result(result), classifier)

    return forward


def _given_arguments(args: BaseModel) -> dict[str, object]:
    """A call's arguments, without those that are None only because the caller has left them out."""
    # The model of a JSON schema has the one field ``root``, and fills in no defaults.
    all_were_given = "root" in args.model_fields_set
    return {
        name: value
        for name, value in arguments_of(args).items()
        if value is not None or all_were_given or name in args.model_fields_set
    }


def _parse_unchanged(tool: BaseTool, given: Mapping[str, object]) -> dict[str, Any]:
    """Validate recorded arguments with the tool's own schema. Refuses the call if a validator changes one of them."""
    try:
        arguments = parse(tool, given)
    except ValueError as error:
        raise ToolRefused(f"invalid arguments: {as_one_line(error)}") from error

    for name, value in given.items():
        if arguments.get(name, value) != value:
            # The undo would get the recorded value, and not the one that had the effect.
            raise ToolRefused(
                f"the tool would convert its argument {name!r}, and its undo would get the original value: pass "
                f"{name} as {arguments[name]!r}"
            )
    return arguments


def record_result(call: Call, classifier: OutcomeClassifier) -> BaseModel:
    """Convert a tool's return value to the result that its step records. Raises ``ToolError`` unless it succeeded."""
    check_result(call, classifier)
    relies_on_annotation = classifier.returns_nothing and not (classifier.options.keys() & {"success", "refusals"})
    if relies_on_annotation and call.result is not None and classifier.effect is not EffectKind.READ:
        raise DoubtfulAnswer(classifier.answer_in(call.result), "despite its annotation: declare success= or refusals=")
    try:
        recorded = classifier.results.record(call.result)
    except ValidationError as error:
        misfit = f"which does not fit its annotation: {as_one_line(error)}"
        raise DoubtfulAnswer(classifier.answer_in(call.result), misfit) from error
    # ``AnyResultSerializer.record`` sets this field to None for a value that no other process could restore.
    is_unrecordable = getattr(recorded, EXACT_VALUE, ()) is None
    if "undo" in classifier.options and is_unrecordable:
        logging.getLogger("countermand").warning(
            "a result of type %s can't be recorded, so its undo may not get it: return JSON",
            type(call.result).__name__,
        )
    return recorded
