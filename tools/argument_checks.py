"""Checks the options that name arguments of their tool, as in ``locks="seat:{args.seat}"`` or ``sensitive=["to"]``.

A misspelled name would silently switch a protection off. So every name is checked when the tool is declared.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, time
from decimal import Decimal
from typing import Any, get_args

from pydantic import AwareDatetime, FutureDatetime, PastDatetime

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import FIELD, arguments_in
from countermand.saga.model.tool_spec import ArgsT, ResultT, ToolSpec
from countermand.saga.model.types import (
    EffectKind,
    JsonObject,
    Principal,
)
from countermand.saga.policy.ownership import fields_of, kinds_in
from countermand.tools.call import Call, defaults_of
from countermand.tools.callbacks import (
    Function,
    call_function,
)

_ADVISE_TEMPLATE = 'name its values as in "order:{args.order_id}" or "cart:{principal.user}"'

_LINKS = frozenset({"url", "urls", "uri"})
"""The arguments of a read that are sensitive by default: fetching a URL sends its text to a third party."""


def check_named_arguments(tool: ToolSpec, alternatives: Sequence[str]) -> None:
    """Raise ``ToolDeclarationError`` if an option names an argument that the tool lacks, or that can't serve it."""
    arguments = defaults_of(tool.args).keys()
    for option, named in (("alternatives", alternatives), ("purchase", [tool.purchase] if tool.purchase else [])):
        if unknown := set(named) - arguments:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: {option} names {min(unknown)!r}, which is not one of its arguments"
            )

    for template in tool.locks:
        _check_template(tool, "locks", template)
    if tool.once_per:
        _check_template(tool, "once_per", tool.once_per)
        if not FIELD.search(tool.once_per):
            # All calls would be the same action.
            raise ToolDeclarationError(f"tool {tool.name!r}: once_per is {tool.once_per!r}: {_ADVISE_TEMPLATE}")
        for argument in arguments_in(tool.once_per):
            _check_identifies_action(tool, argument)


def _check_template(tool: ToolSpec, option: str, template: str) -> None:
    """Check the template that names the object of a call, such as ``cart:{principal.user}:{args.items.sku}``."""
    subject = f"tool {tool.name!r}: {option} has {template!r}"
    at_any_depth = {name for name, _alias in fields_of(tool.args)}
    # A schema that only combines others, as with ``anyOf``, has no properties at its top level.
    arguments = defaults_of(tool.args) or at_any_depth

    for path in FIELD.findall(template):
        match path.split("."):
            case ["principal", "user" | "tenant"]:
                pass
            case ["args", argument, *nested]:
                if argument not in arguments or not at_any_depth.issuperset(nested):
                    raise ToolDeclarationError(f"{subject}, but {path!r} is not one of its arguments")
            case _:
                raise ToolDeclarationError(f"{subject}: {_ADVISE_TEMPLATE}")

    fixed_text = FIELD.sub("", template)
    if "{" in fixed_text or "}" in fixed_text:
        raise ToolDeclarationError(f"{subject}, which has an unmatched brace")


def _check_identifies_action(tool: ToolSpec, argument: str) -> None:
    """Reject an argument of ``once_per`` if two calls could record the same value differently.

    Calls are compared by their recorded JSON. The second call would pass for another action, and take effect too.
    """
    subject = f"tool {tool.name!r}: once_per names {argument!r}"
    schemas: dict[str, Any] = tool.args.model_json_schema(by_alias=False).get("properties", {})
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


# Ids and untrusted text.


def with_trust(tool: ToolSpec[ArgsT, ResultT], owns: Mapping[str, Function]) -> ToolSpec[ArgsT, ResultT]:
    """Return a copy of a tool with its ``trust`` options checked and applied. Raises ``ToolDeclarationError``."""
    _check_trust(tool)

    sensitive = _sensitive_arguments(tool)
    # If no argument is sensitive, the declared None or ``()`` is kept, because the policy treats them differently. With
    # None, it does not trace where the call's values come from. With ``()``, it still traces the links and e-mail
    # addresses in all arguments (``saga/policy/taint.py``).
    tool = replace(tool, sensitive=sensitive or tool.sensitive)
    if owns:
        tool = _with_owner_checks(tool, owns)
    return tool


def _check_trust(tool: ToolSpec) -> None:
    name = f"tool {tool.name!r}"
    arguments = {spelling for spellings in fields_of(tool.args) for spelling in spellings}
    for option, named in (("argument_ids", tool.argument_ids), ("sensitive", tool.sensitive or ())):
        if unknown := set(named) - arguments:
            raise ToolDeclarationError(f"{name}: {option} names {min(unknown)!r}, which is not one of its arguments")


def _sensitive_arguments(tool: ToolSpec) -> tuple[str, ...]:
    """The sensitive arguments, each under its name and its aliases: a call may use any of these spellings."""
    if tool.sensitive is not None:
        chosen = frozenset(tool.sensitive)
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
    kind_by_argument = kinds_in(tool.args, tool.argument_ids)
    if unknown := owns.keys() - kind_by_argument.values():
        raise ToolDeclarationError(f"{name}: owns names {min(unknown)!r}, but no argument is an id of that kind")

    needed_kinds = dict.fromkeys(owns, ())

    async def is_owner(principal: Principal, claimed: str, returned: Sequence[str]) -> bool:
        # The claimed id and the returned ones have the form ``<kind>/<id>``.
        kind, _, claimed_id = claimed.partition("/")
        return await call_function(owns[kind], Call({f"{kind}_id": claimed_id}, principal=principal)) is True

    # Say the argument ``order`` is known as an id only by its alias ``orderId``. The saga's workflow may get the tool
    # without its schema, and so without that alias. So the kind of each checked argument is declared explicitly.
    checked = {argument: kind for argument, kind in kind_by_argument.items() if kind in owns}
    return replace(tool.with_argument_ids(checked), owns=is_owner, owner_kinds=needed_kinds)
