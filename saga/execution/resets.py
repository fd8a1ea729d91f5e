"""Resets: an operator rewinds a workflow, and it continues as another run of the same id.

A reset rewinds the saga's steps, but not its effects. So the new run makes no call. Say the first run booked a hotel
as step 2, and is reset to just after step 1:

- If the new run asks for the same hotel as step 2, it gets the recorded outcome, and may commit.
- If it asks for another call, or for none, the saga is rolled back, with the booking.

To tell these apart, a run that a reset has created reads the histories of the earlier runs before each step, before
it commits, and before it undoes anything. It also reads them before an undo releases its locks. ``reset_guards.py``
stops the activities that were scheduled before the reset.
"""

from datetime import timedelta

from temporalio import activity, workflow

from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.size_limits import same_call, slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.load import load
from countermand.saga.history.segments import locate
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.default_timeouts import CALL_TIMEOUT, HEARTBEAT_TIMEOUT
from countermand.saga.model.ids import SagaName
from countermand.saga.model.reports import LASTING, CauseKind, CompensationStatus, RollbackCause
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import CallOutcome
from countermand.saga.model.workflow_helpers import recorded_flag, uninterrupted

NOT_RUN_AFTER_RESET = "not run, because its workflow was reset"


def first_reached_after_reset(point: str) -> bool:
    """Whether the workflow reaches this point for the first time, in a run that a reset created.

    The answer is recorded under the name ``point``. So a replay of the part before the reset still gets False.
    """
    info = workflow.info()
    was_reset = info.run_id != info.original_execution_run_id
    return recorded_flag(f"reset: {point}", value=was_reset)


async def reset_conflict(saga: LiveSaga, *, before: int | None = None) -> RollbackCause | None:
    """Return why a saga that was reset conflicts with its earlier runs; None if it can continue.

    An earlier run may have begun to undo a step that this run counts as done, or is about to call. And where this run
    decided differently (a model is asked again), an earlier run's effect is missing from its steps. Either way only a
    rollback is left.

    Args:
        saga: The saga in this run.
        before: The number of the step that is about to run; None if all steps count. If an earlier run made the same
            call, that may still land, so this also marks the step as having an unanswered attempt.
    """
    recorded = await _steps_recorded_by_all_runs(saga.saga_id)
    undone = {step.no for step in recorded if step.record.compensation is not CompensationStatus.NONE}

    relied_on = saga.steps
    if before is not None:
        relied_on = saga.steps[: before - 1]
        next_step = saga.steps[before - 1]
        if next_step.no in undone:
            return _conflict(next_step, "undone before the workflow was reset")
        if any(earlier.may_be_in_effect and same_call(earlier, next_step) for earlier in recorded):
            next_step.forward.record_unanswered_attempt()
            if baseline := next_step.call.baseline:
                # This run's baseline may have the call's own effect.
                next_step.record_baseline(baseline.model_copy(update={"earlier": None}))

    for step in relied_on:
        counts_as_done = step.may_be_in_effect and step.outcome is CallOutcome.DONE
        if counts_as_done and step.no in undone:
            return _conflict(step, "undone before the workflow was reset")

    for step in _missing(recorded, saga):
        may_yet_be_repeated = before is not None and step.no > before
        if not may_yet_be_repeated:
            return _conflict(step, "done before the workflow was reset, and not decided again")
    return None


async def recall_call(saga: LiveSaga, step: SagaStep, point: str) -> bool:
    """In a run that a reset has created, give a call its outcome from the earlier runs. Returns False in any other.

    A call that those runs have not made, or whose result they have not got, fails.
    """
    if not first_reached_after_reset(f"{point} of call {step.no}"):
        return False
    recorded = await uninterrupted(_steps_recorded_by_all_runs(saga.saga_id))
    earlier = next((other for other in recorded if same_call(other, step)), None)
    if earlier is None:
        saga.fail(step.fail(CallOutcome.REFUSED, CauseKind.TERMINATED, NOT_RUN_AFTER_RESET))
        return True

    has_result = earlier.outcome is CallOutcome.DONE and earlier.record.result is not None
    # A history may show less of a failed call than this run knows, such as the part of it that was done.
    if step.outcome is CallOutcome.UNKNOWN and not has_result:
        return True
    step.take_over(earlier)
    if earlier.outcome is CallOutcome.REFUSED:
        # A recorded step has one message, for its call or its undo.
        step.refuse(earlier.record.message)
    elif not has_result:
        step.fail(CallOutcome.UNKNOWN, CauseKind.TERMINATED, "it was sent before its workflow was reset")
    return True


