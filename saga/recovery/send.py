"""Sends to the writer of a saga's ledger: a decision, reopened steps, a rollback to begin, or a run to resume.

If the newest segment has closed, the sender starts the next one with the saga as it has read it. Of two senders, one
finds that id taken, and reads the saga again. So no segment starts from a state that is out of date.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from temporalio.client import Client, WorkflowExecution, WorkflowUpdateFailedError
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory, WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.chain import AuditSigner
from countermand.saga.audit.signatures import sign
from countermand.saga.execution.size_limits import slim
from countermand.saga.history.extract import DECIDE, REOPEN
from countermand.saga.history.load import Ledger, load, read_ledger, read_residuals
from countermand.saga.history.restore_markers import held_for_operator
from countermand.saga.history.segments import RUNNING, Segments, locate
from countermand.saga.history.temporal_queries import if_found, initial_state
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision, ResidualDecisionResult
from countermand.saga.ledger.events import Reopened
from countermand.saga.ledger.fold import apply
from countermand.saga.ledger.handover import HandBack, Handover, RecoveryTrigger
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import AUDITED_AS, RECOVERS, SETTLE_TYPE, SagaName, saga_id_of
from countermand.saga.model.reports import LASTING, UNFINISHED, CompensationStatus, RollbackCause, SagaReport, SagaState
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.settle import FIRST_ROUND, HAND_BACK, UNSIGNED, SettleSaga

DEFAULT_OPTIONS = SagaOptions()
"""The options of a later segment, as far as neither its saga nor its sender has any."""


class NoSuchResidual(CountermandError):
    """The saga has no residual at that step, or the decision is not possible for it."""


class ResidualsUnresponsive(CountermandError):
    """No worker responds for the saga's residuals; nothing was decided."""


async def start_segment(
    client: Client,
    segments: Segments,
    handover: Handover,
    *,
    task_queue: str = "",
    state: SagaState = SagaState.COMPENSATING,
) -> bool:
    """Start a saga's next segment, in this state. Returns False if another sender was first.

    ``task_queue`` is used only for a saga of which nothing is left.
    """
    try:
        await client.start_workflow(
            SettleSaga.run,
            # ``slim`` drops large arguments and results, which the undos then read from the histories or the record.
            handover.model_copy(update={"steps": slim(handover.steps)}),
            id=str(segments.next_id),
            task_queue=segments.task_queue or task_queue,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            search_attributes=initial_state(segments.name.saga_id, handover.options, handover.owner, state),
            memo={AUDITED_AS: handover.saga_id, RECOVERS: isinstance(handover.why, RecoveryTrigger)},
        )
    except WorkflowAlreadyStartedError:
        return False
    return True


def needs_resuming(segments: Segments) -> bool:
    """Whether a saga's newest segment has left work, and does not continue it: it was cut off, or is of 0.6."""
    return segments.is_settling and not _is_running_segment(segments.later[-1])


def _is_running_segment(run: WorkflowExecution) -> bool:
    return run.status is RUNNING and run.workflow_type == SETTLE_TYPE


async def resume(client: Client, segments: Segments) -> bool:
    """Continue a saga that ``needs_resuming`` in its next segment. Returns whether this call did."""
    for run in segments.later:
        if run.status is RUNNING:
            handle = client.get_workflow_handle(run.id, run_id=run.run_id)
            await if_found(handle.terminate(f"continued by {segments.next_id}"))
    # A workflow may have started its successor, or finished, before it was terminated.
    again = await locate(client, *segments.name)
    if again is None or not needs_resuming(again):
        return False
    if any(run.status is RUNNING for run in again.later):
        return await resume(client, again)

    ledger = await read_ledger(client, again)
    handover = ledger.saga.handover(await ledger.options(client, DEFAULT_OPTIONS))
    if isinstance(handover.why, RecoveryTrigger):
        # A run that a reset creates yields to the segment that exists by now.
        handover = handover.model_copy(update={"why": handover.why.model_copy(update={"run_id": ""})})
    return await start_segment(client, again, handover, state=again.state or SagaState.COMPENSATING)


async def locate_resumed(client: Client, name: str, execution: str | None = None) -> Segments | None:
    """Like ``locate``. If the saga's segment was cut off, the caller need not wait for the janitor to continue it."""
    segments = await locate(client, name, execution)
    if segments is None or not needs_resuming(segments):
        return segments
    await resume(client, segments)
    return await locate(client, *segments.name)


