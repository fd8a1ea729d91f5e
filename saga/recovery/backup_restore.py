"""After a restore: stop everything that was under way in the backup, and hold its sagas for an operator.

Say a backup is taken at noon, while an order has charged a card. At 12:01 the order ships and commits. After a restore,
Temporal shows the order open again: continuing it could ship twice, and undoing it would refund a shipped order. What
a workflow did after the backup is unknown, so an operator has to decide.

Nothing here needs a worker or the code of a tool, and every part can be repeated.

A held saga gets a new segment, which runs no undo until an operator decides.
"""

import asyncio
import re
import uuid
from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import compress
from typing import Any

from temporalio.client import Client, WorkflowExecution, WorkflowExecutionDescription, WorkflowExecutionStatus
from temporalio.service import RPCError

from countermand.saga.audit.entries import SagaAuditEntries
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.extract import sealed
from countermand.saga.history.load import all_steps, read_ledger
from countermand.saga.history.release_0_6 import TYPES_OF_0_6
from countermand.saga.history.restore_markers import RESTORED, STOPPED, after_backup, held_for_operator
from countermand.saga.history.runs import ClosedSaga, describe_workflow, read_closed, read_closed_since, read_execution
from countermand.saga.history.segments import Segments, locate, locate_by_run
from countermand.saga.history.shared_lists import wait_until_lists_are_current
from countermand.saga.history.temporal_queries import (
    SAGA_STATE,
    StoredData,
    bounded_gather,
    if_found,
)
from countermand.saga.ledger.fold import apply
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.locks.activities import restore_locks
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import DECLARE_RESTORE, CountermandError
from countermand.saga.model.ids import BATCH_TYPE, COMPLETION, LATE, SETTLE_TYPE, SagaName, saga_id_of
from countermand.saga.model.policy import ReserveLimit
from countermand.saga.model.reports import LASTING, CauseKind, CompensationStatus, RollbackCause, SagaState
from countermand.saga.model.types import CallOutcome, FrozenModel, SagaOptions
from countermand.saga.records.reservations import LimitReservation
from countermand.saga.records.sealing import append_closed
from countermand.saga.records.store import records_of
from countermand.saga.recovery.janitor import LEFT_UNFINISHED, scheduled_appends
from countermand.saga.recovery.send import start_segment
from countermand.saga.recovery.stuck import WORKFLOW_TYPES
from countermand.saga.recovery.terminated_saga import needs_recovery

_RUNNING = WorkflowExecutionStatus.RUNNING
_ENDED = {*LASTING, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED}

_STARTERS = ("ChatSession", BATCH_TYPE, "RevocationJob")
"""The workflows that start sagas or revocations."""

_UNDER_WAY = (
    "ExecutionStatus = 'Running' AND (SagaState IN ('open', 'compensating', 'needs_attention') "
    f"OR WorkflowType IN {(*_STARTERS, SETTLE_TYPE, *TYPES_OF_0_6)} "
    f"OR WorkflowId STARTS_WITH '{LATE}' OR WorkflowId STARTS_WITH '{COMPLETION}')"
)

_OF_THE_USER = f"ExecutionStatus = 'Running' AND WorkflowType NOT IN {(*WORKFLOW_TYPES, *TYPES_OF_0_6)}"

_DELIVERY_ID = re.compile(rf"(?:{LATE}|{COMPLETION})(.+):([0-9a-f]{{8}}):\d+/")
"""Matches the id of a workflow that delivers a late result or a completion, and captures its saga's name."""

_APPEND_ARGUMENTS: list[Any] = [SagaAuditEntries, ClosedSaga | None]

_WORKER_TIMEOUT_SECONDS = 3
"""Seconds to wait for a worker to take a test task."""

_SHARD_SKEW_SECONDS = 1.5
"""How much later than a marker Temporal may list the workflows of its other shards."""

_CHECKED_SAGAS = 500
_CHECKED_AT_START = 20
"""How many open sagas ``doctor``, and a worker that starts, compare with their records. One that differs is enough."""


