"""Applies the options of a declaration to a tool: its cost, its guarantees, and ``ToolOptions``.

Many options name arguments of the tool, as in ``locks="seat:{seat}"`` or ``Trust(sensitive=("to",))``. A misspelled
name would silently switch a protection off. So every name is checked here, when the tool is declared.
"""

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, time
from decimal import Decimal
from typing import Any, Literal, get_args

from pydantic import AwareDatetime, FutureDatetime, PastDatetime

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import FIELD
from countermand.saga.model.tool_options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust
from countermand.saga.model.tool_spec import ArgsT, ResultT, ToolSpec
from countermand.saga.model.types import (
    EffectKind,
    JsonObject,
    Principal,
)
from countermand.saga.policy.ownership import field_names, fields_of, kinds_in
from countermand.tools.callbacks import (
    Function,
    ToolCallback,
)

_LINKS = frozenset({"url", "urls", "uri"})
"""The arguments of a read that are sensitive by default: fetching a URL sends its text to a third party."""


def with_options(
    tool: ToolSpec[ArgsT, ResultT], cost: Cost | Literal["free"] | None, guarantees: Guarantees, options: ToolOptions
) -> ToolSpec[ArgsT, ResultT]:
    """Return a copy of a tool with its cost, guarantees and options applied. Raises ``ToolDeclarationError``."""
    _check_fits_effect(tool, options)
    _check_execution(tool, options.get("execution", Execution()))
    _check_read(tool, options)
    _check_cost(tool, cost)

    if isinstance(cost, Cost):
        tool = replace(tool, price=cost.price, purchase=cost.purchase, paid_by=cost.paid_by)
    tool = replace(
        tool,
        free=cost == "free",
        approval=options.get("approval", "irreversible"),
        outbox=options.get("outbox", False),
        # ``complete`` clears this again if the undo's parameters show that it can't work by key.
        undoes_by_key=guarantees.idempotent,
        locks=_lock_templates(tool, options.get("locks", ())),
        once_per=_once_per(tool, options["once_per"]) if "once_per" in options else (),
        formerly=_former_names(tool, options.get("formerly", ())),
        guarantees=guarantees,
        execution=options.get("execution", Execution()),
        monitoring=options.get("monitoring", Monitoring()),
    )
    return with_trust(tool, options.get("trust", Trust()))


def _check_fits_effect(tool: ToolSpec, options: ToolOptions) -> None:
    """Reject an unknown option, a missing undo, and an outbox that does not fit the tool's kind of effect."""
    name = f"tool {tool.name!r}"
    if unknown := options.keys() - ToolOptions.__optional_keys__:
        raise ToolDeclarationError(f"{name}: unknown option {min(unknown)!r}: see ToolOptions and EffectOptions")
    if tool.effect is EffectKind.COMPENSABLE and tool.undo is None:
        raise ToolDeclarationError(
            f"{name} is compensable but has no compensation: pass undo=, or declare it as a read"
        )
    if options.get("outbox") and tool.effect is not EffectKind.IRREVERSIBLE:
        raise ToolDeclarationError(f"{name} is not irreversible, so it need not wait for the commit: remove outbox=")


def _check_execution(tool: ToolSpec, execution: Execution) -> None:
    """Reject the options of an undo for a tool that has none."""
    for option in ("undo_timeout", "undo_attempts", "independent_undo"):
        if tool.undo is None and getattr(execution, option):
            raise ToolDeclarationError(f"tool {tool.name!r} has no undo: remove {option}= from its Execution")


def _check_read(tool: ToolSpec, options: ToolOptions) -> None:
    """Reject the options of a read that only an effect can use."""
    if tool.effect is not EffectKind.READ:
        return
    name = f"tool {tool.name!r}"
    if options.get("monitoring", Monitoring()) != Monitoring():
        raise ToolDeclarationError(f"{name} only reads, and reports list only effects: remove monitoring=")
    if options.get("execution", Execution()).lock_timeout != Execution().lock_timeout:
        raise ToolDeclarationError(f"{name} only reads, and reads take no locks: remove lock_timeout=")


def _check_cost(tool: ToolSpec, cost: Cost | Literal["free"] | None) -> None:
    name = f"tool {tool.name!r}"
    if not isinstance(cost, Cost):
        if cost not in {None, "free"}:
            raise ToolDeclarationError(f'{name}: pass cost=Cost(<function that returns Money>), or cost="free"')
        return

    if cost.purchase is None or cost.purchase in tool.args.model_fields:
        return
    # A tool with a plain JSON schema has its arguments only there, and not as fields of its model.
    if cost.purchase not in _argument_schemas(tool):
        raise ToolDeclarationError(f"{name}: purchase={cost.purchase!r} is not one of its arguments")


