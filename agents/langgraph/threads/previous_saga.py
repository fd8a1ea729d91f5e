# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false
"""What a new run does with the saga that its thread's checkpoint names.

New input ends that saga (``catch_up``). Input that resumes the checkpoint's run continues the saga (``resume``), which
may have ended meanwhile::

    the saga                       the resumed run
    never began                    begins it, under the same id
    is open                        takes it over
    has committed                  gets the results of its calls; a new call is a step of another saga
    is kept, or past its pivot     opens it again, and takes it over
    was rolled back                raises ``SagaRolledBack``, unless the checkpoint precedes all of its calls

A transaction may have started a saga before its run begins: in a block after an effect, or with an idempotency key.
``progress()`` only reads a saga, whereas ``resume()`` takes it over; both return None if the saga does not exist.
"""

from contextlib import suppress
from datetime import UTC, datetime
from itertools import takewhile

from langgraph.types import StateSnapshot

from countermand.agents.langgraph.calls.waits import is_for_pending
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.threads.thread import (
    REMEMBERED,
    CheckpointSagaRef,
    StartingCheckpoint,
    without_repeats,
)
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.audit.entries import digest
from countermand.saga.idempotency.requests import next_attempt
from countermand.saga.model.errors import CountermandError, SagaRolledBack
from countermand.saga.model.ids import REQUEST, RUN
from countermand.saga.model.reports import (
    LASTING,
    UNDONE,
    UNFINISHED,
    CauseKind,
    RollbackCause,
    SagaReport,
    SagaState,
    can_go_forward,
    is_unresolved,
    keeps_calls,
    undid_nothing,
)
from countermand.saga.recovery.following import awaits_decision
from countermand.saga.recovery.namespace import retention
from countermand.saga.recovery.revoking import revoked_among
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.saga.workflows.messages import ResumeState, TransactionResult
from countermand.tools.adapters.saga_tool import error_in

_NEW_INPUT = RollbackCause(kind=CauseKind.NOT_COMMITTED, message="the thread got new input before the run had ended")


async def awaits_provider(transaction: Transaction, state: StateSnapshot, saga_ref: CheckpointSagaRef) -> bool:
    """Whether the thread's saga is open, and its run is interrupted for nothing but steps whose results come later."""
    if not state.interrupts or not all(map(is_for_pending, state.interrupts)):
        return False
    last_answers = takewhile(lambda message: message.type != "ai", reversed(state.values["messages"]))
    if any(map(error_in, last_answers)):
        # Say a middleware has answered a parallel call with an error. ``CompletionTracker`` looks for such answers only
        # at the end of the messages, so behind a new message that call would not count as refused.
        return False
    return await is_open(transaction, saga_ref)


async def is_open(transaction: Transaction, saga_ref: CheckpointSagaRef) -> bool:
    """Whether a transaction could continue the saga of a checkpoint."""
    if saga_ref.saga == transaction.saga_client.id or transaction.saga_client.started:
        # A transaction has one saga, so it can only continue a run that has paused within that saga.
        return saga_ref.run in transaction.run_state.graphs.paused
    progress = await transaction.saga(saga_ref.saga).progress()
    return progress is not None and progress.ended is None


async def is_over(transaction: Transaction, saga_ref: CheckpointSagaRef) -> bool:
    """Whether a run from a checkpoint would begin a saga of its own, as a regenerated answer does."""
    progress = await transaction.saga(saga_ref.saga).progress()
    if progress is None:
        return True
    return progress.ended is not None and progress.ended.report.state in LASTING | UNDONE


# New input.


