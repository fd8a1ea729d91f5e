"""Starts, resumes, pauses, cancels and watches a batch.

People run the same file again after a crash, or after correcting some lines, and no line may take effect twice. So each
command reads the batch's snapshot, computes the new state, and starts the batch workflow with it. None of this needs a
worker. A command that brings its own worker can therefore start it last, and runs nothing if its input is refused.
"""

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from temporalio.client import (
    Client,
    WorkflowExecution,
    WorkflowExecutionStatus,
    WorkflowFailureError,
    WorkflowQueryFailedError,
    WorkflowQueryRejectedError,
)
from temporalio.common import Priority, QueryRejectCondition
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError

from countermand.agents.batch.amendments import BatchAmendment, amend
from countermand.agents.batch.batch_file import MAX_LINES, InvalidBatchLine
from countermand.agents.batch.lines import BatchLine, split_into_pages, store_pages
from countermand.agents.batch.outcomes import read_result
from countermand.agents.batch.snapshot import (
    BatchNotFound,
    BatchSnapshot,
    handle_of,
    read_changes,
    read_snapshot,
    read_start_state,
    with_changes,
)
from countermand.agents.batch.state import (
    CANCELLED,
    MAX_ATTEMPTS,
    BatchSettings,
    BatchState,
    BatchStatus,
    EndedAttempt,
    status_of,
)
from countermand.agents.batch.workflow import BatchWorkflow, ProgressCursor
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.audit.entries import digest
from countermand.saga.history.owners import ownership_of_session
from countermand.saga.history.restore_markers import was_stopped
from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.temporal_queries import bounded_gather, if_found, owned_by, quoted
from countermand.saga.idempotency.requests import check_key
from countermand.saga.model.errors import CountermandError, IdempotencyError
from countermand.saga.model.ids import BATCH, BATCH_QUEUE, RESERVED
from countermand.saga.model.types import Principal
from countermand.saga.recovery.stuck import StuckCause, why_stuck

QUERY_TIMEOUT = timedelta(seconds=5)

_PROGRESS_EVERY = 1.0
"""Seconds between two queries, each of which is a task for the batch workflow's busy worker."""

_SNAPSHOT_EVERY = 5.0
"""Seconds between two snapshots of a batch that is paused, and has lines running."""

_WORKER_WITHIN = timedelta(seconds=6)
"""Longer than a task waits for the worker that last had its workflow."""

_RESTARTING = "it is being resumed"
_RESTARTS_WITHIN = timedelta(minutes=1)
"""How long a batch that was terminated to apply new settings counts as restarting, not as paused."""

_REMOVED = "its line was removed from the batch's file"


class BatchConflict(CountermandError):
    """The batch's id is reserved, or the batch can't be run with these lines now."""


class LinesAlreadyExecuted(BatchConflict):
    """A corrected file changes lines that may already have effects; ``refused`` lists them."""

    def __init__(self, refused: tuple[InvalidBatchLine, ...]) -> None:
        super().__init__("; ".join(f"line {line.number}: {line.reason}" for line in refused))
        self.refused = refused


def queue_of_batches(task_queue: str) -> str:
    """The task queue for batch workflows, which a worker serves in addition to its own, with separate slots."""
    return f"{task_queue}{BATCH_QUEUE}"


def check_batch_id(batch_id: str) -> None:
    """Refuse an id whose sagas would have the ids of Countermand's other workflows.

    Raises:
        BatchConflict: The id is reserved.
    """
    if batch_id in RESERVED:
        raise BatchConflict(
            f"batch id {batch_id!r} is reserved, as are {', '.join(sorted(RESERVED - {batch_id}))}: choose another one"
        )


async def batch_of_request(
    client: Client, key: str, lines: Sequence[BatchLine], *, application: str, principal: Principal
) -> str:
    """Return the batch id for an idempotency key. Unlike a named batch, such a batch can't be corrected.

    Raises:
        IdempotencyError: The key was used for other lines.
    """
    request = digest([application, principal.tenant, principal.user, check_key(key)])
    batch_id = f"batch-{request[-32:]}"
    began = await read_start_state(client, batch_id)
    # A reference has the digests of the batch's pages, so it differs if any line does.
    if began is not None and began.batch != split_into_pages(batch_id, lines).ref:
        raise IdempotencyError(key)
    return batch_id


