"""Applies the options of a declaration to a tool, with the checks that hold for every kind of tool."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import FIELD
from countermand.saga.model.retries import UNDO_ATTEMPTS, UNDO_POLICY, CallPolicy
from countermand.saga.model.tool import AnyTool, ArgsT, ResultT, Tool
from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.policy.ownership import field_names
from countermand.tools.options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust
from countermand.tools.trust import with_trust


def with_options(
    tool: Tool[ArgsT, ResultT], cost: Cost | Literal["free"] | None, guarantees: Guarantees, options: ToolOptions
) -> Tool[ArgsT, ResultT]:
    """Complete a tool that has only its name, models and functions. Raises ``ToolDeclarationError``."""
    _check(tool, cost, options)
    execution, trust = options.get("execution", Execution()), options.get("trust", Trust())
    monitoring = options.get("monitoring", Monitoring())
    if isinstance(cost, Cost):
        tool = replace(tool, price=cost.price, purchase=cost.purchase, paid_by=cost.paid_by)
    tool = replace(
        tool,
        free=cost == "free",
        approval=options.get("approval", "irreversible"),
        outbox=options.get("outbox", False),
        undoes_by_key=guarantees.idempotent,
        policy=CallPolicy(start_to_close=execution.timeout, max_attempts=execution.max_attempts),
        undo_policy=_undo_policy(execution),
        independent_undo=execution.independent_undo,
        on_failure=execution.on_failure or ("continue" if tool.effect is Effect.READ else "rollback"),
        parallel=execution.parallel,
        after=execution.after,
        locks=_lock_templates(tool, options.get("locks", ())),
        once_per=_once_per(tool, options["once_per"]) if "once_per" in options else (),
        lock_timeout=execution.lock_timeout,
        provider=execution.provider,
        max_bytes=execution.max_bytes,
        **vars(guarantees),
        **vars(monitoring),
    )
    return with_trust(tool, trust)


def _undo_policy(execution: Execution) -> CallPolicy:
    # What is slow to do is usually slow to undo.
    timeout = execution.undo_timeout or max(execution.timeout, UNDO_POLICY.start_to_close)
    attempts = execution.undo_attempts or max(execution.max_attempts or 1, UNDO_ATTEMPTS)
    return UNDO_POLICY.model_copy(update={"start_to_close": timeout, "max_attempts": attempts})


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