async def orphaned_steps(saga: LiveSaga) -> list[SagaStep]:
    """The steps of earlier runs that may be in effect and that this run lacks."""
    return _missing(await _steps_recorded_by_all_runs(saga.saga_id), saga)


async def recall_unanswered_undo(step: SagaStep) -> None:
    """Record in a step until when an undo that an earlier run has sent may land, so that its locks last that long."""
    recheck_no = step.record.check.no if step.record.check else 0
    if not step.tool.undo_needs_locks or not first_reached_after_reset(f"undo {step.undo_key}, recheck {recheck_no}"):
        return
    for recorded in await uninterrupted(_steps_recorded_by_all_runs(step.call.saga_id)):
        if recorded.call.step_id == step.call.step_id and recorded.record.undo_lands_until:
            step.undo.record_unanswered_attempt(recorded.record.undo_lands_until)


@activity.defn(name="steps_of_all_runs")
async def steps_of_all_runs(saga_id: str) -> tuple[RecordedStep, ...]:
    """A saga's steps, as all runs of its workflow and its later segments have left them.

    An undo that was begun counts, finished or not: its attempt may still be on its way. A later segment has begun all
    of them, unless the saga's effects last.
    """
    async with heartbeats():
        ledger = await load(activity.client(), saga_id)
    if ledger is None:
        return ()
    steps = slim(ledger.saga.steps)
    if not ledger.segments.later or ledger.saga.state in LASTING:
        return steps
    return tuple(_with_undo_begun(step) for step in steps)


def _with_undo_begun(step: RecordedStep) -> RecordedStep:
    if step.compensation is not CompensationStatus.NONE:
        return step
    return step.changed(compensation=CompensationStatus.PENDING)


@activity.defn(name="newest_run")
async def newest_run(saga_id: str, execution: str) -> str | None:
    """The id of the last run of a saga's own workflow; None if its retention has ended."""
    segments = await locate(activity.client(), saga_id, execution)
    return segments.own.run_id if segments and segments.own else None


async def reset_since(saga: SagaName, run_id: str) -> bool:
    """Whether a saga's own workflow was reset since ``run_id`` was its last run."""
    newest = await workflow.execute_activity(
        newest_run, args=saga, summary="was the saga reset since?", start_to_close_timeout=CALL_TIMEOUT
    )
    return newest not in {None, run_id}


async def _steps_recorded_by_all_runs(saga_id: str) -> list[SagaStep]:
    """Read the saga's steps from the histories of all its runs, this one included."""
    # Retried without a limit: the saga can neither continue nor be undone without the answer.
    recorded = await workflow.execute_activity(
        steps_of_all_runs,
        saga_id,
        summary="what did the runs before the reset do?",
        start_to_close_timeout=timedelta(minutes=5),
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
    )
    # This run numbers its undos itself, and decides anew what to keep.
    return [SagaStep.of(step.changed(undo_no=None, is_settled=False), served_tools()) for step in recorded]


def _missing(recorded: list[SagaStep], saga: LiveSaga) -> list[SagaStep]:
    """The recorded steps that may be in effect and that this run lacks."""
    # A step that was refused in this run does not account for the same call of an earlier run, which may have landed.
    own = [step for step in saga.steps if step.outcome is not CallOutcome.REFUSED]
    in_effect = [step for step in recorded if not step.leaves_no_effect]

    def is_repeated(step: SagaStep) -> bool:
        return any(same_call(step, other) for other in own)

    return [step for step in in_effect if not is_repeated(step)]


def _conflict(step: SagaStep, why: str) -> RollbackCause:
    return RollbackCause(kind=CauseKind.TERMINATED, step_no=step.no, message=f"{step.tool.name}: {why}")
