"""Runs external tools (those of an MCP server) as saga steps.

External tools must meet the same requirements as all others, checked at registration. The arguments of a compensation
are matched by name: from the forward call's arguments, the fields of its result, and the idempotency keys.

A call with an unknown outcome has no result. It is undone only if the compensation takes the call's key, or if a probe
finds its effect; otherwise it is in doubt, and a person decides. A call without an idempotency key is never retried.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Literal, TypeAlias, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, JsonValue, RootModel
from typing_extensions import Unpack, override

from countermand.saga.model.errors import ToolDeclarationError, ToolError, ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import KEY, ORIGINAL_KEY, is_key, is_original_key
from countermand.saga.model.money import Money
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import Effect, JsonObject, Probed, StepContext, Undone
from countermand.tools.adapters import json_schema as schemas
from countermand.tools.declaration import with_options
from countermand.tools.functions import Function, call_function
from countermand.tools.options import Cost, Guarantees, ToolOptions

if TYPE_CHECKING:
    from jsonschema_rs import Validator

Args: TypeAlias = RootModel[JsonObject]
ResultT = TypeVar("ResultT", bound=BaseModel)
EffectName = Literal["read", "compensable", "irreversible"]


class ExternalResult(BaseModel):
    """The result of a tool without a result model: the fields of an object, or any other value as ``result``.

    Example::

        booking_id = result.model_dump()["booking_id"]
    """

    model_config = ConfigDict(frozen=True, extra="allow")


class ExternalToolError(Exception):
    """An external tool returned an error, so the call has ended."""


@dataclass(frozen=True)
class ExternalTool:
    """A tool defined outside Countermand.

    Attributes:
        origin: Where it comes from, for errors.
        name: Its name.
        description: The description shown to the model.
        schema: JSON schema of its arguments.
        call: Calls it. Raises ``ExternalToolError`` for an error result, or any other exception if there is no result.
    """

    origin: str
    name: str
    description: str
    schema: JsonObject
    call: Callable[[JsonObject], Awaitable[JsonObject]]

    @cached_property
    def validator(self) -> "Validator":
        """Validates its arguments, idempotency keys included. Raises ``ToolDeclarationError``."""
        return schemas.compile_validator(self.schema, f"tool {self.name!r} of {self.origin}, arguments")

    @cached_property
    def fields(self) -> JsonObject:
        """The schemas of its arguments by name, from all alternatives."""
        return {
            name: field
            for part, _ in schemas.applicable(self.schema)
            for name, field in _as_object(part.get("properties")).items()
        }

    @cached_property
    def required(self) -> set[str]:
        """Names of the arguments that are always required."""
        return schemas.always_required(self.schema)

    @cached_property
    def defaults(self) -> JsonObject:
        """Default values of its arguments."""
        by_name = {name: _as_object(item) for name, item in self.fields.items()}
        return {name: item["default"] for name, item in by_name.items() if "default" in item}

    @cached_property
    def keys(self) -> set[str]:
        """Names of its arguments that take the idempotency key, in any naming style."""
        return {name for name in self.fields if is_key(name)}

    @cached_property
    def always_keyed(self) -> bool:
        """Whether every call carries an idempotency key."""
        certain = [_as_object(part.get("properties")) for part, certain in schemas.applicable(self.schema) if certain]
        return any(is_key(name) for fields in certain for name in fields)


def _as_object(value: JsonValue) -> JsonObject:
    """The value if it is an object; a JSON schema can also be ``true`` or ``false``."""
    return value if isinstance(value, dict) else {}


Probe = Callable[[StepContext, JsonObject], Awaitable[Probed[ResultT]]]


def adapt(
    forward: ExternalTool,
    compensation: ExternalTool | None,
    result: type[ResultT],
    *,
    result_fields: set[str],
    effect: EffectName,
    probe: Probe[ResultT] | None,
    errors: Literal["unknown", "refused"] = "unknown",
    guarantees: Guarantees | None = None,
    cost: Cost | Literal["free"] | None = None,
    **options: Unpack[ToolOptions],
) -> Tool[Args, ResultT]:
    """Declare an external tool, as ``from_mcp`` describes. Its result always has the ``result_fields``."""
    args = args_model(forward)
    guarantees = guarantees or Guarantees(idempotent=True)
    by_key = compensation is not None and _undoes_by_key(forward, compensation)
    bare = Tool(
        name=forward.name,
        description=forward.description,
        effect=Effect(effect),
        args=args,
        result=result,
        forward=_forward(forward, result, errors_refuse=effect == "read" or errors == "refused"),
        undo=_undo(forward, compensation) if compensation else None,
        # For another tool, the same compensation takes different arguments, so it is a separate activity.
        undo_name=f"{forward.name}.{compensation.name}" if compensation else None,
        probe=_probe(probe) if probe and effect != "read" else None,
    )
    of_model = (
        Cost(_price(cost.price), purchase=cost.purchase, paid_by=cost.paid_by) if isinstance(cost, Cost) else cost
    )
    declared = with_options(bare, of_model, guarantees, options)
    if compensation is not None:
        _check_undo(forward, compensation, result_fields)
    return replace(
        declared,
        idempotent=guarantees.idempotent and forward.always_keyed,
        undoes_by_key=guarantees.idempotent and by_key,
        # The result of an external read can contain text written by third parties.
        untrusted_output=declared.untrusted_output or effect == "read",
    )


def _check_undo(forward: ExternalTool, compensation: ExternalTool, result_fields: set[str]) -> None:
    name = f"tool {forward.name!r}"
    compensation.validator  # noqa: B018 - an invalid schema is rejected now, not when an undo runs
    undo = f"its compensation {compensation.name!r}"
    if missing := _needed_from_result(forward, compensation) - result_fields:
        raise ToolDeclarationError(
            f"{name}: {undo} needs {_quoted(missing)}, which is neither a required argument of the call nor a field "
            "that its result always has"
        )


def _needed_from_result(forward: ExternalTool, compensation: ExternalTool) -> set[str]:
    keys = {name for name in compensation.fields if is_key(name) or is_original_key(name)}
    return compensation.required - {*keys, *forward.required, *forward.defaults}


def _undoes_by_key(forward: ExternalTool, compensation: ExternalTool) -> bool:
    names_the_call = forward.always_keyed and any(map(is_original_key, compensation.fields))
    return names_the_call and not _needed_from_result(forward, compensation)


def _quoted(names: set[str]) -> str:
    return ", ".join(repr(name) for name in sorted(names))


def args_model(tool: ExternalTool) -> type[Args]:
    """The arguments a model may pass: the tool's schema without the idempotency keys."""
    hidden = {KEY, ORIGINAL_KEY, *tool.keys}
    tool.validator  # noqa: B018 - errors must name places in the schema as its author wrote it
    schema = schemas.model_schema(tool.schema, hidden)
    validator = schemas.compile_validator(schema, f"tool {tool.name!r} of {tool.origin}, arguments")

    def check(value: JsonObject) -> JsonObject:
        if given := value.keys() & hidden:
            raise ValueError(f"{_quoted(given)}: Countermand sets the idempotency keys: leave it out")
        return schemas.check_args(validator, value)

    class ModelArgs(RootModel[Annotated[JsonObject, AfterValidator(check)]]):
        @classmethod
        @override
        def model_json_schema(cls, *_args: object, **_options: object) -> JsonObject:
            """The schema unchanged: pydantic would resolve a ``$ref`` in it as one of its own."""
            return schema

    return ModelArgs


