"""Applies a declaration to a tool: its options, its undo, its probe and its price.

What a saga can do about a call that got no response depends on how these functions find the call's effect. The
declaration says so, and the default assumes the least::

    undo_by="values"        the undo runs only once a result or the probe shows that the call had its effect
    undo_by="id"            it also runs again if it may have missed an effect that its provider did not show yet
    undo_by="reference"     it also cancels a pending call
    undo_by="key"           it also runs for a call without a response, and again in case that call lands late
    undo_by="fenced_key"    likewise, but once: the provider rejects a call that arrives after its undo

    probe_by="values"       the probe finds equal calls too, so they take turns, and it is also asked before each
    probe_by="locks"        likewise, for all calls with the same ``locks``, and only for those
    probe_by="quantity"     likewise, and it shows only their sum
    probe_by="reference"    it finds the very call, if that has returned ``Pending``
    probe_by="key"          it finds the very call
"""

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, cast

from pydantic import BaseModel

from countermand.saga.execution.results import known_fields
from countermand.saga.model.errors import BrokenCallback, ToolDeclarationError, ToolError, ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.lock_names import ACTION, COMPUTED, MAX_LOCKS, declared_locks, shortened
from countermand.saga.model.lossy_results import load_result
from countermand.saga.model.pending import Pending, StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.tool_options import ProbeBy, UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    HEAL_FOR,
    EffectKind,
    JsonObject,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)
from countermand.tools.argument_checks import check_named_arguments, with_template_values, with_trust
from countermand.tools.call import Call, call_of
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.matches import Matches, Quantity
from countermand.tools.options import AllOptions, Callback
from countermand.tools.restorable.objects import ObjectReader
from countermand.tools.restorable.updates import with_restore
from countermand.tools.results import ResultSerializer, held_result
from countermand.tools.undo_answers import judge_undo

_CALLBACKS = ("undo", "undoable", "probe", "read", "write", "delete", "sets", "result", "price", "owns", "locks")

# The options that a ``ToolSpec`` keeps under their own names.
_VALUES = (
    "approval",
    "idempotent",
    "independent_undo",
    "lands_within",
    "list_effects",
    "max_attempts",
    "money",
    "optional",
    "once_per",
    "only_informs",
    "outbox",
    "paid_by",
    "provider",
    "purchase",
    "resumes",
    "summary",
    "visible_within",
)
_LISTS = ("after", "formerly", "locks")

_NOTHING = ProbeResult[BaseModel](ProbeAnswer.NOT_LANDED)

_MAY_BE_ANOTHER_CALL = (
    "its probe can't tell the call from an equal effect that may have existed before: check it at the provider"
)

_MAY_HAVE_OTHER_VALUES = "it has answered, and its probe can't find an effect with other values: check the provider"

_NEEDS = {"probe_by": "probe", "paid_by": "purchase", "purchase": "price"}
"""The options that would do nothing without another one."""


@dataclass(frozen=True)
class ToolDeclaration:
    """The arguments of a decorator.

    Attributes:
        effect: The decorator's kind of effect.
        options: What it was given.
        allowed: The names of the options that it has.
        needs_worker: As in ``ToolSpec``.
    """

    effect: EffectKind
    options: AllOptions
    allowed: frozenset[str] = frozenset()
    needs_worker: bool = False

    @property
    def callbacks(self) -> dict[str, Callback]:
        """The functions that a worker finds by the tool's name, by their options."""
        return {name: function for name in _CALLBACKS if callable(function := self.options.get(name))}


def complete(bare: ToolSpec, options: AllOptions, classifier: OutcomeClassifier) -> ToolSpec:
    """Apply valid options to a tool that has only its forward call. Raises ``ToolDeclarationError``."""
    tool = _with_values(_with_results(bare, classifier), options)
    _check_combinations(tool, options)
    check_named_arguments(tool, alternatives_in(options) or ())
    tool = with_template_values(tool)
    tool = with_trust(tool, options)

    if callable(locks := options.get("locks")):
        tool = _with_computed_locks(tool, locks, classifier)
    if undo := options.get("undo"):
        tool = _with_undo(tool, undo, UndoBy(options.get("undo_by", "values")), classifier)
    if probe := options.get("probe"):
        tool = _with_probe(tool, probe, options.get("probe_by", "values"), classifier)
    if callable(price := options.get("price")):
        tool = _with_price(tool, price, classifier)
    if owns := options.get("owns"):
        tool = _with_owns(tool, owns, classifier)
    if "read" in options and "write" in options:
        reader = ObjectReader(classifier.callback("read", options["read"]), options.get("version"))
        tool = with_restore(tool, reader, options["write"], options, classifier)
    if undoable := options.get("undoable"):
        tool = _with_undoable(tool, undoable, classifier)
    return tool