async def catch_up(transaction: Transaction, saga_ref: CheckpointSagaRef) -> tuple[list[SagaReport], CheckpointSagaRef]:
    """Prepare a thread for new input: end its last saga, and find out what has happened to its earlier ones.

    A rollback may have finished since the thread's last run, or an operator may have revoked a saga. Unless the thread
    learns of that, its model still tells the user that the flight is booked.

    Returns:
        The reports for which the thread needs a notice, and the thread's updated saga ref.
    """
    ended = await _continue_or_end(transaction, saga_ref)
    client = await transaction.engine.client()
    # By saga. Of two reports of one saga, the later one counts.
    news = {report.id: report for report in ended}

    unresolved: list[str] = []
    just_unresolved = [report.id for report in ended if is_unresolved(report)]
    for saga_id in without_repeats(*saga_ref.unresolved, *just_unresolved):
        with suppress(SagaNotFound):
            report = await _current_report(transaction, saga_id)
            # A saga that needs an operator is in both lists: its rollback is over, but its report may still change.
            if report.state not in UNFINISHED:
                news[report.id] = report
            if report.state in UNFINISHED or await awaits_decision(client, saga_id):
                unresolved.append(saga_id)

    # A saga without steps has nothing that could be revoked.
    just_committed = [report.id for report in news.values() if report.steps and report.state in LASTING]
    committed = [*saga_ref.committed, *just_committed][-REMEMBERED:]
    if committed:
        for revoked in await revoked_among(client, committed):
            news[revoked.id] = revoked
            if is_unresolved(revoked):
                unresolved.append(revoked.id)

    for report in news.values():
        transaction.earlier.release_undone(report)
    still_committed = tuple(saga_id for saga_id in committed if saga_id not in news or news[saga_id].state in LASTING)
    # The approvals that a fork has required (``asks``) apply only until the thread's next message.
    saga_ref = saga_ref.model_copy(update={"committed": still_committed, "unresolved": tuple(unresolved), "asks": ()})
    return [report for report in news.values() if _needs_notice(report)], saga_ref


def _needs_notice(report: SagaReport) -> bool:
    """Whether a saga has not done all that its run's messages say: it was rolled back, or kept unfinished."""
    return report.state is not SagaState.COMMITTED and not undid_nothing(report)


async def _continue_or_end(transaction: Transaction, saga_ref: CheckpointSagaRef) -> list[SagaReport]:
    """Continue the thread's saga if it waits for a message, or else end it. Returns its report if it has ended."""
    remote = transaction.saga(saga_ref.saga)
    if saga_ref.may_stay_open and not transaction.saga_client.started and await remote.progress_if_awaiting_message():
        progress = await remote.resume(force=False)
        if progress is not None and progress.awaits_message:
            transaction.earlier.inherit(saga_ref.earlier)
            await transaction.adopt(remote, progress)
            return []

    ended = await remote.end(_NEW_INPUT)
    # If the last run had no saga, only its saga ref says what the thread has spent and read.
    transaction.earlier.inherit(ended.session if ended else saga_ref.earlier)
    return [ended.report] if ended else []


# A run that is resumed.


async def resume(transaction: Transaction, origin: StartingCheckpoint) -> CheckpointSagaRef:
    """Make the checkpoint's saga the transaction's. If that saga was rolled back, so is the transaction.

    Returns:
        The thread's updated saga ref.

    Raises:
        CountermandError: The transaction already has another saga, or the checkpoint is too old to tell.
        RunInProgress: The input is an answer, and another run is at work in that saga.
    """
    saga_ref = origin.saga_ref
    # A transaction has one saga. If it has begun one, it must have no calls yet, and the run must need no other. That
    # is so for an answer which is regenerated with a new idempotency key.
    if transaction.saga_client.started and (transaction.calls.rows or not await is_over(transaction, saga_ref)):
        raise CountermandError(
            "a run that is resumed continues its own saga, but this transaction() already has another: resume the "
            "run before the block's first effect, in a block without an idempotency_key"
        )

    remote = transaction.saga(saga_ref.saga)
    progress = await remote.resume(force=not origin.is_answered)
    transaction.earlier.inherit(saga_ref.earlier)
    if progress is not None and _may_reopen(progress) and not transaction.saga_client.started:
        if second := await _second_saga_of_0_6(transaction, remote.id):
            return await resume(transaction, origin.with_saga_ref(saga=second, finishes=remote.id))
        # A run that names a checkpoint of a kept or an accepted saga is a replay.
        if not origin.is_named or (await _current_report(transaction, remote.id)).state not in LASTING:
            await remote.reopen()
        progress = await remote.resume(force=True)

    if progress is None:
        return await _resume_without_saga(transaction, origin)
    if progress.ended is not None:
        return await _resume_ended(transaction, origin, progress, progress.ended)
    await transaction.adopt(remote, progress)
    if not progress.paused:
        # An earlier resume has crashed before it could tell which of the paused tasks have continued.
        transaction.run_state.unfinished.dismiss_waiting(saga_ref.run)
    return saga_ref


def _may_reopen(progress: ResumeState) -> bool:
    """Whether a saga has ended so that its run can continue in it: it was kept, or has stopped after its pivot."""
    if progress.ended is None or _has_dropped_calls(progress, progress.ended):
        return False
    return can_go_forward(progress.ended.report) or keeps_calls(progress.ended.report)


