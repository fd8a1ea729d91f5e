"""The ways to undo a saga's steps: all of them, or only the unfinished ones.

A rollback first stops the running steps. It then undoes the steps in strict reverse order of their start, and its
caller waits only for the undos that can run now. Say the undo of step 2 meets an outage::

    step 3    is undone
    step 2    stays pending
    step 1    stays pending too, because its undo must not run before that of step 2

The saga is then ``compensating``, and its next segment retries both undos (``handing_over.py``).

A saga whose pivot may have taken effect is not rolled back. If that call's outcome is unknown, ``probe_pivot`` probes
it until its request can no longer arrive. Other unanswered calls are undone and then rechecked (``step.py``).
"""

from collections.abc import Callable, Sequence
from datetime import timedelta

from temporalio import workflow

from countermand.saga.execution.activity_scheduling import call_probe
from countermand.saga.execution.forward_recovery import record_probe
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.resets import first_reached_after_reset, orphaned_steps
from countermand.saga.execution.same_object import steps_on_object_of
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo import recheck_inline, undo_step
from countermand.saga.execution.undo_order import rollback_state, waiting_undos
from countermand.saga.model.activity_inputs import ProbeOutput
from countermand.saga.model.default_timeouts import SHORT_WAIT
from countermand.saga.model.reports import UNDONE, CompensationStatus, SagaState
from countermand.saga.model.types import CallOutcome, ProbeAnswer


async def roll_back(saga: LiveSaga, keeps_calls: Callable[[], bool]) -> None:
    """Undo a saga, unless it ``keeps_calls``. Past its pivot, where nothing may be undone, it needs attention."""
    await _find_outcomes(saga)
    # Only now, because a call that was running may have completed a group of ``all_or_none``.
    if keeps_calls():
        await _keep_finished(saga)
    else:
        await _undo_unless_pivoted(saga)


async def _keep_finished(saga: LiveSaga) -> None:
    """End a saga whose finished calls stay in effect. Any other call is undone, or becomes a residual.

    Say a run has written a.txt, and dies while it writes b.txt. Then a.txt stays, b.txt is restored, and the saga is
    ``kept``. A call that waits in the outbox is dropped, since only a run that reaches its end may send it.
    """
    finished = _finished_steps(saga.steps)
    has_effects = saga.continues_kept or bool(finished)
    if saga.failure is None or not has_effects:
        # There is nothing to keep, so this is an ordinary rollback.
        await _undo_unless_pivoted(saga)
        return

    saga.keep(finished, saga.failure)
    for step in saga.steps:
        if step.is_residual and step.irreversible and _awaits_probe(step, saga):
            # For an irreversible step, this means that ``probe_pivot`` has yet to find its outcome.
            step.undo.schedule()

    await undo_in_reverse(saga)
    state = rollback_state(saga.steps, revoked=False)
    saga.enter(SagaState.KEPT if state in UNDONE else state)


def _finished_steps(steps: Sequence[SagaStep]) -> list[SagaStep]:
    """The finished steps, without the reservations against a daily limit that cover no finished purchase."""
    finished = [step for step in steps if step.is_finished]
    return [step for step in finished if not step.is_reservation or any(map(step.covers, finished))]


async def _find_outcomes(saga: LiveSaga) -> None:
    """Stop the running steps, and probe the irreversible steps, whose outcomes decide whether anything is undone.

    This also adds the orphans to the saga: steps of the runs before a reset that this run has not repeated.
    """
    await stop_steps(saga.steps)

    orphans: list[SagaStep] = []
    if first_reached_after_reset("rollback"):
        orphans = await orphaned_steps(saga)
    saga.add_orphans(orphans)

    for step in saga.steps:
        if not step.irreversible or step.outcome is not CallOutcome.UNKNOWN:
            continue
        # A probe would take a call that is partly done for a complete one. A watched call has been probed already.
        if step.record.partly_done or step.record.watched_since or step.tool.probe is None:
            continue
        began = workflow.now()
        record_probe(step, await _probe_while_it_may_lag(step), unanswered_since=began)
        # If the probe says that the call is pending, the rollback does not wait for it.
        step.stop_polling()


async def _probe_while_it_may_lag(step: SagaStep) -> ProbeOutput:
    """Probe an irreversible call for a few seconds, since no undo could remove an effect that shows a moment later."""
    until = workflow.now() + min(step.tool.visible_within, SHORT_WAIT)
    probed = await call_probe(step)
    while probed.answer is not ProbeAnswer.LANDED and step.call.reference is None and workflow.now() < until:
        await workflow.sleep(min(timedelta(seconds=1), until - workflow.now()))
        probed = await call_probe(step)
    return probed


