"""Runs undos with checks: beforehand that the effect belongs to the call, and afterwards that it is gone.

An undo can return although its effect remains. Say a server was created a second ago, and the provider does not show
it yet: the delete gets a 404, and the probe finds nothing either. So each undo reports its evidence::

    verified    the probe no longer finds the effect, and there is no reason to doubt the probe
    returned    the undo has returned, and no probe can say more
    doubtful    the effect may not be visible yet, so the saga rechecks later

An undo that has answered runs again if a key or an id names the effect (``ToolSpec.undo_names_effect``). Any other undo
is rechecked by its probe alone. If no probe can tell, it is believed that it has removed the effect, but not that there
was none, unless the provider must show the call by then. Such an undo runs once more, when that time has come.

An undo whose answer is unclear (``tools/undo_answers.py``) is never believed: only its probe can verify it.

A fenced tool's undo is not doubted: its provider rejects a call after its undo, and shows a call at once.

A tool that ``undoes_by_key`` finds a call's effect by its idempotency key, so its undo is safe without the call's
result. A pending call has a ``reference``, and a pending undo has an ``undo_reference``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto

from pydantic import BaseModel

from countermand.saga.execution.equal_effects import ANOTHER_EFFECT, may_be_later_effect, may_have_been_made_again
from countermand.saga.execution.results import UnserializableResult, result_payload
from countermand.saga.model.activity_inputs import UndoEvidence, UndoInput, UndoOutput, UndoRecheck
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.errors import ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.lock_names import declared_locks
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import ProbeAnswer, ProbeBaseline, ProbeResult, StepContext, UndoResult

_Undo = Callable[[StepContext, BaseModel, BaseModel | None], Awaitable[UndoResult]]

_NEVER_LANDED = UndoResult(effective=False, detail="the call never landed")
_STILL_PENDING = "the call is still pending at its provider"
_STILL_FOUND = "the undo has returned, but the probe still finds the effect"
_EQUAL_FOUND = "its probe finds an equal effect, which somebody may have made since the rollback"
_NAME_THE_EFFECT = 'if the undo names it by an id, declare undo_by="id" to have it repeated'

_PROBE_BACKOFF = Backoff(0.1)
"""The pauses between probes of an effect that is undone, but still visible."""


class Seen(Enum):
    """What a probe says of a call's effect.

    Attributes:
        PRESENT: It finds the effect, a part of it, or a request that is still pending.
        ABSENT: It finds nothing. A provider that lags answers the same.
        UNKNOWN: There is no probe, it was not asked, or it can't tell.
    """

    PRESENT = auto()
    ABSENT = auto()
    UNKNOWN = auto()


async def verified_undo(
    tool: ToolSpec,
    undo: Callable[[], Awaitable[UndoResult]],
    call: StepContext,
    args: BaseModel,
    *,
    answered: bool,
    last_recheck: bool,
    is_recheck: bool = False,
    must_show: bool = False,
) -> UndoOutput:
    """Run an undo, and ask the tool's probe whether the effect is gone.

    Args:
        tool: The call's tool.
        undo: Runs its undo.
        call: The undo's context.
        args: The call's arguments.
        answered: Whether the call has returned, and so is known to have had its effect.
        last_recheck: Whether the time has passed in which an effect can be hidden.
        is_recheck: Whether the undo has succeeded before, and now looks for a late or hidden effect.
        must_show: As in ``UndoInput``.

    Raises:
        ToolUnavailable: The probe still finds the effect.
        ToolRefused: Likewise, and the undo must not be repeated.
    """
    if answered and not tool.undo_names_effect:
        return await _undo_once(tool, undo, call, args, must_show=must_show)

    # Whether the undo could miss an effect that its provider does not show yet. Without a result or a key it can't:
    # ``undo_without_result`` then runs the undo only for an effect that the probe finds, or that a reference names.
    may_be_hidden = (answered or tool.undoes_by_key) and not tool.fenced and not last_recheck
    # The probes run within the undo's activity, and must leave it time for the undo itself.
    probing_seconds = tool.undo_timeout.total_seconds() / 2

    # A probe that lags finds nothing afterwards either. So its "gone" counts only if it has seen the effect before.
    before = Seen.UNKNOWN
    if may_be_hidden:
        before = await _finds_before_undo(tool, call, args, within=probing_seconds / 2)

    undone = await undo()

    may_never_have_landed = not answered and not undone.effective
    if may_never_have_landed and not tool.fenced and not last_recheck:
        # No probe follows, since finding the effect would only repeat the undo with a key that has found nothing. If a
        # request may still arrive, the saga rechecks anyway, with a new key.
        #
        # The exception is a ``PresumedRefusal``. Say a tool raises ``ToolException("no rooms")`` without declaring it a
        # refusal. The call probably had no effect, and this undo by key is only a precaution. No request is in flight,
        # so the saga rechecks only if the evidence is doubtful. This code can't tell such a call from an unanswered
        # one, except that a call with a reference was accepted by its provider.
        may_be_presumed_refusal = may_be_hidden and tool.probe is not None and call.reference is None
        # If the probe has seen an effect that the undo has not found, the undo has missed it.
        return _with_evidence(undone, "doubtful" if before is Seen.PRESENT or may_be_presumed_refusal else "returned")

    # A first undo that has had its effect is not repeated at once: the provider may only be slow to show the change.
    grace_seconds = 0.0
    if undone.effective and call.attempt == 1:
        grace_seconds = min(tool.visible_within.total_seconds(), probing_seconds)
    after = await _finds_after_undo(tool, call, args, within=grace_seconds)
    names_own_effect = tool.undoes_by_key or bool(call.baseline and call.baseline.own)
    if after is Seen.PRESENT and is_recheck and tool.probes_by_values and names_own_effect:
        # The user may have repeated the call since the rollback, so only this very effect contradicts its undo.
        after = Seen.PRESENT if await _finds_very_effect(tool, call, args) else Seen.UNKNOWN

    match before, after:
        case _, Seen.PRESENT:
            raise ToolUnavailable(_STILL_FOUND)
        case Seen.PRESENT, _:
            has_hit_effect = undone.effective
        case Seen.UNKNOWN, Seen.UNKNOWN:
            # No probe could contradict the undo's own report.
            has_hit_effect = undone.effective
        case _:
            has_hit_effect = False
    if may_be_hidden and not has_hit_effect:
        return _with_evidence(undone, "doubtful")
    return _with_evidence(undone, "verified" if after is Seen.ABSENT else "returned")


async def _undo_once(
    tool: ToolSpec, undo: Callable[[], Awaitable[UndoResult]], call: StepContext, args: BaseModel, *, must_show: bool
) -> UndoOutput:
    """Run an undo that could hit a later, equal effect. Once it has answered, no error may have it retried."""
    if tool.probe is None or tool.probe_by == "quantity":
        undone = await undo()
        may_be_hidden = not undone.effective and not must_show
        return _with_evidence(undone, "doubtful" if may_be_hidden else "returned")

    probing_seconds = tool.undo_timeout.total_seconds() / 4
    before = await _finds_before_undo(tool, call, args, within=probing_seconds)
    undone = await undo()
    try:
        async with asyncio.timeout(2 * probing_seconds):
            grace_seconds = min(tool.visible_within.total_seconds(), probing_seconds)
            after = await _finds_after_undo(tool, call, args, within=grace_seconds)
    except Exception:  # noqa: BLE001 - the recheck probes again, and reports an error that lasts
        return _with_evidence(undone, "doubtful")

    was_seen = before is Seen.PRESENT or _was_seen_after_call(call)
    match before, after:
        case _, Seen.PRESENT if grace_seconds >= tool.visible_within.total_seconds():
            raise ToolRefused(for_developer(_STILL_FOUND, _NAME_THE_EFFECT))
        case _, Seen.ABSENT if was_seen:
            # The probe has seen the effect, and now it is gone.
            return _with_evidence(undone, "verified")
        case Seen.PRESENT | Seen.UNKNOWN, Seen.UNKNOWN if undone.effective:
            # The probe can't tell, so the undo is believed.
            return _with_evidence(undone, "returned")
        case _:
            return _with_evidence(undone, "doubtful")


def _was_seen_after_call(call: StepContext) -> bool:
    return call.baseline is not None and call.baseline.was_seen


async def recheck_by_probe(tool: ToolSpec, call: StepContext, args: BaseModel, check: UndoRecheck) -> UndoOutput | None:
    """End the recheck of a successful call without another undo. Returns None if the undo has to run again.

    Raises:
        UndoConflict: There is an equal effect, and nothing shows that it is this call's.
    """
    seen = await _finds_after_undo(tool, call, args, within=0)
    match seen:
        case Seen.ABSENT:
            return UndoOutput(effective=False, evidence="verified", unclear_answer=check.unclear_answer)
        case _ if tool.undo_names_effect:
            return None
        case Seen.PRESENT if call.baseline is not None and call.baseline.is_own_an_id:
            return None
        case Seen.UNKNOWN if not _was_seen_after_call(call):
            # Another record may be this call's only if the probe has never shown what that looks like.
            seen = await finds_effect(tool, call, args)
            if seen is Seen.UNKNOWN and not check.was_undone:
                # The undo has found nothing, and only another one can show whether the effect was hidden.
                if not declared_locks(call.locks) and await may_have_been_made_again(call):
                    _check_overwrite_chosen(call, f"it was not found at first, and a repeat of {ANOTHER_EFFECT}")
                return None
        case _:
            pass
    # Until the last recheck, the probe may lag behind the undo.
    if seen is not Seen.PRESENT or not check.is_last:
        return UndoOutput(effective=False, unclear_answer=check.unclear_answer)
    _check_overwrite_chosen(call, _EQUAL_FOUND)
    return None


def clarified_by_probe(undone: UndoOutput, tool: ToolSpec, step: UndoInput, *, answered: bool) -> UndoOutput:
    """Drop an undo's unclear answer if the probe has verified the undo, or will.

    After an answer, a probe by values must have seen the effect. It never finds an order that has other values.
    """
    call = step.call
    # A recheck may get no result although there is one. Its earlier answer has then stayed unclear.
    has_answered = answered or call.has_answered or bool(step.check and step.check.unclear_answer)
    if tool.probe is not None and not has_answered:
        is_clear = undone.evidence != "returned"
    else:
        # A first undo is verified only if its probe has found the effect before, unless its tool is fenced.
        has_seen_effect = not (step.check or tool.fenced) or _was_seen_after_call(call)
        is_clear = undone.evidence == "verified" and (has_seen_effect or tool.has_exact_lookup)
    return undone.model_copy(update={"unclear_answer": ""}) if is_clear else undone


def _with_evidence(undone: UndoResult, evidence: UndoEvidence) -> UndoOutput:
    return UndoOutput.model_validate({**dict(undone), "evidence": evidence})


async def _finds_before_undo(tool: ToolSpec, call: StepContext, args: BaseModel, *, within: float) -> Seen:
    """Like ``finds_effect``, but unknown if the probe fails or takes over ``within`` seconds: the undo can't wait."""
    with suppress(Exception):
        async with asyncio.timeout(within):
            return await finds_effect(tool, call, args)
    return Seen.UNKNOWN