class PostRestoreReport(FrozenModel):
    """The ids of the sagas that wait for an operator, and of the conversations, batches and jobs that were stopped."""

    sagas: tuple[str, ...]
    stopped: tuple[str, ...]


async def check_no_workers(client: Client, task_queue: str) -> None:
    """Raise ``CountermandError`` if a worker serves this queue, or that of a workflow under way.

    Temporal still lists a worker for minutes after it has stopped, so this sends each queue a no-op task instead.
    """
    await wait_until_lists_are_current(client)
    busy_queues = {run.task_queue async for run in client.list_workflows(_UNDER_WAY)}
    queues = sorted({task_queue, *busy_queues})
    tasks = [
        await client.start_workflow(
            StoredData.run,
            None,
            id=f"countermand/anyone/{uuid.uuid4().hex}",
            task_queue=queue,
            execution_timeout=timedelta(minutes=5),
        )
        for queue in queues
    ]
    await asyncio.sleep(_WORKER_TIMEOUT_SECONDS)
    for task in tasks:
        await if_found(task.terminate())

    for queue, task in zip(queues, tasks, strict=True):
        async for event in task.fetch_history_events():
            # Only a workflow task that a worker has taken has an identity.
            if worker := event.workflow_task_started_event_attributes.identity:
                raise CountermandError(
                    f"process {worker} still serves the task queue {queue!r}: stop all workers and applications, "
                    "then run this again"
                )


async def hold_everything(client: Client) -> PostRestoreReport:
    """Hold every unfinished saga for an operator, and terminate the workflows that could start sagas or effects.

    The user's own workflows are not terminated unless they are known to have a saga. The busy ones get a signal.

    Temporal lists a new workflow only after a delay, so this repeats until a round finds nothing left to do.
    """
    held: dict[SagaName, str] = {}
    stopped: set[str] = set()
    while True:
        await wait_until_lists_are_current(client)
        await asyncio.sleep(_SHARD_SKEW_SECONDS)
        runs = await _unfinished_workflows(client)
        active = _those_that_may_act(runs)
        starters = {run.id for run in active if run.workflow_type in _STARTERS}
        others = [run for run in active if run.id not in starters]

        closed = [run for run in runs if run.status is not _RUNNING]
        sagas = [*filter(needs_recovery, await _sagas_of(client, closed)), *await _sagas_of(client, others)]
        to_hold = {saga.name: saga for saga in sagas if saga.name not in held}
        # Holding a saga replaces its segment, and the new one must keep running.
        to_stop = {run.id for run in others if run.workflow_type != SETTLE_TYPE}

        await bounded_gather(partial(_stop, client), starters)
        await bounded_gather(partial(_hold, client), to_hold.values())
        # A saga is stopped only after it is held, or the janitor could undo it.
        await bounded_gather(partial(_stop, client), to_stop)

        if not (starters or to_hold or to_stop):
            await bounded_gather(partial(_notify, client), filter(_is_busy, await _describe_all(client, _OF_THE_USER)))
            return PostRestoreReport(sagas=tuple(sorted(held.values())), stopped=tuple(sorted(stopped)))
        held |= {name: saga.id for name, saga in to_hold.items()}
        stopped.update(starters)


async def _unfinished_workflows(client: Client) -> list[WorkflowExecutionDescription]:
    """Describe the workflows that are under way, and the closed workflows whose saga may not have ended."""
    users = await _describe_all(client, _OF_THE_USER)
    recorded = await bounded_gather(partial(_has_only_record, client), users)
    return [*await _describe_all(client, f"({_UNDER_WAY}) OR {LEFT_UNFINISHED}"), *compress(users, recorded)]


async def _describe_all(client: Client, query: str) -> list[WorkflowExecutionDescription]:
    listed = {run.id async for run in client.list_workflows(query)}
    return [*filter(None, await bounded_gather(partial(describe_workflow, client), listed))]