def _argument_schemas(tool: ToolSpec) -> dict[str, Any]:
    """The JSON schema of each argument, by its name."""
    return tool.args.model_json_schema(by_alias=False).get("properties", {})


def _as_tuple(given: str | Sequence[str]) -> tuple[str, ...]:
    return (given,) if isinstance(given, str) else tuple(given)


def _former_names(tool: ToolSpec, given: str | Sequence[str]) -> tuple[str, ...]:
    """Check the option ``formerly``, and return its names."""
    names = _as_tuple(given)
    are_names = all(type(name) is str and name for name in names)
    if tool.name in names or not are_names:
        raise ToolDeclarationError(f"tool {tool.name!r}: formerly is {given!r}: pass the other names that it has had")
    return names


# The option ``locks``.


def _lock_templates(tool: ToolSpec, locks: str | Sequence[str]) -> tuple[str, ...]:
    """Check the option ``locks``, and return its templates, such as ``account:{source}``."""
    name = f"tool {tool.name!r}"
    if callable(locks):
        raise ToolDeclarationError(f'{name}: locks takes templates over its arguments, such as "account:{{source}}"')
    templates = _as_tuple(locks)
    if templates and tool.effect is EffectKind.READ:
        raise ToolDeclarationError(f"{name} only reads, and reads take no locks: remove locks=")

    for template in templates:
        schema = tool.args.model_json_schema(by_alias=False)
        if problem := _lock_problem(template, schema):
            raise ToolDeclarationError(f"{name}: {problem}")
    return templates


def _lock_problem(template: str, schema: JsonObject) -> str:
    """Say why the template of a lock does not fit the schema of the arguments; empty if it fits."""
    at_any_depth = set(field_names(schema))
    properties = schema.get("properties")
    # A schema that only combines others, as with ``anyOf``, has no properties at its top level.
    arguments = properties if isinstance(properties, dict) else at_any_depth

    for path in FIELD.findall(template):
        argument, *nested_fields = path.split(".")
        if argument not in arguments or not at_any_depth.issuperset(nested_fields):
            return f"the lock {template!r} names {path!r}, which is not one of its arguments"

    fixed_text = FIELD.sub("", template)
    if "{" in fixed_text or "}" in fixed_text:
        return f"the lock {template!r} has an unmatched brace"
    return ""


# The option ``once_per``.


def _once_per(tool: ToolSpec, given: str | Sequence[str]) -> tuple[str, ...]:
    """Check the option ``once_per``, and return the names of its arguments."""
    name = f"tool {tool.name!r}"
    if tool.effect is EffectKind.READ:
        raise ToolDeclarationError(f"{name} only reads, so it has no effect to repeat: remove once_per=")
    if callable(given) or not given:
        raise ToolDeclarationError(f'{name}: once_per takes the names of arguments, such as ["order_id"]')

    arguments = _as_tuple(given)
    for argument in arguments:
        _check_identifies_action(tool, argument)
    return arguments


def _check_identifies_action(tool: ToolSpec, argument: str) -> None:
    """Reject an argument of ``once_per`` if two calls could record the same value differently.

    Calls are compared by their recorded JSON. The second call would pass for another action, and take effect too.
    """
    subject = f"tool {tool.name!r}: once_per names {argument!r}"
    schemas = _argument_schemas(tool)
    if argument not in schemas:
        raise ToolDeclarationError(f"{subject}, which is not one of its arguments")

    # JSON Schema also allows ``true`` in place of an object.
    schema: JsonObject = schemas[argument] if isinstance(schemas[argument], dict) else {}
    if schema.get("type") in ("array", "object"):
        raise ToolDeclarationError(f"{subject}, which is not a single value")

    field = tool.args.model_fields.get(argument)
    if field is not None and _has_many_spellings(field.annotation):
        raise ToolDeclarationError(
            f"{subject}, whose equal values can be written differently, such as 10.5 and 10.50: use an id, a date, or "
            "an integer of minor units"
        )
    # Only a model's fields are recorded with their defaults. With a plain JSON schema, a call that omits the argument
    # would differ from a call that passes the default.
    if field is None and schema.get("default") is not None:
        raise ToolDeclarationError(f"{subject}: remove its default from the JSON schema")


def _has_many_spellings(hint: object) -> bool:
    """Whether equal values of a type can differ in JSON, by trailing zeros or by their time zones."""
    kinds = (Decimal, datetime, time, AwareDatetime, FutureDatetime, PastDatetime)
    return hint in kinds or any(map(_has_many_spellings, get_args(hint)))


# The option ``trust``.


