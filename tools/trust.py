"""Applies the option ``trust`` to a tool. A misspelled name would switch a protection off, so each one is checked."""

import inspect
from collections.abc import Sequence
from dataclasses import replace

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool import ArgsT, ResultT, Tool
from countermand.saga.model.types import Effect, Principal
from countermand.saga.policy.ownership import fields_of, kinds_in
from countermand.tools.functions import Callback, Function
from countermand.tools.options import Trust

_LINKS = frozenset({"url", "urls", "uri"})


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
    tool = replace(
        tool,
        argument_ids=trust.argument_ids,
        result_ids=trust.result_ids,
        untrusted_output=trust.untrusted_output,
        trusted_fields=trust.trusted_fields,
        sensitive=sensitive or trust.sensitive,
    )
    if not trust.owns:
        return tool
    kinds = kinds_in(tool.args, tool.argument_ids)
    if unknown := trust.owns.keys() - kinds.values():
        raise ToolDeclarationError(f"{name}: owns names {min(unknown)!r}, but no argument is an id of that kind")
    # Declared, so that a workflow that is given the tool without its schema finds them under their aliases, too.
    checked = {field: kind for field, kind in kinds.items() if kind in trust.owns}
    callbacks = {kind: _callback(kind, function, name) for kind, function in trust.owns.items()}
    return _with_owns(replace(tool, argument_ids={**tool.argument_ids, **checked}), callbacks)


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