async def _has_only_record(client: Client, run: WorkflowExecution) -> bool:
    """Whether a workflow has yet to begin a saga of which a newer database has the record."""
    if SAGA_STATE in run.typed_search_attributes:
        return False
    record = await read_closed(client, run.id, await read_execution(client, run.id, run.run_id))
    return record is not None and record.options.visibility


def _is_busy(run: WorkflowExecutionDescription) -> bool:
    """Whether a workflow goes on without a new message. A timer that is due by now has given it a task."""
    now = run.raw_description
    pending = (now.pending_activities, now.pending_children, now.pending_nexus_operations)
    return now.HasField("pending_workflow_task") or any(pending)


async def _notify(client: Client, run: WorkflowExecution) -> None:
    await if_found(client.get_workflow_handle(run.id, run_id=run.run_id).signal(RESTORED, STOPPED))


def _those_that_may_act(runs: Collection[WorkflowExecutionDescription]) -> list[WorkflowExecutionDescription]:
    """Select the workflows that could cause an effect or an undo by themselves."""
    # A saga may stay open between two turns of its conversation. The id of a turn is ``<session>/<name>``.
    open_turns = [run for run in runs if run.workflow_type == "GraphTurn" and _may_act(run)]
    sessions_in_saga = {turn.id.rpartition("/")[0] for turn in open_turns}
    return [run for run in runs if _may_act(run, sessions_in_saga)]


def _may_act(run: WorkflowExecutionDescription, sessions_in_saga: Collection[str] = ()) -> bool:
    """Whether a workflow could cause an effect or an undo by itself. An idle conversation between two sagas can't."""
    if run.status is not _RUNNING:
        return False
    if run.workflow_type == "ChatSession" and run.id not in sessions_in_saga:
        # The conversation is running a turn, or has a message that no worker has handled yet.
        return _is_busy(run)
    # A workflow whose saga has ended only has its audit entries left to write.
    return run.typed_search_attributes.get(SAGA_STATE) not in _ENDED


async def _sagas_of(client: Client, runs: Iterable[WorkflowExecution]) -> Iterable[Segments]:
    return filter(None, await bounded_gather(partial(_saga_of, client), runs))


async def _saga_of(client: Client, run: WorkflowExecution) -> Segments | None:
    """Like ``locate_by_run``, but also for a workflow that delivers a late result or a completion."""
    if delivery := _DELIVERY_ID.match(run.id):
        return await locate(client, delivery[1], delivery[2])
    return await locate_by_run(client, run)


async def _stop(client: Client, workflow_id: str) -> None:
    await if_found(client.get_workflow_handle(workflow_id).terminate(reason=STOPPED))


async def _hold(client: Client, segments: Segments) -> None:
    """Hold a saga for an operator: start a segment with all known steps, in place of any that is running."""
    if segments.writer is None:
        return
    ledger = await read_ledger(client, segments)
    saga = ledger.saga
    await _restore_reservations(client, saga.steps)
    closed = await read_closed(client, *segments.name)
    if closed is not None and (saga.updated is None or closed.decided > saga.updated):
        # Only Temporal was restored, or from an older backup than the database.
        saga = apply(saga, sealed(closed, closed.decided))

    placeholder = after_backup(segments.name, saga.principal, saga.steps[0].call if saga.steps else None)
    steps = {step.name: held_for_operator(step) for step in (*saga.steps, placeholder)}
    # A committed saga has released its locks. Its revocation has them again only once its first undo has begun.
    if not saga.is_revoked or any(step.undo_no for step in saga.steps):
        await bounded_gather(partial(restore_locks, client), [step for step in saga.steps if step.in_effect])

    cause = ledger.saga.cause if ledger.saga.held else None
    saga = replace(saga, by_name=steps, cause=cause or _cause_of_hold(segments, closed), final_state=None, why=None)
    handover = saga.handover(await ledger.options(client, SagaOptions()))
    await start_segment(client, segments, handover, state=SagaState.NEEDS_ATTENTION)
    for run in segments.later:
        if run.status is _RUNNING:
            await _stop(client, run.id)