async def _second_saga_of_0_6(transaction: Transaction, saga_id: str) -> str | None:
    """The saga in which release 0.6 has resumed a stopped run, if it has. That one knows all the run's calls."""
    for second in (f"{saga_id}-rest", f"{RUN}{digest(saga_id)[-32:]}"):
        if await transaction.saga(second).progress() is not None:
            return second
    return None


async def _resume_without_saga(transaction: Transaction, origin: StartingCheckpoint) -> CheckpointSagaRef:
    """Resume a run whose saga Temporal does not have: the run had no step, or its history was deleted."""
    saga_ref = origin.saga_ref
    if saga_ref.finishes:
        # The second saga of 0.6 had no step.
        return await resume(transaction, origin.with_saga_ref(saga=saga_ref.finishes, finishes=""))

    age = datetime.now(UTC) - origin.written
    if age > await retention(await transaction.engine.client()):
        raise CountermandError(
            "the checkpoint is older than Temporal's retention period, so its effects may have been undone: send "
            "new input"
        )
    if not transaction.saga_client.started:
        transaction.switch_to(transaction.saga(saga_ref.saga))
    return saga_ref


async def _resume_ended(
    transaction: Transaction, origin: StartingCheckpoint, progress: ResumeState, ended: TransactionResult
) -> CheckpointSagaRef:
    """Resume a run whose saga has ended. The table at the top of this module has the cases."""
    saga_ref = origin.saga_ref
    report = ended.report
    if _may_have_changed(report):
        report = await _current_report(transaction, saga_ref.saga)

    if report.state in LASTING and not _has_dropped_calls(progress, ended):
        transaction.earlier.inherit(ended.session)
        transaction.run_state.load_for_replay(progress, saga_ref.saga)
        return saga_ref.model_copy(update={"committed": without_repeats(*saga_ref.committed, saga_ref.saga)})

    if saga_ref.finishes:
        # The run can't start over, since the effects of its first saga remain.
        raise SagaRolledBack(await _current_report(transaction, saga_ref.finishes))

    is_all_undone = ended.report.state is SagaState.COMPENSATED
    if undid_nothing(report) or (is_all_undone and _precedes_calls(origin, progress)):
        await _start_over(transaction, saga_ref)
        return saga_ref

    if transaction.saga_client.started:
        raise SagaRolledBack(report)
    # With that saga as its own, the transaction reports the rollback as it would any other.
    transaction.switch_to(transaction.saga(saga_ref.saga))
    transaction.saga_client.ended = ended.model_copy(update={"report": report})
    return saga_ref


def _may_have_changed(report: SagaReport) -> bool:
    """Whether a saga's report must be read again, since an operator may have revoked or resolved it after its end."""
    if keeps_calls(report):
        return True
    # A saga that was held after the restore of a backup stays stopped for its run, whatever an operator decides. A
    # resumed run would repeat calls that the operator has accepted.
    was_restored = report.cause is not None and report.cause.kind is CauseKind.RESTORED
    return report.state is SagaState.NEEDS_ATTENTION and not was_restored


async def _start_over(transaction: Transaction, saga_ref: CheckpointSagaRef) -> None:
    """Let a run begin another saga. If the last one had a key, a later delivery of that request must find this one."""
    if not saga_ref.saga.startswith(REQUEST) or transaction.saga_client.started:
        return
    attempt = transaction.saga(next_attempt(saga_ref.saga))
    if await attempt.progress() is None:
        transaction.switch_to(attempt)


async def _current_report(transaction: Transaction, saga_id: str) -> SagaReport:
    saga = await read_saga(await transaction.engine.client(), saga_id)
    return saga.as_report()


def _has_dropped_calls(progress: ResumeState, ended: TransactionResult) -> bool:
    """Whether a stopped saga has dropped a queued call. The graph takes that call for made, and would not repeat it."""
    if ended.report.state is SagaState.COMMITTED:
        return False
    queued = [row for row in RunState.of(progress).calls.rows if row.traits.uses_outbox]
    return any(
        not (row.identity in progress.done or row.committed_in or (row.refusal and not row.done)) for row in queued
    )


def _precedes_calls(origin: StartingCheckpoint, progress: ResumeState) -> bool:
    """Whether the checkpoint predates all calls of its saga."""
    # A checkpoint also holds the results of the next superstep's finished tasks.
    last_known_step = origin.step + 1 + origin.edits

    def is_later(row: CallRow) -> bool:
        if not row.position:
            # A block has made this call outside the graph, so no run would make it again.
            return False
        outermost = row.position[0]
        return outermost.graph == origin.saga_ref.run and outermost.step > last_known_step

    return all(map(is_later, RunState.of(progress).calls.rows))