def _forward(
    tool: ExternalTool, result: type[ResultT], *, errors_refuse: bool
) -> Callable[[StepContext, Args], Awaitable[ResultT]]:
    async def forward(call: StepContext, args: Args) -> ResultT:
        given = args.root | dict.fromkeys(tool.keys, call.key)
        if not (tool.always_keyed or tool.validator.is_valid(given)):
            # These arguments match an alternative that takes no key.
            given = args.root
        try:
            return result.model_validate(await _call_tool(tool, given))
        except ExternalToolError as error:
            if errors_refuse:
                raise ToolRefused(str(error)) from error
            # It may be the server's own timeout, whose request lands after any probe.
            raise ToolUnavailable(f"{error}; it is unknown whether the call had an effect") from error

    return forward


def _undo(
    tool: ExternalTool, compensation: ExternalTool
) -> Callable[[StepContext, Args, BaseModel | None], Awaitable[Undone]]:
    async def undo(call: StepContext, args: Args, result: BaseModel | None) -> Undone:
        known = {name: call.step_key for name in compensation.fields if is_original_key(name)}
        known |= tool.defaults | args.root | (result.model_dump(mode="json") if result else {})
        known |= dict.fromkeys(compensation.keys, call.key) | {ORIGINAL_KEY: call.step_key}
        if missing := compensation.required - known.keys():
            raise ToolUnavailable(f"{compensation.name} needs {_quoted(missing)}, which the probe can't provide now")
        given = {name: known[name] for name in compensation.fields if name in known}
        try:
            undone = await _call_tool(compensation, given)
        except ExternalToolError as error:
            raise ToolUnavailable(f"{compensation.name}: {error}") from error
        return Undone(effective=undone.get("effective") is not False)

    return undo


def _probe(probe: Probe[ResultT]) -> Callable[[StepContext, Args], Awaitable[Probed[ResultT]]]:
    async def ask(call: StepContext, args: Args) -> Probed[ResultT]:
        return await probe(call, args.root)

    return ask


def _price(price: Function) -> Callable[[Args], Awaitable[Money]]:
    async def ask(args: Args) -> Money:
        return Money.model_validate(await call_function(price, args.root))

    return ask


async def _call_tool(tool: ExternalTool, args: JsonObject) -> JsonObject:
    try:
        return await tool.call(args)
    except (ExternalToolError, ToolError):
        raise
    except Exception as error:
        # Third-party code can raise anything; in any case there is no result.
        raise ToolUnavailable(f"no result ({type(error).__name__}: {error})") from error
