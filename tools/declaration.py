"""Applies a declaration to a tool: its options, and its undo, probe and price, with the checks that they need."""

import inspect
from collections.abc import Awaitable, Callable, Collection, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, time
from decimal import Decimal
from types import NoneType
from typing import Any, Literal, cast, get_args

from pydantic import AwareDatetime, BaseModel, FutureDatetime, PastDatetime

from countermand.saga.model.errors import PartlyDone, ToolDeclarationError, ToolError, ToolRefused, ToolUnavailable
from countermand.saga.model.locks import FIELD
from countermand.saga.model.options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust
from countermand.saga.model.outlook import Outlook
from countermand.saga.model.pending import Failed, Pending, StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.tool import AnyTool, ArgsT, ResultT, Tool
from countermand.saga.model.types import (
    HEAL_FOR,
    Effect,
    JsonObject,
    Principal,
    ProbeAnswer,
    Probed,
    StepContext,
    Undone,
)
from countermand.saga.policy.ownership import field_names, fields_of, kinds_in
from countermand.tools.errors import ErrorRules
from countermand.tools.functions import (
    CALL_KEY,
    UNDO_KEY,
    Callback,
    Function,
    arguments_of,
    check_names_of_keys,
    defaults_of,
    field_of,
    values_for,
)
from countermand.tools.refusals import Refusals
from countermand.tools.restoring import Access, lock_of, with_guarded_undo, with_restore
from countermand.tools.results import Results, failure_in, finished, held_result

_LINKS = frozenset({"url", "urls", "uri"})

_STEP_KEYS = {"call", CALL_KEY}
_CONTEXT = {*_STEP_KEYS, "principal", "reference", "undo_reference"}


# Applies the options of a declaration to a tool, with the checks that hold for every kind of tool.


def with_options(
    tool: Tool[ArgsT, ResultT], cost: Cost | Literal["free"] | None, guarantees: Guarantees, options: ToolOptions
) -> Tool[ArgsT, ResultT]:
    """Return a copy of a tool with its cost, guarantees and options applied. Raises ``ToolDeclarationError``."""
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
        formerly=_former_names(tool, options.get("formerly", ())),
        guarantees=guarantees,
        execution=options.get("execution", Execution()),
        monitoring=options.get("monitoring", Monitoring()),
    )
    return with_trust(tool, options.get("trust", Trust()))


def _check(tool: Tool[ArgsT, ResultT], cost: Cost | Literal["free"] | None, options: ToolOptions) -> None:
    name = f"tool {tool.name!r}"
    if unknown := options.keys() - ToolOptions.__optional_keys__:
        raise ToolDeclarationError(f"{name}: unknown option {min(unknown)!r}: see ToolOptions and EffectOptions")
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


def _former_names(tool: AnyTool, given: str | Sequence[str]) -> tuple[str, ...]:
    names = (given,) if isinstance(given, str) else tuple(given)
    if tool.name in names or not all(type(name) is str and name for name in names):
        raise ToolDeclarationError(f"tool {tool.name!r}: formerly is {given!r}: pass the other names that it has had")
    return names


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
        if argument in tool.args.model_fields and _has_many_spellings(tool.args.model_fields[argument].annotation):
            raise ToolDeclarationError(
                f"{name}: once_per names {argument!r}, whose equal values can be written differently, such as 10.5 and "
                "10.50: use an id, a date, or an integer of minor units"
            )
        # Only a model's fields are recorded with their defaults.
        if argument not in tool.args.model_fields and schema.get("default") is not None:
            raise ToolDeclarationError(f"{name}: once_per names {argument!r}: remove its default from the JSON schema")
    return names


def _has_many_spellings(hint: object) -> bool:
    """Whether equal values of a type can differ in JSON, by trailing zeros or by their time zones."""
    kinds = (Decimal, datetime, time, AwareDatetime, FutureDatetime, PastDatetime)
    return hint in kinds or any(map(_has_many_spellings, get_args(hint)))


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
    """Return a copy of a tool with its ``trust`` options checked and applied. Raises ``ToolDeclarationError``."""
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


# Attaches undo, probe and price to a tool. Each asks for what it needs by the names of its parameters.