async def _finds_after_undo(tool: ToolSpec, call: StepContext, args: BaseModel, *, within: float) -> Seen:
    """Like ``finds_effect``, but while the probe finds the effect, it is asked again for up to ``within`` seconds."""
    for pause in _PROBE_BACKOFF.seconds(total=within):
        if (seen := await finds_effect(tool, call, args, only_own=True)) is not Seen.PRESENT:
            return seen
        await asyncio.sleep(pause)
    seen = await finds_effect(tool, call, args, only_own=True)
    if seen is Seen.PRESENT and await may_be_later_effect(tool, as_forward_call(call), args):
        return Seen.UNKNOWN
    return seen


async def finds_effect(tool: ToolSpec, call: StepContext, args: BaseModel, *, only_own: bool = False) -> Seen:
    """Ask the tool's probe for a call's effect. Raises in an outage.

    Equal calls may have followed a successful one. With ``only_own``, their effects don't pass for this call's.
    """
    # Any later call may bring a quantity back to what it was.
    if tool.probe is None or tool.probe_by == "quantity":
        return Seen.UNKNOWN
    try:
        probed = await tool.probe(as_forward_call(call), args)
    except StillPending:
        # A call that is pending may still have its effect, so it is not gone.
        return Seen.PRESENT
    except ToolRefused:
        return Seen.UNKNOWN
    return _seen_in(probed, tool, call.baseline if only_own else None)


