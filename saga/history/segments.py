"""Finds the workflows that have written a saga's ledger. This needs no worker, and reads no history in full.

A saga is one execution of a workflow id, since an id may be used again. Its own workflow writes segment 0. Whatever
remains to be done after that, a ``SettleSaga`` does as the next segment::

    order-7                                    the calls, and the undos that could run at once
    countermand/settle/order-7:1a2b3c4d/1      the undos that had to wait; then it was terminated
    countermand/settle/order-7:1a2b3c4d/2      the rest

Temporal starts an id only once, and a segment is started only when the one before it has closed. So a saga has one
writer at a time.

When a stopped run is resumed, a segment ends by starting the saga's own workflow again, as its child. That run begins
with the whole saga, so the runs and segments before it no longer count.
"""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime

from temporalio.client import (
    Client,
    WorkflowExecution,
    WorkflowExecutionDescription,
    WorkflowExecutionStatus,
)

from countermand.saga.history.release_0_6 import TYPES_OF_0_6, execution_in, segments_of_0_6
from countermand.saga.history.runs import ClosedSaga, describe_workflow, read_closed, read_execution
from countermand.saga.history.temporal_queries import SAGA_STATE, closing_event, listed, quoted
from countermand.saga.model.earlier_releases import queue_of_run
from countermand.saga.model.ids import (
    SETTLE,
    SETTLE_TYPE,
    SagaName,
    SegmentId,
    execution_of,
    first_later_segment,
    saga_id_of,
)
from countermand.saga.model.reports import LASTING, UNFINISHED, SagaState

RUNNING = WorkflowExecutionStatus.RUNNING
COMPLETED = WorkflowExecutionStatus.COMPLETED

CUT_OFF = {WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.TIMED_OUT}
"""The statuses of a workflow that was closed without running any more of its code."""

SAGA_RESET = "SagaReset"
"""The error of a segment that has done nothing, because its saga's own workflow was reset and runs again."""


@dataclass(frozen=True)
class Segments:
    """The workflows of one saga.

    Attributes:
        name: The saga's id and its execution.
        is_superseded: Whether the id alone names another saga, or none.
        own: The last run of its own workflow; None if Temporal does not have that.
        record: Its record, which is read only if there is no such run.
        later: The first run of each later segment, in order.
        next_id: The id of the segment that would follow.
    """

    name: SagaName
    is_superseded: bool
    own: WorkflowExecutionDescription | None
    record: ClosedSaga | None
    later: tuple[WorkflowExecutionDescription, ...]
    next_id: SegmentId

    @property
    def id(self) -> str:
        """The name by which commands find the saga."""
        return str(self.name) if self.is_superseded else self.name.saga_id

    @property
    def runs(self) -> list[WorkflowExecutionDescription]:
        """The runs that Temporal has, in order."""
        return [run for run in (self.own, *self.later) if run is not None]

    @property
    def writer(self) -> WorkflowExecutionDescription | None:
        """The run that writes the ledger, or has last done so."""
        return self.later[-1] if self.later else self.own

    @property
    def is_running(self) -> bool:
        """Whether the saga's own workflow is running."""
        return self.own is not None and self.own.status is RUNNING

    @property
    def is_settling(self) -> bool:
        """Whether a later segment has work left. If it was cut off, the next one continues that."""
        return bool(self.later) and self.later[-1].status is not COMPLETED

    @property
    def is_lost(self) -> bool:
        """Whether the saga's own workflow has closed with work left, and has not handed that over."""
        if self.later or self.own is None or self.is_running:
            return False
        # A saga publishes ``needs_attention`` before it hands over, and may be terminated in between.
        is_held_by_nobody = self.state is SagaState.NEEDS_ATTENTION and self.own.status is not COMPLETED
        return self.state in UNFINISHED or is_held_by_nobody

    @property
    def task_queue(self) -> str:
        """The task queue of the saga's workers; empty if nothing is known of the saga."""
        if self.own is not None:
            return queue_of_run(self.own.task_queue, self.own.parent_id)
        origin = self.record or self.writer
        return origin.task_queue if origin else ""

    @property
    def state(self) -> SagaState | None:
        """The state that the saga's writer has published, or else that of its record."""
        if self.writer is None:
            return self.record and self.record.state
        # A segment that is started from a workflow publishes its state only once a worker has begun it.
        return published_state(self.writer) or (SagaState.COMPENSATING if self.is_settling else None)


