"""Applies the options of a declaration to a tool, with the checks that hold for every kind of tool."""

import inspect
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.locks import FIELD
from countermand.saga.model.options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust
from countermand.saga.model.tool import AnyTool, ArgsT, ResultT, Tool
from countermand.saga.model.types import Effect, JsonObject, Principal
from countermand.saga.policy.ownership import field_names, fields_of, kinds_in
from countermand.tools.functions import Callback, Function

_LINKS = frozenset({"url", "urls", "uri"})


def with_options(
    tool: Tool[ArgsT, ResultT], cost: Cost | Literal["free"] | None, guarantees: Guarantees, options: ToolOptions
) -> Tool[ArgsT, ResultT]:
    """Complete a tool that has only its name, models and functions. Raises ``ToolDeclarationError``."""
    _check(tool, cost, options)
    if isinstance(cost, Cost):
        tool = replace(tool, price=cost.price, purchase=cost.purchase, paid_by=cost.paid_by)
    tool = replace(
        tool,
        free=cost == "free",
        approval=options.get("approval", "irreversible"),
        outbox=options.get("outbox", False),
        undoes_by_key=guarantees.idempotent,
        locks=_lock_templates(tool, options.get("locks", ())),
        once_per=_once_per(tool, options["once_per"]) if "once_per" in options else (),
        guarantees=guarantees,
        execution=options.get("execution", Execution()),
        monitoring=options.get("monitoring", Monitoring()),
    )
    return with_trust(tool, options.get("trust", Trust()))


def _check(tool: Tool[ArgsT, ResultT], cost: Cost | Literal["free"] | None, options: ToolOptions) -> None:
    name = f"tool {tool.name!r}"
    if unknown := options.keys() - ToolOptions.__optional_keys__:
        raise ToolDeclarationError(f"{name}: unknown option {min(unknown)!r}: see Cost, Guarantees and ToolOptions")
    if tool.effect is Effect.COMPENSABLE and tool.undo is None:
        raise ToolDeclarationError(
            f"{name} is compensable but has no compensation: pass undo=, or declare it as a read"
        )
    if tool.effect is not Effect.COMPENSABLE and tool.undo is not None:
        raise ToolDeclarationError(f"{name} has effect '{tool.effect}', which takes no compensation: remove undo=")
    if options.get("outbox") and tool.effect is not Effect.IRREVERSIBLE:
        raise ToolDeclarationError(f"{name} is not irreversible, so it need not wait for the commit: remove outbox=")
    if not isinstance(cost, Cost) and cost not in {None, "free"}:
        raise ToolDeclarationError(f'{name}: pass cost=Cost(<function that returns Money>), or cost="free"')
    if (
        isinstance(cost, Cost)
        and cost.purchase not in {None, *tool.args.model_fields}
        and (cost.purchase not in tool.args.model_json_schema(by_alias=False).get("properties", {}))
    ):
        raise ToolDeclarationError(f"{name}: purchase={cost.purchase!r} is not one of its arguments")


def _lock_templates(tool: AnyTool, locks: str | Sequence[str]) -> tuple[str, ...]:
    name = f"tool {tool.name!r}"
    if callable(locks):
        raise ToolDeclarationError(f'{name}: locks takes templates over its arguments, such as "account:{{source}}"')
    templates = (locks,) if isinstance(locks, str) else tuple(locks)
    if templates and tool.effect is Effect.READ:
        raise ToolDeclarationError(f"{name} only reads, and reads take no locks: remove locks=")
    for template in templates:
        schema = tool.args.model_json_schema(by_alias=False)
        if problem := _lock_problem(template, schema):
            raise ToolDeclarationError(f"{name}: {problem}")
    return templates