def _seen_in(probed: ProbeResult[BaseModel], tool: ToolSpec, baseline: ProbeBaseline | None) -> Seen:
    if baseline and baseline.own and (found := _digests_in(probed, tool)):
        if baseline.own in found:
            return Seen.PRESENT
        # A record may have changed since, so only a missing id proves that the effect is gone.
        return Seen.ABSENT if baseline.is_own_an_id else Seen.UNKNOWN
    match probed.answer:
        case ProbeAnswer.NOT_LANDED:
            return Seen.ABSENT
        case ProbeAnswer.UNKNOWN if len(probed.matches) <= 1:
            return Seen.UNKNOWN
        case _:
            return Seen.PRESENT


async def _finds_very_effect(tool: ToolSpec, call: StepContext, args: BaseModel) -> bool:
    if tool.probe is None or call.baseline is None or not call.baseline.own:
        return False
    with suppress(StillPending):
        return call.baseline.own in _digests_in(await tool.probe(as_forward_call(call), args), tool)
    return False


def _digests_in(probed: ProbeResult[BaseModel], tool: ToolSpec) -> set[str]:
    """The digests of the ids and the records of the whole effects that a probe has found."""
    records = list(probed.matches.values())
    if probed.answer is ProbeAnswer.LANDED and probed.result is not None:
        records.append(probed.result)
    digests = set(probed.matches)
    with suppress(UnserializableResult):
        digests.update(short_digest(result_payload(tool, record)) for record in records)
    return digests