async def first_round(client: Client, segment: WorkflowExecution) -> SagaReport | None:
    """Wait until a segment has run the undos that could run at once. Returns its report then, if it can answer."""
    handle = client.get_workflow_handle(segment.id, run_id=segment.run_id)
    try:
        return await if_found(handle.execute_update(FIRST_ROUND, None, id=FIRST_ROUND, result_type=SagaReport))
    except WorkflowUpdateFailedError:
        # Temporal fails an update whose workflow closes first.
        if (await handle.describe()).status is RUNNING:
            raise
    except RPCError as error:
        # It takes no update while its task fails, as on a worker that lacks a tool.
        if error.status is not RPCStatusCode.FAILED_PRECONDITION:
            raise
    return None


async def after_first_round(client: Client, name: str, execution: str | None = None) -> SagaReport | None:
    """Wait until a saga's recovery or revocation has run the undos that could run at once, and return its report.

    The report is the final one if the saga has ended since. Returns None for an unknown saga.
    """
    pauses = Backoff(0.01, 5, factor=4).seconds()
    segments = await locate_resumed(client, name, execution)
    while segments is not None and segments.is_settling:
        if report := await first_round(client, segments.later[-1]):
            return report
        # The segment has just closed, or is stuck.
        await asyncio.sleep(next(pauses))
        segments = await locate_resumed(client, *segments.name)
    return segments and (await read_ledger(client, segments)).report()


async def load_after_first_round(client: Client, name: str, execution: str | None = None) -> Ledger | None:
    """Read a saga, once its recovery or revocation has run the undos that could run at once."""
    ledger = await load(client, name, execution)
    if ledger is None or ledger.saga.why is None:
        return ledger
    await after_first_round(client, *ledger.segments.name)
    return await load(client, *ledger.segments.name)


def check_has_ended(ledger: Ledger) -> None:
    """Raise an error that has an activity retried, if the saga's own workflow or its recovery may yet undo a step."""
    segments = ledger.segments
    is_open = segments.is_running or (segments.own is not None and ledger.saga.state in UNFINISHED)
    if is_open and not segments.later and ledger.saga.state not in LASTING:
        message = f"saga {ledger.saga.id} has not ended: try again once it has"
        raise ApplicationError(message, category=ApplicationErrorCategory.BENIGN)


async def reopen(
    client: Client,
    saga: SagaName,
    steps: Sequence[RecordedStep],
    cause: RollbackCause,
    *,
    task_queue: str = "",
    options: SagaOptions = DEFAULT_OPTIONS,
) -> None:
    """Make steps of a saga that has ended its residuals. Once they are resolved, it returns to the state that it had.

    Args:
        client: Connected with ``CountermandPlugin``.
        saga: The saga. Nothing else may be left of it.
        steps: The steps, as they have turned out to be.
        cause: What its report says, unless it has a cause already.
        task_queue: For a saga of which nothing is left.
        options: For its next segment, as far as the saga has none of its own.
    """
    while segments := await locate_resumed(client, *saga):
        ledger = await read_ledger(client, segments)
        # Its run may have been resumed since the caller has read it.
        check_has_ended(ledger)
        # After a restore, only an operator may start an undo, whatever is learned about the steps.
        reopened = slim(map(held_for_operator, steps) if ledger.saga.held else steps)
        if segments.is_settling:
            is_delivered = await _signal(client, segments.later[-1], reopened)
        else:
            known = apply(ledger.saga, Reopened(datetime.now(UTC), reopened))
            known = replace(known, cause=known.cause or cause)
            handover = known.handover(await ledger.options(client, options))
            is_delivered = await start_segment(client, segments, handover, task_queue=task_queue)
        if is_delivered:
            return


async def _signal(client: Client, segment: WorkflowExecution, steps: Sequence[RecordedStep]) -> bool:
    """Send reopened steps to a segment. Returns False if it has closed."""
    try:
        await client.get_workflow_handle(segment.id, run_id=segment.run_id).signal(REOPEN, steps)
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return False
    return True


async def hand_back(client: Client, ledger: Ledger, request: HandBack) -> None:
    """Have a saga's own workflow started again, unless another sender has changed the saga since it was read."""
    segments = ledger.segments
    if segments.is_settling:
        handle = client.get_workflow_handle(segments.later[-1].id, run_id=segments.later[-1].run_id)
        # The segment closes in place of an answer.
        with suppress(WorkflowUpdateFailedError):
            await if_found(handle.execute_update(HAND_BACK, request))
    elif ledger.saga.state in LASTING:
        # All steps are settled, so the segment needs neither them nor their tools.
        handover = replace(ledger.saga, by_name={}).handover(await ledger.options(client, DEFAULT_OPTIONS))
        handover = handover.model_copy(update={"hand_back": request})
        await start_segment(client, segments, handover, state=ledger.saga.state or SagaState.KEPT)
        await after_first_round(client, *segments.name)