# Starting and resuming.


async def start(
    client: Client,
    batch_id: str,
    lines: Sequence[BatchLine],
    settings: BatchSettings,
    *,
    task_queue: str,
    retry: Collection[TurnOutcome] = (),
) -> bool:
    """Run a file as a batch; no line takes effect twice. Returns whether any line was left to run.

    If the batch is known, this runs the lines that the file corrects or adds, and those that never ended. A running
    line that the file omits is cancelled.

    Args:
        client: Connected with ``CountermandPlugin``.
        batch_id: The batch's id, with which the ids of its sagas begin.
        lines: At least one.
        settings: How they are run.
        task_queue: The task queue of the batch and its sagas; see ``queue_of_batches``.
        retry: Lines with these outcomes run again even if they are unchanged.

    Raises:
        BatchConflict: The batch is running with other lines, or would have too many.
        LinesAlreadyExecuted: Corrected lines already had their effects.
    """
    if await ownership_of_session(client, batch_id):
        # The sagas of both are found by this name.
        raise BatchConflict(f"batch id {batch_id!r} is the name of a conversation: choose another one")
    while True:
        run = await _newest_run(client, batch_id)
        try:
            known = await read_snapshot(client, batch_id)
        except BatchNotFound:
            known = None
            await _check_no_line_runs(client, batch_id)

        amendment = amend(known.lines if known else (), lines)
        _check_amendment(batch_id, known, amendment)
        ref, pages = split_into_pages(batch_id, amendment.lines)
        state = known.state.model_copy(update={"batch": ref}) if known else BatchState(batch=ref, settings=settings)
        if amendment.adds_lines:
            # These lines may have run so long ago that only their records are left.
            changes = await read_changes(client, state, amendment.lines)
            state = with_changes(state, changes)
            amendment = amendment.compared_with(changes)
        if refused := amendment.refused(state):
            raise LinesAlreadyExecuted(refused)

        state = amendment.apply(state).retrying(retry)
        _check_attempts(state)
        await store_pages(client, pages, task_queue=task_queue)
        if await _replace_workflow(client, known, state, settings, run=run, task_queue=task_queue):
            await _cancel_sagas(client, [state.running[index] for index in state.omitted if index in state.running])
            return bool(state.queue or state.running)


async def resume(
    client: Client, batch_id: str, *, retry: Collection[TurnOutcome] = (), changes: Mapping[str, object] | None = None
) -> bool:
    """Continue a batch with its stored lines. Returns whether any line was left to run.

    Args:
        client: Connected with ``CountermandPlugin``.
        batch_id: The batch.
        retry: Lines with these outcomes run again.
        changes: New values for fields of its ``BatchSettings``. Its earlier ``limit`` no longer applies.

    Raises:
        BatchNotFound: There is none.
        BatchConflict: There would be too many attempts at its lines.
    """
    while True:
        run = await _newest_run(client, batch_id)
        known = await read_snapshot(client, batch_id)
        settings = known.state.settings.model_copy(update={"limit": None, **(changes or {})})
        state = known.state.retrying(retry)
        _check_attempts(state)
        if await _replace_workflow(client, known, state, settings, run=run, task_queue=known.run.task_queue):
            return bool(state.queue or state.running)


async def _newest_run(client: Client, batch_id: str) -> WorkflowExecution | None:
    """A batch workflow's newest run, if any. Raises ``BatchConflict`` if a restore has stopped that run."""
    run = await describe_workflow(client, f"{BATCH}{batch_id}")
    if await was_stopped(client, run):
        raise BatchConflict(
            f"batch {batch_id!r} was running in a backup that was restored, so any of its lines may have run: find "
            "them with 'countermand saga reconcile', and run the others as another --batch"
        )
    return run