def as_forward_call(undo: StepContext) -> StepContext:
    """The context for a probe within an undo. The probe has to look for the key of the call, not that of the undo."""
    return undo.model_copy(update={"key": undo.step_key})


def verify_restore(undone: UndoResult, call: StepContext, *, answered: bool, last_recheck: bool) -> UndoOutput:
    """Verify an undo that reads its object before and after its write, and so needs no probe.

    If the undo finds no trace of a successful call, its read may be stale. A recheck then follows, unless
    there is a harmless explanation.
    """
    evidence: UndoEvidence = "returned"
    if undone.effective or last_recheck or _explains_no_trace(call):
        evidence = "verified"
    elif answered:
        evidence = "doubtful"
    return UndoOutput(effective=undone.effective, evidence=evidence)


def _explains_no_trace(call: StepContext) -> bool:
    """Whether an undo can be expected to find nothing to restore, although the call's object was read after it."""
    snapshot = call.snapshot
    if snapshot is None or not snapshot.has_after:
        return False
    # An earlier attempt at the undo may have restored the object, and its response was lost.
    is_retry = call.attempt > 1
    return snapshot.changed_nothing or is_retry


async def undo_without_result(
    tool: ToolSpec, undo: _Undo, call: StepContext, args: BaseModel, *, is_recheck: bool
) -> UndoResult:
    """Undo a call that has no result, if a key, a reference or the probe identifies the effect.

    An undo by its arguments alone could hit another party's effect, such as their booking of the same room.

    Raises:
        ToolRefused: Nothing identifies the effect.
        ToolUnavailable: The probe can't tell, or the call may still have its effect.
    """
    # Even an undo that can do without the probe needs it for a pending call, to learn whether it has stopped the call.
    must_watch_pending_call = _may_finish_later(tool, call) and tool.probe is not None
    if must_watch_pending_call or not tool.undoes_without_result(call):
        return await _undo_by_probe(tool, undo, call, args, is_recheck=is_recheck)

    is_undo_pending = call.undo_reference is not None
    if is_recheck and not is_undo_pending and await _is_pending(tool, call, args):
        # The "pending" response was lost, and the first undo did not stop the call.
        return await _cancel_pending_call(tool, undo, call, args)
    return await undo(call, args, None)


def _may_finish_later(tool: ToolSpec, call: StepContext) -> bool:
    """Whether the provider has accepted a call as pending, and neither an accepted undo nor a fence stops it."""
    return call.reference is not None and call.undo_reference is None and not tool.fenced


