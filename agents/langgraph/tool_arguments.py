"""What a call is made with: the arguments that its saga records, and the state of the graph that its tool reads.

LangChain passes a tool both the arguments that were chosen, by a model or by code, and injected ones::

    def book(hotel: str, cart: Annotated[dict, InjectedState("cart")])

The saga records ``hotel``, for the undo, and the table of calls knows a repeat by it. Of ``cart`` the table keeps a
digest, so that a call with the same hotel and another cart does not silently get the earlier call's result. A plain
``InjectedToolArg``, such as the passenger for whom code calls the tool, tells two calls apart as ``hotel`` does.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from copy import copy
from dataclasses import fields, is_dataclass, replace
from functools import lru_cache
from typing import Any, cast, get_args

from langchain_core.tools import InjectedToolArg, InjectedToolCallId
from langgraph.prebuilt import InjectedState, InjectedStore, ToolRuntime
from pydantic import BaseModel, JsonValue, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from countermand.agents.langgraph.approvals import EditDecision
from countermand.agents.langgraph.internals import is_unset
from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.serialization import sort_sets
from countermand.saga.model.sizes import MAX_BYTES
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.calls import parse_arguments, stored_arguments
from countermand.tools import name_index
from countermand.tools.adapters.internals import code_of, parse
from countermand.tools.adapters.saga_tool import ToolInvocation
from countermand.tools.type_hints import signature_of

_CHANGES_IN_A_REPEAT = {"messages", "remaining_steps", "is_last_step"}
"""The fields of an agent's state that differ when LangGraph runs a task again."""


def recorded_arguments(invocation: ToolInvocation) -> JsonObject:
    """The arguments without the injected ones, as the undo will read them. Raises ``PolicyRefused``."""
    tool = invocation.tool.declaration
    given = invocation.chosen
    # LangChain validates arguments against a pydantic model, but not against a JSON schema, so there we have to.
    model: Any = tool.args
    has_json_schema = isinstance(invocation.tool.args_schema, dict) or issubclass(model, RootModel)
    if has_json_schema:
        args = parse_arguments(tool.args, to_jsonable_python(given))
    else:
        # LangChain has filled in the defaults. They are left out, so that they don't count as given.
        values = {
            name: given[name]
            for name, field in tool.args.model_fields.items()
            if name in given and given[name] is not field.default
        }
        args = tool.args.model_construct(**values)
    return stored_arguments(args, MAX_BYTES)


def comparable_json(value: object) -> JsonValue:
    """Arguments as the JSON by which the table of calls knows a repeat, also in another process."""
    dumped = to_jsonable_python(value, fallback=str, bytes_mode="base64")
    sort_sets(dumped, value)
    return dumped


def without_defaults(tool: ToolSpec, args: JsonObject) -> JsonObject:
    """The arguments that differ from their defaults: a call is the same whether it passes a default or omits it."""
    defaults: JsonObject = {}
    for name, field in tool.args.model_fields.items():
        has_fixed_default = not field.is_required() and not field.default_factory
        if has_fixed_default:
            defaults[name] = comparable_json(field.default)
    return {name: value for name, value in args.items() if name not in defaults or value != defaults[name]}


def parameters_of(tool: ToolSpec) -> dict[str, str]:
    """Return a digest of the JSON type and the default of each of a tool's parameters."""
    digests: dict[str, str] = {}
    for name, schema in _schema_of(tool.args).get("properties", {}).items():
        # A new description or another value of an enumeration does not change what a call means.
        digests[name] = digest([_types_in(schema), _default_in(schema)])[-8:]
    return digests


def changed_parameters(before: Mapping[str, str], tool: ToolSpec) -> list[str]:
    """Name the parameters that are gone or differ since ``parameters_of`` gave ``before``, or are new and required."""
    now = parameters_of(tool)
    changed = {name for name in before if now.get(name) != before[name]}
    newly_required = set(_schema_of(tool.args).get("required", ())) - before.keys()
    return sorted(changed | (newly_required & now.keys()))


@lru_cache(maxsize=256)
def _schema_of(args: type[BaseModel]) -> dict[str, Any]:
    """The JSON schema of a tool's arguments. Cached, because creating a schema takes a millisecond."""
    return args.model_json_schema(by_alias=False)


def _types_in(schema: JsonValue) -> JsonValue:
    """The JSON types that a parameter's schema allows. An MCP server's schema may also be just ``true``."""
    match schema:
        case {"anyOf": list(choices)}:
            return [_types_in(choice) for choice in choices]
        case {"type": kind}:
            return kind
        case _:
            return None


def _default_in(schema: JsonValue) -> JsonValue:
    """A parameter's default as text, or None if it has none."""
    if not isinstance(schema, dict) or "default" not in schema:
        return None
    default = schema["default"]
    # The order of a set differs between processes.
    if schema.get("uniqueItems") and isinstance(default, list):
        return json.dumps(sorted(map(str, default)))
    return json.dumps(default, sort_keys=True)