async def _undo_unless_pivoted(saga: LiveSaga) -> None:
    """Undo all steps if the saga is before its pivot. Otherwise undo nothing, and only choose the saga's state."""
    if not saga.pivoted:
        await undo_all_steps(saga)
        return

    in_effect = [step for step in saga.steps if step.may_be_in_effect]
    pivots = [step for step in in_effect if step.irreversible]
    if all(_awaits_probe(pivot, saga) for pivot in pivots):
        # No irreversible call is known to have landed. ``probe_pivot`` finds out whether these undos may run.
        for step in in_effect:
            if step.record.compensation is not CompensationStatus.UNCLEAR:
                step.undo.schedule()
        saga.enter(SagaState.COMPENSATING)
        return

    for pivot in pivots:
        if pivot.record.watched_since:
            # Nothing is undone either way. But the watch continues, so no operator has to find out whether it landed.
            pivot.undo.schedule()
    saga.enter(SagaState.NEEDS_ATTENTION)


def _awaits_probe(step: SagaStep, saga: LiveSaga) -> bool:
    """Whether a later probe can still tell a call's outcome.

    This is never true of a call that its provider has accepted as pending. That call may finish at any time, so "not
    landed" would prove nothing.
    """
    was_pending = step.call.reference is not None
    if step.outcome is not CallOutcome.UNKNOWN or was_pending:
        return False
    is_watched = step.record.watched_since is not None
    # A probe that could not reach its provider is retried in the background, for the duration ``heal_for``.
    is_probe_retried = step.forward.probe_unavailable and bool(saga.options.heal_for)
    return is_watched or is_probe_retried


async def undo_all_steps(saga: LiveSaga) -> None:
    """Undo every step that can be undone, whether or not the saga is past its pivot."""
    saga.enter(SagaState.COMPENSATING)
    await undo_in_reverse(saga)
    # Past the pivot, only a revocation gets here.
    state = rollback_state(saga.steps, revoked=saga.pivoted)
    if state is SagaState.COMPENSATED:
        state = saga.state_once_undone
    # A saga that is still compensating must not enter that state again, which would publish it a second time.
    if state is not saga.state:
        saga.enter(state)


async def undo_in_reverse(saga: LiveSaga) -> None:
    """Stop and undo the steps, the last one first. Undos behind a failing undo stay pending."""
    steps = [*saga.steps]
    await stop_steps(steps)
    # Their calls leave the outbox, so that no later commit makes them.
    for step in steps:
        step.scheduling.dequeue()

    to_undo = [step for step in reversed(steps) if _needs_undo(step)]
    for step in to_undo:
        step.undo.schedule()
        is_unanswered_update = step.tool.is_restorable and step.may_land_late
        if is_unanswered_update and workflow.patched("an object outlasts its unanswered update"):
            step.hold_back(steps_on_object_of(step, steps))

    # No refund waits for the database of the daily limits, and the caller waits for only one release that fails.
    reservations: list[SagaStep] = []
    if any(step.is_reservation for step in to_undo) and workflow.patched("reservations are released last"):
        reservations = [step for step in to_undo if step.is_reservation]
        to_undo.sort(key=lambda step: step.is_reservation)

    unfinished: list[SagaStep] = []
    for step in to_undo:
        is_blocked = step in waiting_undos([step, *unfinished])
        if is_blocked or step.undo.holds_saga:
            unfinished.append(step)
            continue
        await undo_step(saga, step)
        if step.tool.lands_at_once:
            await recheck_inline(saga, step)
        if step.is_retried and step in reservations:
            # The other releases stay pending, and run in the background like this one.
            return
        if not step.leaves_no_effect:
            unfinished.append(step)


def _needs_undo(step: SagaStep) -> bool:
    if step.record.compensation is CompensationStatus.UNCLEAR:
        # Its undo has run, and a second one could remove an equal effect.
        return False
    return step.may_be_in_effect and not step.irreversible and not step.record.is_settled and not step.record.is_left


async def stop_steps(steps: list[SagaStep]) -> None:
    """Cancel these steps and wait for them, so that no call is still running when its undo begins.

    An irreversible call in flight is left to finish, because its outcome decides whether the saga is past its pivot.
    """
    running = {
        step: step.scheduling.task
        for step in steps
        if step.scheduling.task is not None and not step.scheduling.task.done()
    }
    for step, task in running.items():
        step.scheduling.stop_for_rollback()
        # A step that waits for its locks is not in flight yet.
        if not step.irreversible or step.scheduling.awaits_locks:
            task.cancel()
    for task in running.values():
        await workflow.wait([task])

    # A step that has no outcome by now has never begun to run.
    for step in steps:
        if step.outcome is None:
            step.cancel_before_call()