async def _check_no_line_runs(client: Client, batch_id: str) -> None:
    """Raise ``BatchConflict`` if a batch whose history has expired has a running line, which has no record yet."""
    query = f"WorkflowId STARTS_WITH {quoted(f'{batch_id}/')} AND ExecutionStatus = 'Running'"
    async for saga in client.list_workflows(query, limit=1):
        raise BatchConflict(f"saga {saga.id} is still running: run the file again when it has ended")


def _check_amendment(batch_id: str, known: BatchSnapshot | None, amendment: BatchAmendment) -> None:
    if known is not None and known.is_active and amendment.changes(known.state):
        raise BatchConflict(
            f"batch {batch_id!r} is running with other lines: pause it first ('countermand batch pause {batch_id}')"
        )
    if len(amendment.lines) > MAX_LINES:
        raise BatchConflict(
            f"batch {batch_id!r} would have {len(amendment.lines):,} lines, but the limit is {MAX_LINES:,}: "
            "choose another --batch"
        )


def _check_attempts(state: BatchState) -> None:
    """Refuse a run after which the batch workflow's state could be too large for a payload."""
    attempts = len(state.ended) + len(state.running) + len(state.queue)
    if attempts > MAX_ATTEMPTS:
        raise BatchConflict(
            f"batch {state.batch.id!r} would have {attempts:,} attempts at its lines, but the limit is "
            f"{MAX_ATTEMPTS:,}: run the lines that are left as another batch"
        )


async def _replace_workflow(
    client: Client,
    known: BatchSnapshot | None,
    state: BatchState,
    settings: BatchSettings,
    *,
    run: WorkflowExecution | None,
    task_queue: str,
) -> bool:
    """Start a batch workflow after ``run``. Returns False if ``state`` may be stale, and has to be read again."""
    if known is not None and _changes_nothing(known, state, settings):
        return True
    if run is not None and run.status is WorkflowExecutionStatus.RUNNING:
        # Until it has closed, it may start lines that ``state`` lacks.
        await if_found(client.get_workflow_handle(run.id, run_id=run.run_id).terminate(reason=_RESTARTING))
        return False
    newest = await describe_workflow(client, f"{BATCH}{state.batch.id}")
    if newest is not None and (run is None or newest.run_id != run.run_id):
        # Another client has started the batch meanwhile.
        return False

    try:
        await client.start_workflow(
            BatchWorkflow.run,
            state.restarted(settings),
            id=f"{BATCH}{state.batch.id}",
            task_queue=task_queue,
            search_attributes=owned_by(settings.options, settings.principal),
            # Batches share busy workers equally, however long they are.
            priority=Priority(fairness_key=state.batch.id),
        )
    except WorkflowAlreadyStartedError:
        return False
    return True


def _changes_nothing(known: BatchSnapshot, state: BatchState, settings: BatchSettings) -> bool:
    """Whether the batch's workflow already does what a new one would, or has finished."""
    before = known.state
    has_same_work = (state.batch, state.queue, state.omitted) == (before.batch, before.queue, before.omitted)
    if known.is_active:
        return has_same_work and settings == before.settings and settings.limit is None
    return has_same_work and not state.queue and not state.running


# Stopping.


async def pause(client: Client, batch_id: str, reason: str = "by an operator") -> None:
    """Start no more lines; running lines continue. A batch that is not running stays as it is."""
    await if_found(handle_of(client, batch_id).terminate(reason=reason))


async def cancel(client: Client, batch_id: str, reason: str) -> set[str]:
    """Start no more lines, and ask the running ones to roll back. Returns their sagas; raises ``BatchNotFound``."""
    if not reason.startswith(CANCELLED):
        reason = f"{CANCELLED}: {reason}"
    await pause(client, batch_id, reason)
    cancelled: set[str] = set()
    # Temporal may start a line that the batch workflow asked for just before it was terminated.
    while running := set((await read_snapshot(client, batch_id)).state.running.values()) - cancelled:
        await _cancel_sagas(client, running, reason)
        cancelled |= running
    return cancelled


async def _cancel_sagas(client: Client, sagas: Collection[str], reason: str = _REMOVED) -> None:
    await bounded_gather(lambda saga: if_found(client.get_workflow_handle(saga).cancel(reason=reason)), sagas)