def published_state(run: WorkflowExecution) -> SagaState | None:
    """The saga's state as a workflow has last published it; None if it publishes no search attributes."""
    state = run.typed_search_attributes.get(SAGA_STATE)
    return SagaState(state) if state else None


async def locate(client: Client, name: str, execution: str | None = None, *, run_id: str = "") -> Segments | None:
    """Find a saga's workflows; None if ``name`` names no saga, and there is no ``execution``.

    Args:
        client: Connected with ``CountermandPlugin``.
        name: A saga's id, or ``<id>:<execution>`` for a saga whose id was used again.
        execution: Which use of the id is meant; by default the newest.
        run_id: A run of that execution, which Temporal may not list yet.

    Raises:
        AuditError: The saga's history is gone, and its record can't be read.
    """
    newest = await describe_workflow(client, name)
    record = None if newest else await read_closed(client, name)
    current = await _execution_of(client, newest) if newest else record and record.first_call.execution
    execution = execution or current or await _newest_settled_execution(client, name)
    # An id of the application's own may look like a name with an execution. Its saga then has another execution.
    qualified = SagaName.parse(name)
    if qualified and execution in {None, qualified.execution}:
        return await locate(client, *qualified)
    if execution is None:
        return None

    saga = SagaName(name, execution)
    own = await _last_own_run(client, saga, newest, run_id)
    if own is None and execution != current:
        record = await read_closed(client, str(saga), execution) or await read_closed(client, name, execution)

    # Segments expire after the run that they follow. So only without that run can the first ones be missing.
    first_no = _first_later_no(own) if own else 1
    has_first_run = own is not None and (execution_of(own.run_id) == execution or first_no > 1)
    numbers = [] if has_first_run else [segment.no for segment in await _listed_segments(client, f"{saga}/")]
    names_in_0_6 = [name] if own and execution == current else [name, str(saga)]
    earlier, (later, next_id) = await asyncio.gather(
        segments_of_0_6(client, saga, names_in_0_6 if first_no == 1 else []),
        _later_segments(client, saga, numbers or [first_no]),
    )
    return Segments(
        name=saga,
        is_superseded=execution != current,
        own=own,
        record=None if own else record,
        later=tuple([run for run in (*earlier, *later) if not await _has_yielded_to_reset(client, run)]),
        next_id=next_id,
    )


async def locate_by_run(client: Client, run: WorkflowExecution) -> Segments | None:
    """Find the workflows of the saga to which a run belongs; None if that run has expired."""
    if segment := SegmentId.parse(run.id):
        return await locate(client, *segment.saga)
    if run.workflow_type in TYPES_OF_0_6:
        return await locate(client, saga_id_of(run.id), await execution_in(client, run))
    execution = await _execution_of(client, run)
    return await locate(client, run.id, execution, run_id=run.run_id) if execution else None


async def read_state(client: Client, saga_id: str) -> SagaState | None:
    """A saga's current state; None if Temporal does not have the saga."""
    segments = await locate(client, saga_id)
    return segments.state if segments and segments.writer else None


async def name_of(client: Client, workflow_id: str) -> str:
    """The name by which commands find the saga of a workflow."""
    segment = SegmentId.parse(workflow_id)
    segments = await locate(client, *segment.saga) if segment else None
    return segments.id if segments else saga_id_of(workflow_id)