def _once_per(tool: AnyTool, given: str | Sequence[str]) -> tuple[str, ...]:
    name = f"tool {tool.name!r}"
    if tool.effect is Effect.READ:
        raise ToolDeclarationError(f"{name} only reads, so it has no effect to repeat: remove once_per=")
    if callable(given) or not given:
        raise ToolDeclarationError(f'{name}: once_per takes the names of arguments, such as ["order_id"]')
    names = (given,) if isinstance(given, str) else tuple(given)
    arguments = tool.args.model_json_schema(by_alias=False).get("properties", {})
    for argument in names:
        if argument not in arguments:
            raise ToolDeclarationError(f"{name}: once_per names {argument!r}, which is not one of its arguments")
        schema: JsonObject = arguments[argument] if isinstance(arguments[argument], dict) else {}
        if schema.get("type") in ("array", "object"):
            raise ToolDeclarationError(f"{name}: once_per names {argument!r}, which is not a single value")
        # Only a model's fields are recorded with their defaults.
        if argument not in tool.args.model_fields and schema.get("default") is not None:
            raise ToolDeclarationError(f"{name}: once_per names {argument!r}: remove its default from the JSON schema")
    return names


def _lock_problem(template: str, schema: JsonObject) -> str:
    """Why the template of a lock does not fit the schema of the arguments; empty if it does."""
    arguments, nested = schema.get("properties"), set(field_names(schema))
    for path in FIELD.findall(template):
        first, *below = path.split(".")
        if first not in (arguments if isinstance(arguments, dict) else nested) or not nested.issuperset(below):
            return f"the lock {template!r} names {path!r}, which is not one of its arguments"
    return f"the lock {template!r} has an unmatched brace" if {"{", "}"} & set(FIELD.sub("", template)) else ""


# Applies the option ``trust`` to a tool. A misspelled name would switch a protection off, so each one is checked.


def with_trust(tool: Tool[ArgsT, ResultT], trust: Trust) -> Tool[ArgsT, ResultT]:
    """The tool with these options. Raises ``ToolDeclarationError``."""
    name, arguments = f"tool {tool.name!r}", fields_of(tool.args)
    if isinstance(trust.sensitive, str) or isinstance(trust.trusted_fields, str):
        raise ToolDeclarationError(f"{name}: sensitive and trusted_fields take a tuple of names, such as ('to',)")
    for option, fields in (("argument_ids", trust.argument_ids), ("sensitive", trust.sensitive or ())):
        if unknown := set(fields).difference(*arguments):
            raise ToolDeclarationError(f"{name}: {option} names {min(unknown)!r}, which is not one of its arguments")
    chosen = (
        set(trust.sensitive) if trust.sensitive is not None else _LINKS if tool.effect is Effect.READ else set[str]()
    )
    sensitive = tuple(sorted({field for names in arguments if chosen.intersection(names) for field in names}))
    tool = replace(tool, trust=replace(trust, sensitive=sensitive or trust.sensitive))
    if not trust.owns:
        return tool
    kinds = kinds_in(tool.args, tool.trust.argument_ids)
    if unknown := trust.owns.keys() - kinds.values():
        raise ToolDeclarationError(f"{name}: owns names {min(unknown)!r}, but no argument is an id of that kind")
    # Declared, so that a workflow that is given the tool without its schema finds them under their aliases, too.
    checked = {field: kind for field, kind in kinds.items() if kind in trust.owns}
    callbacks = {kind: _callback(kind, function, name) for kind, function in trust.owns.items()}
    return _with_owns(tool.with_argument_ids(checked), callbacks)


def _callback(kind: str, function: Function, name: str) -> Callback:
    parameters = inspect.signature(function).parameters if callable(function) else ()
    offered = {f"{kind}_id", "principal", *(parameter for parameter in parameters if parameter.endswith("_ids"))}
    return Callback.of(function, offered, Trust, role=f"{name}: owns[{kind!r}]")


def _with_owns(tool: Tool[ArgsT, ResultT], callbacks: dict[str, Callback]) -> Tool[ArgsT, ResultT]:
    needs = {
        kind: tuple(sorted(name.removesuffix("_ids") for name in callback.needs if name.endswith("_ids")))
        for kind, callback in callbacks.items()
    }

    async def owns(principal: Principal, claimed: str, returned: Sequence[str]) -> bool:
        kind, _, id_ = claimed.partition("/")
        known = {
            f"{other}_ids": [entry.partition("/")[2] for entry in returned if entry.startswith(f"{other}/")]
            for other in needs[kind]
        }
        return await callbacks[kind]({**known, f"{kind}_id": id_, "principal": principal}) is True

    return replace(tool, owns=owns, owner_kinds=needs)