async def _restore_reservations(client: Client, steps: Collection[RecordedStep]) -> None:
    """Bring the daily limits up to date with a saga's steps, in a database that may be older than they are."""
    for step in steps:
        if step.tool == RESERVE_LIMIT:
            is_free = step.outcome is CallOutcome.REFUSED or step.compensation is CompensationStatus.DONE
            reservation = LimitReservation(client, step.call, ReserveLimit.model_validate(step.args))
            await reservation.set_counted(counted=not is_free)


def _cause_of_hold(segments: Segments, closed: ClosedSaga | None) -> RollbackCause:
    """Tell the operator which state a saga had in the backup, and which state its record has."""
    message = f"a backup was restored in which it was {segments.state or SagaState.OPEN}"
    if closed:
        message += f"; its record says {closed.state}"
    return RollbackCause(kind=CauseKind.RESTORED, message=f"{message}: what it did afterwards is unknown")


async def append_lost(client: Client, log: AuditLog) -> int:
    """Append what Temporal still has of the sagas that a restored log lacks, with their records, claims and purchases.

    Returns the number of those sagas. The log ignores entries that it has, so this can be repeated.
    """
    runs = [run async for run in client.list_workflows("SagaState IS NOT NULL")]
    appended: set[str] = set()
    began = datetime.now(UTC)
    for run in sorted(runs, key=lambda run: run.start_time):
        record = await read_closed(client, saga_id_of(run.id))
        is_up_to_date = record is not None and record.state == run.typed_search_attributes.get(SAGA_STATE)
        if is_up_to_date:
            continue
        await _restore_reservations(client, await all_steps(client, saga_id_of(run.id)))
        async for payloads in scheduled_appends(client, run):
            entries, closed = await client.data_converter.decode(payloads, _APPEND_ARGUMENTS)
            build = await _build_of(client, run)
            receipt = await append_closed(client, log, entries, closed, task_queue=run.task_queue, build=build)
            # For entries that the log had already, the receipt is the old one.
            if receipt.time >= began:
                appended.add(receipt.saga)
    return len(appended)


async def _build_of(client: Client, run: WorkflowExecution) -> str:
    described = await client.get_workflow_handle(run.id, run_id=run.run_id).describe()
    return described.raw_info.versioning_info.deployment_version.build_id


# Notices a restore that was not declared.


async def check_not_restored(client: Client) -> None:
    """Raise ``CountermandError`` if the database or Temporal has gone back in time. Call it before workers start.

    A worker would continue the sagas that are open in the backup, or undo them, although they may have committed.
    """
    await records_of(client).check_current()
    try:
        behind = await behind_their_records(client, limit=_CHECKED_AT_START)
    except RPCError:
        # A worker may start before the namespace has its search attributes. Each undo checks its record again.
        return
    if behind:
        raise CountermandError(
            f"Temporal has gone back in time, since saga {behind[0]} is open there and closed in its record: "
            f"{DECLARE_RESTORE}"
        )


async def behind_their_records(client: Client, *, limit: int = _CHECKED_SAGAS) -> list[str]:
    """Sagas that are open in Temporal although their record is closed, which only a restore of Temporal explains."""

    async def is_behind(run: WorkflowExecution) -> bool:
        execution = await read_execution(client, run.id, run.run_id)
        if execution is None or await read_closed_since(client, run.id, execution, run.run_id) is None:
            return False
        # The saga may have closed since it was listed.
        now = await describe_workflow(client, run.id, run.run_id)
        return now is not None and now.typed_search_attributes.get(SAGA_STATE) == SagaState.OPEN

    query = "ExecutionStatus = 'Running' AND SagaState = 'open'"
    runs = [run async for run in client.list_workflows(query, limit=limit)]
    answers = await bounded_gather(is_behind, runs)
    return [run.id for run, behind in zip(runs, answers, strict=True) if behind]