async def own_runs(client: Client, saga: SagaName, *known: str) -> list[WorkflowExecutionDescription]:
    """The runs of a saga's own workflow, oldest first: each reset or resume adds one. The ``known`` may be unlisted."""
    to_describe = [*known, *(run.run_id for run in await listed(client, f"WorkflowId = {quoted(saga.saga_id)}"))]
    seen = {""}
    runs: list[WorkflowExecutionDescription] = []
    while to_describe:
        run_id = to_describe.pop()
        run = None if run_id in seen else await describe_workflow(client, saga.saga_id, run_id)
        seen.add(run_id)
        if run and await _execution_of(client, run) == saga.execution:
            runs.append(run)
            to_describe.append(run.raw_description.workflow_extended_info.reset_run_id)
    return sorted(runs, key=lambda run: run.close_time or datetime.max.replace(tzinfo=UTC))


def since_last_resume(runs: list[WorkflowExecutionDescription]) -> list[WorkflowExecutionDescription]:
    """Those runs of a saga's own workflow that count."""
    newest = max(map(_first_later_no, runs), default=1)
    return [run for run in runs if _first_later_no(run) == newest]


def _first_later_no(own: WorkflowExecution) -> int:
    return first_later_segment(own.id, own.run_id, own.parent_id).no


async def _last_own_run(
    client: Client, saga: SagaName, newest: WorkflowExecutionDescription | None, run_id: str
) -> WorkflowExecutionDescription | None:
    """The last run of a saga's own workflow. A commit still counts if a reset run is cut off after it."""
    if newest is None or execution_of(newest.run_id) == saga.execution:
        return newest
    runs = since_last_resume(await own_runs(client, saga, newest.run_id, run_id))
    if runs and runs[-1].status in CUT_OFF:
        runs += [run for run in runs if published_state(run) in LASTING]
    return runs[-1] if runs else None


async def _execution_of(client: Client, run: WorkflowExecution) -> str | None:
    if run.raw_info.first_run_id == run.run_id:
        return first_later_segment(run.id, run.run_id, run.parent_id).saga.execution
    return await read_execution(client, run.id, run.run_id)


async def _later_segments(
    client: Client, saga: SagaName, numbers: list[int]
) -> tuple[list[WorkflowExecutionDescription], SegmentId]:
    """Describe the segments with these numbers and all that follow them, and return the next free id."""
    runs: list[WorkflowExecutionDescription] = []
    segment = SegmentId(saga, min(numbers))
    while (run := await describe_workflow(client, str(segment))) or segment.no < max(numbers):
        if run:
            runs.append(await _first_run_of(client, run))
        segment = segment.next
    return runs, segment


async def _first_run_of(client: Client, run: WorkflowExecutionDescription) -> WorkflowExecutionDescription:
    """A run that a reset has created does nothing, so the run that was reset is the segment."""
    first_run_id = run.raw_info.first_run_id or run.run_id
    return run if first_run_id == run.run_id else await describe_workflow(client, run.id, first_run_id) or run


async def _listed_segments(client: Client, prefix: str) -> list[SegmentId]:
    """The listed segments whose saga's name begins with a prefix, oldest first."""
    runs = await listed(client, f"WorkflowType = '{SETTLE_TYPE}' AND WorkflowId STARTS_WITH {quoted(SETTLE + prefix)}")
    return [segment for run in sorted(runs, key=lambda run: run.start_time) if (segment := SegmentId.parse(run.id))]


async def _newest_settled_execution(client: Client, saga_id: str) -> str | None:
    """The execution of a saga that has neither its own history nor a record, as without a database."""
    segments = await _listed_segments(client, f"{saga_id}:")
    return next((each.saga.execution for each in reversed(segments) if each.saga.saga_id == saga_id), None)


async def _has_yielded_to_reset(client: Client, run: WorkflowExecutionDescription) -> bool:
    if run.status is not WorkflowExecutionStatus.FAILED:
        return False
    last = await closing_event(client, run)
    return last.workflow_execution_failed_event_attributes.failure.application_failure_info.type == SAGA_RESET