@dataclass(frozen=True)
class Declaration:
    """The arguments of a decorator; see ``compensable``.

    ``access``: how it reads and writes its object. ``preview``: how a kit's tool looks at a committed call.
    ``forwards``: the tool only passes its calls on to a server, as an MCP tool does.
    """

    effect: Effect
    options: ToolOptions
    undo: Function | None = None
    probe: Function | None = None
    guarantees: Guarantees | None = None
    cost: Cost | Literal["free"] | None = None
    refusals: Refusals = field(default_factory=Refusals)
    interrupts_first: bool = False
    alternatives: Collection[str] = ()
    record: Callable[[Any], object] | None = None
    forwards: bool = False
    access: Access | None = None
    preview: Callable[[StepContext], Awaitable[Outlook]] | None = None

    @property
    def can_look_up(self) -> bool:
        """Whether a call without an answer can be looked up, by a probe or by its object's value."""
        return self.probe is not None or (self.access is not None and self.access.write is not None)

    def error_rules(self, already_handled: BaseException | None = None) -> ErrorRules:
        """The rules for the error of an attempt. Pass ``sys.exception()`` from before the attempt."""
        return ErrorRules(
            refusals=self.refusals.errors,
            guarantees=self.guarantees or Guarantees(),
            is_read=self.effect is Effect.READ,
            has_probe=self.can_look_up,
            forwards=self.forwards,
            already_handled=already_handled,
        )

    def tool_error(
        self, error: BaseException, results: Results, already_handled: BaseException | None = None
    ) -> ToolError:
        """Convert an exception of the tool's code to the ``ToolError`` that its step records."""
        meaning = self.error_rules(already_handled).judge(error)
        if isinstance(meaning, PartlyDone) and meaning.result is not None:
            meaning.result = results.record(meaning.result)
        return meaning


def complete(bare: AnyTool, declared: Declaration, results: Results) -> AnyTool:
    """Apply a declaration to a tool that has only its forward call. Raises ``ToolDeclarationError``."""
    tool, cost, by_key = replace(bare, restore=results.restore), declared.cost, True
    arguments = defaults_of(bare.args).keys() - {"args", "call", "result"}
    offered = {"args", *arguments, *_CONTEXT}
    if not set(declared.alternatives) <= arguments:
        names = ", ".join(sorted(arguments))
        raise ToolDeclarationError(
            f"tool {bare.name!r}: alternatives is {declared.alternatives!r}: list some of {names}"
        )
    if inspect.iscoroutinefunction(declared.record):
        raise ToolDeclarationError(f"tool {bare.name!r}: record is async: pass a plain function of the result")
    if declared.undo is not None:
        offered_to_undo = {*offered, UNDO_KEY, "result", *results.fields}
        check_names_of_keys(declared.undo, offered_to_undo, role=f"tool {bare.name!r}: its undo")
        undo = Callback.of(declared.undo, offered_to_undo, bare.args, role=f"tool {bare.name!r}: its undo")
        # A field of the result that is named ``reference`` hides the step's, as an argument does.
        from_result = undo.needs - (offered - ({"reference"} & results.fields - arguments)) - {UNDO_KEY}
        by_reference = "reference" in undo.needs - from_result - arguments
        names_step = bool(undo.needs & _STEP_KEYS - arguments)
        _check_undo(bare, undo, identifies_effect=names_step or by_reference or bool(from_result))
        needs_result = bool(from_result - {"result"} if _takes_none(undo) else from_result)
        by_key = names_step and not needs_result
        keyed = bool(declared.guarantees and declared.guarantees.idempotent) and (
            names_step or UNDO_KEY in undo.needs - arguments
        )
        name = getattr(declared.undo, "__name__", "")
        # Without another way to find the effect, an undo could only take None to mean that there is none.
        needs_result |= bool(from_result) and not (keyed or by_reference or declared.probe)
        tool = replace(
            tool,
            undo=_undo(
                undo, results, from_result, needs_result=needs_result, polled=keyed or "undo_reference" in undo.needs
            ),
            undoes_by_reference=by_reference and not needs_result,
            undo_name=name if name.isidentifier() else f"{bare.name}.undo",
        )
    if declared.probe is not None:
        check_names_of_keys(declared.probe, offered, role=f"tool {bare.name!r}: its probe")
        probe = Callback.of(declared.probe, offered, bare.args, role=f"tool {bare.name!r}: its probe")
        tool = replace(tool, probe=_probe(probe, results))
    if isinstance(cost, Cost):
        price = Callback.of(cost.price, {"args", *arguments}, bare.args, role=f"tool {bare.name!r}: its price")
        cost = replace(cost, price=_price(price))
    if (look := declared.preview) is not None:
        tool = replace(tool, preview=_preview(look))
    options = declared.options
    if declared.access is not None and declared.undo is None:
        tool = with_restore(tool, declared.access)
        options = ToolOptions(locks=lock_of(bare, declared.access)) | options
        by_key = False
    tool = with_options(tool, cost, declared.guarantees or Guarantees(), options)
    if tool.guarantees.rejects_late_calls and not by_key:
        raise ToolDeclarationError(
            f"tool {bare.name!r}: rejects_late_calls=True needs an undo by key, as a call with an unknown outcome has "
            "no result: let the undo take 'call_key' or 'call', and annotate its 'result' with '| None'"
        )
    tool = replace(tool, undoes_by_key=tool.undoes_by_key and by_key)
    return with_guarded_undo(tool, declared.access, results) if declared.access and declared.undo else tool