def alternatives_in(options: AllOptions) -> frozenset[str] | None:
    """The arguments in which a call may differ from a refused call that it replaces; None for any."""
    declared = options.get("alternatives", ())
    return None if declared == "any" else frozenset(declared)


def _with_results(tool: ToolSpec, classifier: OutcomeClassifier) -> ToolSpec:
    """Let a worker restore and judge a result that the tool's code has not just returned, such as a webhook's."""

    def check_result(step: StepContext, args: BaseModel, recorded: BaseModel) -> None:
        classifier.check_result(call_of(args, step).with_result(classifier.results.restore(recorded)))

    def answer_in(recorded: JsonObject) -> str:
        with suppress(ToolError, ValueError):
            return classifier.answer_in(classifier.results.restore(load_result(tool.result, recorded)))
        return classifier.answer_in(known_fields(recorded))

    return replace(
        tool,
        restore=classifier.results.restore,
        check_result=check_result,
        answer_in=answer_in,
        evidence=classifier.evidence,
    )


def _with_values(tool: ToolSpec, options: Mapping[str, Any]) -> ToolSpec:
    """Copy the options that are plain data."""
    # A time of zero only says that the provider is quick. Its request may still be on its way.
    if options.get("lands_within") == 0:
        tool = replace(tool, lands_at_once=True, visible_within=timedelta())
        options = {**options, "lands_within": timedelta()}
    values = {name: options[name] for name in _VALUES if name in options}
    lists = {name: _as_tuple(options[name]) for name in _LISTS if isinstance(options.get(name), Sequence)}
    is_found_by_key = tool.effect is not EffectKind.COMPENSABLE and options.get("idempotent")
    return replace(
        tool,
        **values,
        **lists,
        declared_timeout=options.get("timeout"),
        free=options.get("price") == "free",
        undo_by=UndoBy.KEY if is_found_by_key else UndoBy.VALUES,
    )


def _as_tuple(given: str | Sequence[str]) -> tuple[str, ...]:
    return (given,) if isinstance(given, str) else tuple(given)


def _check_combinations(tool: ToolSpec, options: Mapping[str, object]) -> None:
    name = f"tool {tool.name!r}"
    for option, needed in _NEEDS.items():
        if options.get(option) and not options.get(needed):
            raise ToolDeclarationError(f"{name}: {option}= needs {needed}= too")
    if tool.only_informs and (tool.money or callable(options.get("price"))):
        raise ToolDeclarationError(f"{name}: a call with money does more than inform: remove only_informs")
    if tool.optional == "ask" and tool.effect is EffectKind.READ:
        raise ToolDeclarationError(f"{name}: the refusal of a read undoes nothing: remove optional='ask'")
    if tool.name in tool.formerly:
        raise ToolDeclarationError(f"{name}: formerly is {tool.formerly!r}: pass the other names that it has had")