def state_read_by(invocation: ToolInvocation, initial: Mapping[str, object]) -> dict[str, str]:
    """A digest of each field of the graph's state that a tool gets, through ``ToolRuntime`` or ``InjectedState``.

    A default is left out, since one such as ``datetime.now`` differs in each execution. A field has its default if
    nothing has written it to the graph, and it still has the ``initial`` value with which the task began.
    """
    state = _injected_state(invocation)
    read = _digests({name: state[name] for name in state.keys() - _CHANGES_IN_A_REPEAT})
    defaults = _digests({name: initial[name] for name in filter(is_unset, read.keys() & initial.keys())})
    return dict(read.items() - defaults.items())


def initial_fields(state: object) -> dict[str, object]:
    """The fields of a state whose class may have defaults, copied because a node may change them in place."""
    values: dict[str, object] = getattr(state, "__dict__", {})
    return {name: copy(value) if _is_container(value) else value for name, value in values.items()}


def _is_container(value: object) -> bool:
    """Whether a value is plain data that can be changed. The copy of another object could close its connection."""
    return isinstance(value, dict | list | set | BaseModel) or is_dataclass(value)


def injected_by_caller(invocation: ToolInvocation) -> dict[str, str]:
    """A digest of each ``InjectedToolArg`` that the application has passed, and that LangGraph does not fill in."""
    values: dict[str, object] = {}
    for name, value, annotations in _annotated_arguments(invocation):
        for annotation in annotations:
            kind = annotation if isinstance(annotation, type) else type(annotation)
            is_automatic = issubclass(kind, InjectedState | InjectedStore | InjectedToolCallId)
            if issubclass(kind, InjectedToolArg) and not is_automatic and not isinstance(value, ToolRuntime):
                values[name] = value
    return _digests(values)


def _annotated_arguments(invocation: ToolInvocation) -> Iterator[tuple[str, object, tuple[object, ...]]]:
    """The name and value of each argument, with its annotations in the function's signature and the tool's schema."""
    parameters = signature_of(code_of(invocation.tool.wrapped)).parameters
    schema: Mapping[str, FieldInfo] = getattr(invocation.tool.args_schema, "model_fields", {})
    for name, value in invocation.arguments.items():
        in_signature = get_args(parameters[name].annotation) if name in parameters else ()
        in_schema = schema[name].metadata if name in schema else ()
        yield name, value, (*in_signature, *in_schema)


def _digests(values: Mapping[str, object]) -> dict[str, str]:
    digests: dict[str, str] = {}
    for name, value in values.items():
        with suppress(TypeError, ValueError, RuntimeError):  # The value is not data, but a connection or the like.
            digests[str(name)] = digest(json.dumps(_as_data(value), sort_keys=True))[-8:]
    return digests


def _injected_state(invocation: ToolInvocation) -> dict[str, object]:
    """The fields of the graph's state that are among a call's arguments, by their names in the state."""
    state: dict[str, object] = {}
    for _, value, annotations in _annotated_arguments(invocation):
        # A ``ToolRuntime`` has no annotation of its own.
        for annotation in (*annotations, value):
            if isinstance(annotation, ToolRuntime):
                state.update(_fields_of(cast("Any", annotation).state))
            # ``InjectedState("cart")`` passes one field. Without a name, or as a bare class, it passes all fields.
            elif isinstance(annotation, InjectedState) and annotation.field:
                state[annotation.field] = value
            elif annotation is InjectedState or isinstance(annotation, InjectedState):
                state.update(_fields_of(value))
    return state


def _fields_of(state: object) -> Mapping[str, object]:
    """The fields of a whole state, which is a dict, a dataclass or a pydantic model."""
    if isinstance(state, Mapping):
        return cast("Mapping[str, object]", state)
    return getattr(state, "__dict__", {})


def _as_data(value: Any) -> object:  # noqa: ANN401 - whatever a state holds
    """Convert a value to JSON that is the same in every process. So a set, whose order differs, is sorted."""
    if isinstance(value, Iterator):
        raise TypeError("reading it would use it up")
    if is_dataclass(value) and not isinstance(value, type):
        value = {each.name: getattr(value, each.name) for each in fields(value)}
    if isinstance(value, BaseModel | Mapping):
        return {str(key): _as_data(each) for key, each in dict(cast("Any", value)).items()}
    if isinstance(value, AbstractSet):
        return sorted(map(str, cast("AbstractSet[object]", value)))
    if isinstance(value, list | tuple):
        return [_as_data(each) for each in cast("Sequence[object]", value)]
    return to_jsonable_python(value, bytes_mode="base64")


def edited(invocation: ToolInvocation, edit: EditDecision) -> ToolInvocation:
    """The call with a reviewer's arguments in place of the model's. Raises ``PolicyRefused``."""
    tool = invocation.tool
    action = edit.edited_action
    if name_index.current_name(action.name) != tool.name:
        raise PolicyRefused("approval", f"the reviewer wants {action.name} to be called instead, with {action.args}")
    injected = {name: value for name, value in invocation.arguments.items() if name not in invocation.chosen}
    try:
        return replace(invocation, arguments=parse(tool.wrapped, {**action.args, **injected}, invocation.call_id))
    except ValueError as error:
        raise PolicyRefused("approval", f"the reviewer's arguments are invalid: {as_one_line(error)}") from error