async def _undo_by_probe(
    tool: ToolSpec, undo: _Undo, call: StepContext, args: BaseModel, *, is_recheck: bool
) -> UndoResult:
    """Ask the probe about a call that has no result, and undo what it finds: an effect, or a pending request."""
    try:
        probed = await definite_probe(tool, call, args)
    except StillPending as accepted:
        pending_call = call.model_copy(update={"reference": accepted.pending.reference})
        return await _cancel_pending_call(tool, undo, pending_call, args)

    # A recheck follows an undo that stopped the pending call, or saw it end.
    was_pending_until_now = _may_finish_later(tool, call) and not is_recheck
    if probed.answer is not ProbeAnswer.NOT_LANDED:
        if was_pending_until_now:
            return await _undo_finished(tool, undo, call, args, probed.result)
        _check_is_own_effect(tool, call)
        undone = await undo(call, args, probed.result)
        return UndoOutput.model_validate({**dict(undone), "was_partial": probed.answer is ProbeAnswer.INCOMPLETE})

    if was_pending_until_now and not probed.failure:
        # Some probes find a pending call only once it has finished, so "not landed" does not mean that it has ended.
        # Only a ``failure`` says that.
        return await _cancel_pending_call(tool, undo, call, args)
    if tool.undoes_by_key or call.undo_reference:
        # An undo by key can't hit another effect, and a pending undo has to be polled to its end.
        return await undo(call, args, None)
    return _NEVER_LANDED


def _check_is_own_effect(tool: ToolSpec, call: StepContext) -> None:
    """Raise ``UndoConflict`` if the effect that a probe has found may be the user's, unless an operator has decided.

    Say a booking times out, and its run is rolled back. The user reads that, and books again. A probe that looks for
    the booking's arguments can't tell the new booking from a late request.
    """
    if call.may_be_redone and tool.probes_by_values and not tool.undoes_by_key:
        _check_overwrite_chosen(call, _EQUAL_FOUND)


def _check_overwrite_chosen(call: StepContext, why: str) -> None:
    conflict = Conflict.of([])
    if call.overwrite != conflict.fingerprint:
        raise UndoConflict(why, conflict)


async def _cancel_pending_call(tool: ToolSpec, undo: _Undo, call: StepContext, args: BaseModel) -> UndoResult:
    """Undo a call that is pending, and check that this has stopped it.

    Raises:
        ToolUnavailable: The call can't be stopped, or was not. The undo is then retried until the call has ended.
    """
    if not tool.undoes_without_result(call):
        raise ToolUnavailable(_STILL_PENDING)
    undone = await undo(call, args, None)
    try:
        probed = await definite_probe(tool, call, args)
        is_stopped = probed.answer is ProbeAnswer.NOT_LANDED
    except StillPending:
        is_stopped = False
    if not is_stopped:
        raise ToolUnavailable(_STILL_PENDING)
    return undone


async def _undo_finished(
    tool: ToolSpec, undo: _Undo, call: StepContext, args: BaseModel, result: BaseModel | None
) -> UndoResult:
    """Undo a call that was pending, and that the probe has now found."""
    if result is not None and not tool.undoes_without_result(call):
        # Once the call is undone, no probe can find its result again. So the history has to get the result first:
        # the saga probes the call itself before its next attempt at this undo (``_find_result`` in ``undo.py``).
        raise ToolUnavailable("the call has just finished, and its saga records that first")
    undone = await undo(call, args, result)
    if not undone.effective:
        # The provider may replay the response that it gave to this key while the call was pending.
        raise ToolUnavailable("the probe finds the effect, but the undo does not")
    return undone


async def _is_pending(tool: ToolSpec, call: StepContext, args: BaseModel) -> bool:
    """Whether the tool has a probe, and that says that the call is pending."""
    if tool.probe is None:
        return False
    try:
        with suppress(ToolRefused):
            await tool.probe(as_forward_call(call), args)
    except StillPending:
        return True
    return False


async def definite_probe(tool: ToolSpec, call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
    """Return the probe's answer. If it can't tell, this raises, so that no undo runs on a guess."""
    if tool.probe is None:
        raise ToolRefused(
            "the call's outcome is unknown and the tool has no probe, so an undo could hit another party's effect: "
            "check it at the provider"
        )
    probed = await tool.probe(as_forward_call(call), args)
    if len(probed.matches) > 1:
        raise ToolRefused(f"its probe finds {len(probed.matches)} new equal effects: check them at the provider")
    if probed.answer is ProbeAnswer.UNKNOWN:
        raise ToolUnavailable("the probe can't tell whether the call had its effect")
    return probed