def _with_undo(tool: ToolSpec, function: Callback, undo_by: UndoBy, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's undo."""
    tool = replace(tool, undo_by=undo_by)
    if tool.undoes_by_key and not tool.idempotent:
        raise ToolDeclarationError(
            f"tool {tool.name!r}: undo_by='{undo_by}' needs one effect for each key: take a parameter idempotency_key, "
            "and send it to the provider"
        )
    run = classifier.callback("undo", function)

    async def undo(step: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        if step.undo_reference is not None and undo_by in {UndoBy.VALUES, UndoBy.ID}:
            # This undo has returned ``Pending`` before. Calling it again could make a second refund. So the wait ends
            # only with a ``StepCompletion``: a report from outside, such as the provider's webhook.
            raise StillPending(Pending(reference=step.undo_reference, deadline=HEAL_FOR))
        call = _with_result(call_of(args, step), recorded, classifier.results)
        return judge_undo(classifier, call, await run(call), effect_is_known=recorded is not None)

    # Whoever approves a call reads what its undo does.
    undo.__doc__ = inspect.getdoc(function)
    # The name of a lambda is "<lambda>".
    name = getattr(function, "__name__", "")
    return replace(tool, undo=undo, undo_name=f"{tool.name}.{name if name.isidentifier() else 'undo'}")


def _with_undoable(tool: ToolSpec, function: Callback, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's check that an effect may still be undone."""
    if tool.probe is None and (tool.undoes_by_key or tool.undo_by is UndoBy.REFERENCE):
        raise ToolDeclarationError(
            f"tool {tool.name!r}: its undo also runs without a result, so undoable= needs probe= to find the effect"
        )
    run = classifier.callback("undoable", function)

    async def undoable(step: StepContext, args: BaseModel, recorded: BaseModel | None) -> bool:
        answer = await run(_with_result(call_of(args, step), recorded, classifier.results))
        if not isinstance(answer, bool):
            # The status "shipped" is true, and so is the text of an error.
            raise BrokenCallback(
                for_developer("its undoable has failed", f"return a bool, not {type(answer).__name__}")
            )
        return answer

    return replace(tool, undoable=undoable)


def _with_result(call: Call, recorded: BaseModel | None, results: ResultSerializer) -> Call:
    """Give an undo's call its result, if that is known."""
    # If this process has made the call, it has the object itself, which is more exact than any record.
    if held := held_result.get():
        return call.with_result(results.for_declaration(*held))
    return results.add_to(call, recorded)


def _with_probe(tool: ToolSpec, function: Callback, probe_by: ProbeBy, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's function that looks up a call at its provider."""
    if probe_by in {"locks", "quantity"} and not tool.locks:
        raise ToolDeclarationError(f"tool {tool.name!r}: probe_by={probe_by!r} needs locks= too")
    if probe_by == "locks" and len(tool.locks) > 1:
        raise ToolDeclarationError(
            f"tool {tool.name!r}: probe_by='locks' needs one lock, with exactly the values that its probe looks for"
        )
    run = classifier.callback("probe", function)

    async def probe(step: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
        if probe_by == "reference" and step.reference is None:
            # The response with the reference was lost, and finding nothing under None proves nothing.
            return ProbeResult(ProbeAnswer.UNKNOWN)
        call = call_of(args, step)
        returned = await run(call)
        if probe_by == "quantity" or isinstance(returned, Quantity):
            returned = _as_matches(returned, probe_by, step)
        if step.baseline is None or step.baseline.earlier is not None:
            probed = classifier.probe_result(call, returned)
        else:
            probed = _without_baseline(classifier, call, returned)
        if probed == _NOTHING and step.has_answered and probe_by not in {"key", "reference"}:
            raise ToolRefused(_MAY_HAVE_OTHER_VALUES)
        return probed

    return replace(tool, probe=probe, probe_by=probe_by)


def _without_baseline(classifier: OutcomeClassifier, call: Call, returned: object) -> ProbeResult[BaseModel]:
    """Judge a probe by values if nothing says what it has shown before the call. Only an empty answer then counts."""
    with suppress(StillPending):
        if classifier.probe_result(call, returned) == _NOTHING:
            return _NOTHING
    raise ToolRefused(_MAY_BE_ANOTHER_CALL)


def _as_matches(returned: object, probe_by: ProbeBy, step: StepContext) -> Matches:
    """Turn a probe's ``Quantity`` into matches. A change of it shows the call's effect only under its lock."""
    if probe_by != "quantity" or not isinstance(returned, Quantity):
        raise BrokenCallback('ToolDeclarationError: declare probe_by="quantity", and always return a Quantity')
    if not declared_locks(step.locks):
        raise ToolRefused("a value for its lock is missing, so its quantity proves nothing: check it at the provider")
    return returned.as_matches(step.baseline.earlier if step.baseline else None)


def _with_price(tool: ToolSpec, function: Callback, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's price function. The policy needs the price before the call is a step."""
    run = classifier.callback("price", function)

    async def price(step: StepContext, args: BaseModel) -> Money:
        return Money.model_validate(await run(call_of(args, principal=step.principal)))

    return replace(tool, price=price)


def _with_computed_locks(tool: ToolSpec, function: Callback, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's function that names a call's locks. The saga asks it before the call is a step."""
    run = classifier.callback("locks", function)

    async def compute_locks(step: StepContext, args: BaseModel) -> list[str]:
        returned = await run(call_of(args, principal=step.principal))
        names = cast("list[object]", returned) if isinstance(returned, list | tuple | set) else [returned]
        texts = [name for name in names if isinstance(name, str) and name and not name.startswith(ACTION)]
        if len(texts) < len(names):
            advice = f"return a name such as 'order:7', or a list of names; none may begin with {ACTION!r}"
            raise BrokenCallback(for_developer("its locks could not be named", advice))
        # One more than the limit shows that there are too many.
        return sorted({shortened(text) for text in texts})[: MAX_LOCKS + 1]

    return replace(tool, locks=(COMPUTED,), compute_locks=compute_locks)


def _with_owns(tool: ToolSpec, function: Callback, classifier: OutcomeClassifier) -> ToolSpec:
    """Attach a user's check of ownership. The policy asks it before the call is a step."""
    run = classifier.callback("owns", function)

    async def owns(step: StepContext, args: BaseModel) -> bool:
        # Any other true value may be the owner's name, or the text of an error.
        return await run(call_of(args, principal=step.principal)) is True

    return replace(tool, owns=owns)