def _preview(
    look: Callable[[StepContext], Awaitable[Outlook]],
) -> Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[Outlook]]:
    return lambda call, _args, _result: look(call)


def _takes_none(undo: Callback) -> bool:
    return NoneType in get_args(undo.hint("result")) or undo.hint("result") is object


def _check_undo(tool: AnyTool, undo: Callback, *, identifies_effect: bool) -> None:
    name, expected = f"tool {tool.name!r}: its undo", undo.hint("args")
    if isinstance(expected, type) and issubclass(expected, BaseModel) and not issubclass(tool.args, expected):
        raise ToolDeclarationError(
            f"{name} takes args: {expected.__name__}, but the tool's arguments are {tool.args.__name__}: change the "
            "annotation"
        )
    for parameter in () if undo.needs else inspect.signature(undo.function).parameters.values():
        if (parameter.default is None or parameter.kind is parameter.VAR_KEYWORD) and parameter.name[0] != "_":
            raise ToolDeclarationError(
                f"{name} would get nothing in {parameter.name!r}: take 'result', or an argument of the call by name"
            )
    if UNDO_KEY in undo.needs - defaults_of(tool.args).keys() and not identifies_effect:
        raise ToolDeclarationError(
            f"{name} gets only its own key, which does not identify the call to undo: add the parameter {CALL_KEY!r} "
            "for that call's key"
        )


def _undo(
    callback: Callback, results: Results, from_result: set[str], *, needs_result: bool, polled: bool
) -> Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[Undone]]:
    async def undo(call: StepContext, args: BaseModel, recorded: BaseModel | None) -> Undone:
        if call.undo_reference is not None and not polled:
            # Another call could be another refund, so only a completion ends this wait.
            raise StillPending(Pending(reference=call.undo_reference, deadline=HEAL_FOR))
        result = None
        if (held := held_result.get()) and (needs_result or (from_result and recorded is not None)):
            (result,) = held
        elif recorded is None and needs_result:
            raise ToolRefused("the undo needs the call's result, which is not known: undo the call at its provider")
        elif recorded is not None and from_result:
            # An undo that takes None as its result can do without it.
            with suppress(*() if needs_result else (ToolError,)):
                result = results.restore(recorded)
        fields = {name: field_of(result, name) for name in from_result - {"result"}}
        returned = await callback({**values_for(args, call), **fields, "result": result})
        return _as_undone(finished(returned), args, effect_is_known=recorded is not None)

    # Whoever approves a call reads what its undo does.
    undo.__doc__ = inspect.getdoc(callback.function)
    return undo


def _as_undone(returned: object, args: BaseModel, *, effect_is_known: bool) -> Undone:
    """Convert an undo's return value to ``Undone``. Raise if it reports a failure, as some clients' results do."""
    # An undo may return the removed record, so an error field that echoes the call's argument is not a failure.
    repeated = {name: value for name, value in arguments_of(args).items() if name in {"error", "errors"}}
    for answer in cast("list[object]", returned) if isinstance(returned, list | tuple) else [returned]:
        if failure := failure_in(answer, repeated):
            raise ToolUnavailable(f"the undo returned {failure}")
    if returned is False and effect_is_known:
        raise ToolRefused("the undo returned False: if there was nothing to undo, return Undone(effective=False)")
    return returned if isinstance(returned, Undone) else Undone(effective=returned is not False)


def _probe(callback: Callback, results: Results) -> Callable[[StepContext, BaseModel], Awaitable[Probed[BaseModel]]]:
    async def probe(call: StepContext, args: BaseModel) -> Probed[BaseModel]:
        values = values_for(args, call)
        if callback.needs == {"reference"} and values["reference"] is None:
            # The answer with the reference was lost, and finding nothing under None proves nothing.
            return Probed(ProbeAnswer.UNKNOWN)
        answer = await callback(values)
        if isinstance(answer, Failed):
            return Probed(ProbeAnswer.NOT_LANDED, failure=answer.reason)
        if isinstance(answer, Probed):
            probed = cast("Probed[Any]", answer)
            return probed if probed.result is None else Probed(probed.answer, results.record(probed.result))
        if not isinstance(answer, results.model) and (failure := failure_in(answer, arguments_of(args))):
            # An error is truthy, and would pass for the call's result.
            raise ToolUnavailable(f"the probe returned {failure}")
        # Use the length where there is one: a data frame has no truth value.
        if not (len(answer) if isinstance(answer, Sized) else finished(answer)):
            return Probed(ProbeAnswer.NOT_LANDED)
        return Probed(ProbeAnswer.LANDED, None if answer is True else results.record(answer))

    return probe


def _price(callback: Callback) -> Callable[[BaseModel], Awaitable[Money]]:
    async def price(args: BaseModel) -> Money:
        return Money.model_validate(await callback(values_for(args)))

    return price