async def decide(
    client: Client, saga_id: str, decision: ResidualDecision, signer: AuditSigner | None = None
) -> ResidualDecisionResult:
    """Decide one residual of a saga.

    Args:
        client: Connected with ``CountermandPlugin``.
        saga_id: The saga.
        decision: The decision.
        signer: Signs it, for a saga with ``SagaOptions.approver``. A client of the embedded servers has that key.

    Returns:
        The decision's result. Unless it is ``settled``, the step needs another decision.

    Raises:
        NoSuchResidual: The step has no residual, or the decision is not possible for it.
        ResidualsUnresponsive: No worker responds.
    """
    refusal = f"saga {saga_id!r} has no residuals to decide"
    segments = await locate_resumed(client, saga_id)
    if segments is None:
        raise NoSuchResidual(refusal)
    if segments.is_settling:
        try:
            if decided := await _send_decision(client, segments.later[-1], decision, signer):
                return decided
        except WorkflowUpdateFailedError as error:
            refusal = getattr(error.cause, "message", str(error.cause))
            if getattr(error.cause, "type", None) == UNSIGNED:
                raise NoSuchResidual(refusal) from error

    # No segment has taken the decision. If the step was dealt with before, report how.
    ledger = await load(client, *segments.name)
    if ledger is not None and (resolved := _result_if_resolved(ledger, decision)):
        return resolved
    raise NoSuchResidual(refusal)


async def _send_decision(
    client: Client, segment: WorkflowExecution, decision: ResidualDecision, signer: AuditSigner | None
) -> ResidualDecisionResult | None:
    """Returns None if the segment has closed. An update would wait for a worker for ever, so a query comes first."""
    handle = client.get_workflow_handle(segment.id, run_id=segment.run_id)
    held = await read_residuals(client, segment)
    if held is None:
        if (await handle.describe()).status is not RUNNING:
            return None
        raise ResidualsUnresponsive(
            f"no worker responds for the residuals of {saga_id_of(segment.id)}, so nothing was decided: start the "
            f"worker of task queue {segment.task_queue!r}, then decide again"
        )
    if signature := sign(decision.signed_content(held.saga.id), client, signer):
        decision = decision.model_copy(update={"signature": signature})
    return await if_found(handle.execute_update(DECIDE, decision, result_type=ResidualDecisionResult))


def _result_if_resolved(ledger: Ledger, asked: ResidualDecision) -> ResidualDecisionResult | None:
    """Say what has become of a step, if a later segment has resolved it. Past decisions only tell who has done that."""
    steps = [step for step in ledger.saga.steps if step.no == asked.step_no]
    if not steps or any(step.is_unresolved for step in steps):
        return None
    # After a reset, two steps may have one number.
    step = max(steps, key=lambda step: (step.in_effect, step.undo_no or 0))
    detail, choices = _resolution_of(step, ledger.saga.state)

    for past in reversed(ledger.saga.decisions):
        if past.settled and past.decision.step_no == step.no and past.decision.choice in choices:
            return ResidualDecisionResult(decision=past.decision, settled=True, detail=detail)
    if ledger.segments.later and step.undo_no and not step.in_effect:
        return ResidualDecisionResult(decision=asked, settled=True, detail="it was already undone")
    return None


def _resolution_of(step: RecordedStep, state: SagaState | None) -> tuple[str, set[ResidualAction]]:
    """The present state of a resolved step in words, and the decisions that lead to it."""
    if step.vouched_by and not step.in_effect:
        return "done by hand", {ResidualAction.DONE_BY_HAND}
    if not step.in_effect:
        return "undone", {ResidualAction.RETRY, ResidualAction.OVERWRITE}
    if step.compensation is CompensationStatus.UNCLEAR:
        return "its undo has run, and its answer is unclear", {ResidualAction.RETRY, ResidualAction.OVERWRITE}
    if step.is_conflict_accepted:
        return "kept: the other change stands", {ResidualAction.KEEP}
    if step.is_given_up:
        return "given up: it remains in effect", {ResidualAction.GIVE_UP}
    return f"accepted: the saga is {state}", {ResidualAction.ACCEPT}