# Reading.


async def status(client: Client, batch_id: str) -> BatchStatus:
    """The status of a batch. Raises as ``read_snapshot``."""
    return status_of((await read_snapshot(client, batch_id)).state)


async def lacks_worker(client: Client, workflow_ids: Collection[str]) -> bool:
    """Whether a batch workflow or a line has had a task for some seconds that no worker takes."""
    examined = await bounded_gather(lambda workflow_id: why_stuck(client, workflow_id, _WORKER_WITHIN), workflow_ids)
    return any(stuck is not None and stuck.cause is StuckCause.NO_WORKER for stuck in examined)


async def has_worker(client: Client, batch_id: str) -> bool:
    """Whether a worker responds for the batch's workflow. Also True if that workflow is closed and needs none."""
    try:
        await handle_of(client, batch_id).query(
            BatchWorkflow.progress,
            ProgressCursor(),
            reject_condition=QueryRejectCondition.NOT_OPEN,
            rpc_timeout=QUERY_TIMEOUT,
        )
    except WorkflowQueryRejectedError:
        return True
    except RPCError:
        return False
    return True


async def watch(client: Client, batch_id: str) -> AsyncGenerator[tuple[BatchStatus, list[EndedAttempt]]]:
    """Yield a batch's status with the attempts that have ended or changed since the last one.

    This ends when no line is left to start, or the batch is paused, and all lines have ended. If an operator has
    paused the batch, a line that waits, as for an approval, is not waited for.

    Raises:
        BatchNotFound: There is none.
    """
    yielded: set[EndedAttempt] = set()

    def only_new(attempts: Collection[EndedAttempt]) -> list[EndedAttempt]:
        new = [attempt for attempt in attempts if attempt not in yielded]
        yielded.update(new)
        return new

    while True:
        async for now, ended in _watch_workflow(client, batch_id):
            yield now, only_new(ended)

        snapshot = await read_snapshot(client, batch_id)
        now = status_of(snapshot.state)
        yield now, only_new([*snapshot.state.ended])
        if snapshot.is_active or _is_restarting(snapshot):
            await asyncio.sleep(_PROGRESS_EVERY)
            continue
        working = [saga for saga in snapshot.state.running.values() if saga not in now.waits]
        if not working:
            return
        await wait_for_lines(client, working, seconds=_SNAPSHOT_EVERY)


def _is_restarting(batch: BatchSnapshot) -> bool:
    closed = batch.run.close_time
    return batch.state.paused == _RESTARTING and closed is not None and datetime.now(UTC) - closed < _RESTARTS_WITHIN


async def wait_for_lines(client: Client, sagas: Collection[str], *, seconds: float) -> bool:
    """Wait until the sagas of some lines have closed, and return whether they have within the time."""
    try:
        await asyncio.wait_for(bounded_gather(lambda saga: read_result(client, saga), sagas), seconds)
    except TimeoutError:
        return False
    return True


async def _watch_workflow(client: Client, batch_id: str) -> AsyncGenerator[tuple[BatchStatus, Sequence[EndedAttempt]]]:
    """Query a batch workflow for as long as it runs. That costs much less than a snapshot."""
    handle = handle_of(client, batch_id)
    cursor = ProgressCursor()
    while True:
        # No worker may be available, or Temporal may be restarting.
        with suppress(RPCError, WorkflowQueryFailedError):
            run = await if_found(handle.describe())
            if run is None or run.status is not WorkflowExecutionStatus.RUNNING:
                return
            progress = await handle.query(BatchWorkflow.progress, cursor, rpc_timeout=QUERY_TIMEOUT)
            cursor = progress.cursor
            yield progress.status, progress.ended

        # Waiting for the result ends the pause early if the batch workflow ends.
        try:
            await asyncio.wait_for(handle.result(), _PROGRESS_EVERY)
        except RPCError:
            await asyncio.sleep(_PROGRESS_EVERY)
        except (TimeoutError, WorkflowFailureError):
            continue