def with_trust(tool: ToolSpec[ArgsT, ResultT], trust: Trust) -> ToolSpec[ArgsT, ResultT]:
    """Return a copy of a tool with its ``trust`` options checked and applied. Raises ``ToolDeclarationError``."""
    _check_trust(tool, trust)

    sensitive = _sensitive_arguments(tool, trust)
    # If no argument is sensitive, the declared None or ``()`` is kept, because the policy treats them differently. With
    # None, it does not trace where the call's values come from. With ``()``, it still traces the links and e-mail
    # addresses in all arguments (``saga/policy/taint.py``).
    tool = replace(tool, trust=replace(trust, sensitive=sensitive or trust.sensitive))
    if trust.owns:
        tool = _with_owner_checks(tool, trust.owns)
    return tool


def _check_trust(tool: ToolSpec, trust: Trust) -> None:
    name = f"tool {tool.name!r}"
    if isinstance(trust.sensitive, str) or isinstance(trust.trusted_fields, str):
        raise ToolDeclarationError(f"{name}: sensitive and trusted_fields take a tuple of names, such as ('to',)")

    arguments = {spelling for spellings in fields_of(tool.args) for spelling in spellings}
    for option, named in (("argument_ids", trust.argument_ids), ("sensitive", trust.sensitive or ())):
        if unknown := set(named) - arguments:
            raise ToolDeclarationError(f"{name}: {option} names {min(unknown)!r}, which is not one of its arguments")


def _sensitive_arguments(tool: ToolSpec, trust: Trust) -> tuple[str, ...]:
    """The sensitive arguments, each under its name and its aliases: a call may use any of these spellings."""
    if trust.sensitive is not None:
        chosen = frozenset(trust.sensitive)
    elif tool.effect is EffectKind.READ:
        chosen = _LINKS
    else:
        return ()

    sensitive: set[str] = set()
    for spellings in fields_of(tool.args):
        if chosen.intersection(spellings):
            sensitive.update(spellings)
    return tuple(sorted(sensitive))


def _with_owner_checks(tool: ToolSpec[ArgsT, ResultT], owns: Mapping[str, Function]) -> ToolSpec[ArgsT, ResultT]:
    """Attach the functions that say whether a principal owns an id. ``owns`` has one for each kind of id.

    For the kind ``order``, a function may take ``order_id`` and ``principal``. It may also take the ids of any kind
    that tools have returned in the session, such as ``customer_ids``.
    """
    name = f"tool {tool.name!r}"
    kind_by_argument = kinds_in(tool.args, tool.trust.argument_ids)
    if unknown := owns.keys() - kind_by_argument.values():
        raise ToolDeclarationError(f"{name}: owns names {min(unknown)!r}, but no argument is an id of that kind")

    callbacks = {kind: _owner_callback(kind, function, name) for kind, function in owns.items()}
    needed_kinds = {kind: _kinds_needed_by(callback) for kind, callback in callbacks.items()}

    async def is_owner(principal: Principal, claimed: str, returned: Sequence[str]) -> bool:
        # The claimed id and the returned ones have the form ``<kind>/<id>``.
        kind, _, claimed_id = claimed.partition("/")
        values: dict[str, object] = {f"{kind}_id": claimed_id, "principal": principal}
        for other in needed_kinds[kind]:
            values[f"{other}_ids"] = [entry.partition("/")[2] for entry in returned if entry.startswith(f"{other}/")]
        return await callbacks[kind](values) is True

    # Say the argument ``order`` is known as an id only by its alias ``orderId``. The saga's workflow may get the tool
    # without its schema, and so without that alias. So the kind of each checked argument is declared explicitly.
    checked = {argument: kind for argument, kind in kind_by_argument.items() if kind in owns}
    return replace(tool.with_argument_ids(checked), owns=is_owner, owner_kinds=needed_kinds)


def _owner_callback(kind: str, function: Function, tool_label: str) -> ToolCallback:
    """Match the parameters of a function in ``owns``. Any parameter that ends with ``_ids`` can be filled."""
    parameters = inspect.signature(function).parameters if callable(function) else ()
    lists_of_ids = [parameter for parameter in parameters if parameter.endswith("_ids")]
    offered = {f"{kind}_id", "principal", *lists_of_ids}
    # Such a function can't ask for the call's arguments, so ``Trust`` only fills the place of their model.
    return ToolCallback.of(function, offered, Trust, role=f"{tool_label}: owns[{kind!r}]")


def _kinds_needed_by(callback: ToolCallback) -> tuple[str, ...]:
    """The kinds of returned ids that a function in ``owns`` asks for: ``customer`` for ``customer_ids``."""
    return tuple(sorted(name.removesuffix("_ids") for name in callback.needs if name.endswith("_ids")))
