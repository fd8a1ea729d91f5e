"""The one reader of a saga: it folds the events of all its segments. It needs no worker, and no tool's code.

Once Temporal has deleted the history of the saga's own workflow, its record stands in for that.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, timedelta
from itertools import filterfalse

from pydantic import AliasChoices, BaseModel, Field
from temporalio.client import (
    Client,
    WorkflowExecution,
    WorkflowExecutionDescription,
    WorkflowHistory,
    WorkflowQueryFailedError,
    WorkflowQueryRejectedError,
)
from temporalio.common import QueryRejectCondition
from temporalio.service import RPCError

from countermand.saga.history.extract import decode, events_in, sealed
from countermand.saga.history.release_0_6 import TYPES_OF_0_6, UNDO_SAGA, StoredHandover, is_void
from countermand.saga.history.runs import APPLICATION_WORKFLOWS, inherited_options
from countermand.saga.history.segments import (
    COMPLETED,
    CUT_OFF,
    RUNNING,
    Segments,
    locate,
    own_runs,
    published_state,
    since_last_resume,
)
from countermand.saga.history.temporal_queries import if_found, owner_in
from countermand.saga.ledger.decisions import ResidualsReport
from countermand.saga.ledger.events import Closed, Concluded, Event, HandedOver
from countermand.saga.ledger.fold import apply, fold
from countermand.saga.ledger.handover import Handover, is_caused_by
from countermand.saga.ledger.reset_runs import merge_runs
from countermand.saga.ledger.saga import RecordedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.ids import SETTLE_TYPE, execution_of
from countermand.saga.model.reports import LASTING, UNDONE, CauseKind, SagaReport, SagaState
from countermand.saga.model.types import ANONYMOUS, SagaOptions

QUERY_TIMEOUT = timedelta(seconds=5)

STATUS = "countermand.status"
"""The query for the report of a saga's own workflow."""

RESIDUALS_REPORT = "countermand.report"
"""The query for the report of a later segment."""

_Runs = list[WorkflowExecutionDescription]

_ONLY_IF_NOT_CUT_OFF = QueryRejectCondition.NOT_COMPLETED_CLEANLY


@dataclass(frozen=True)
class Ledger:
    """A saga, and the workflows from which it was read."""

    saga: RecordedSaga
    segments: Segments

    def report(self) -> SagaReport:
        """The saga's report, without what only its running writer knows."""
        saga = self.saga
        return SagaReport(
            id=self.segments.id,
            state=saga.state or SagaState.OPEN,
            cause=saga.cause,
            cancelled=is_caused_by(CauseKind.CANCELLED, saga.cause),
            steps=tuple(step.report(may_be_running=self.segments.is_running) for step in saga.steps),
            replacements=saga.replacements,
            residuals=saga.residuals,
        )

    async def options(self, client: Client, defaults: SagaOptions) -> SagaOptions:
        """The options for the saga's next segment."""
        return self.saga.options or await inherited_options(client, self.segments.own or self.segments.record, defaults)


async def load(client: Client, name: str, execution: str | None = None, *, run_id: str = "") -> Ledger | None:
    """Read a saga; None if it has neither a history nor a record. The arguments are those of ``locate``."""
    segments = await locate(client, name, execution, run_id=run_id)
    if segments is None or not (segments.runs or segments.record):
        return None
    return await read_ledger(client, segments)


async def all_steps(client: Client, saga_id: str, execution: str | None = None) -> list[RecordedStep]:
    """A saga's steps; none if it is unknown. If its id was used again, ``execution`` says which saga is meant."""
    ledger = await load(client, saga_id, execution)
    return list(ledger.saga.steps) if ledger else []


async def read_ledger(client: Client, segments: Segments) -> Ledger:
    """Fold the segments of a saga."""
    saga = RecordedSaga(id=segments.id)
    if segments.own is not None:
        saga = await _read_own(client, saga, segments, segments.own)
    elif record := segments.record:
        saga = replace(saga, id=record.id, principal=record.principal, started=record.started)
        saga = apply(saga, sealed(record, record.decided))
        if record.state is not SagaState.COMPENSATING:
            saga = apply(saga, Closed(record.decided, record.state))

    for run in segments.later:
        if history := await _history_of(client, run):
            saga = fold(saga, await _events_of_segment(client, run, history, saga, segments.name.execution))
    writer = segments.writer
    if writer is not None and not (segments.later and writer.status is COMPLETED):
        saga = replace(saga, state=published_state(writer) or saga.state)
    return Ledger(saga, segments)


async def _read_own(
    client: Client, saga: RecordedSaga, segments: Segments, own: WorkflowExecutionDescription
) -> RecordedSaga:
    """Fold segment 0."""
    runs = [fold(saga, events) for events in await own_events(client, segments, since_last_resume)] or [saga]
    steps = merge_runs(run.steps for run in runs) if len(runs) > 1 else runs[0].steps
    saga = replace(
        runs[-1],
        by_name={step.name: step for step in steps},
        principal=owner_in(own.typed_search_attributes) or ANONYMOUS,
        started=own.start_time,
    )
    state = published_state(own) or saga.state
    has_ended = state in LASTING | UNDONE if state else own.status not in {RUNNING, *CUT_OFF}
    return apply(saga, Closed(saga.updated or own.start_time, state)) if has_ended else saga


async def own_events(client: Client, segments: Segments, choose: Callable[[_Runs], _Runs] = list) -> list[list[Event]]:
    """The events of each run of a saga's own workflow, or of the chosen ones. The run that counts is the last."""
    own = segments.own
    last = own and await _history_of(client, own)
    if own is None or last is None:
        return []
    histories: list[WorkflowHistory | None] = []
    if execution_of(own.run_id) != segments.name.execution:
        # Temporal's list lags. But a history names the runs from whose resets it descends.
        bases = [event.workflow_task_failed_event_attributes.base_run_id for event in last.events]
        runs = choose(await own_runs(client, segments.name, own.run_id, *bases))
        histories = [await _history_of(client, run) for run in runs if run.run_id != own.run_id]
    return [await events_in(history.events, client.data_converter) for history in (*histories, last) if history]


async def _history_of(client: Client, run: WorkflowExecution) -> WorkflowHistory | None:
    """None if the run has expired since it was described."""
    return await if_found(client.get_workflow_handle(run.id, run_id=run.run_id).fetch_history())


async def _events_of_segment(
    client: Client, run: WorkflowExecution, history: WorkflowHistory, saga: RecordedSaga, execution: str
) -> list[Event]:
    """The events of a later segment: its input, what its history shows, and its result."""
    converter = client.data_converter
    given = history.events[0].workflow_execution_started_event_attributes.input
    if run.workflow_type in TYPES_OF_0_6:
        handover = (await decode(converter, given, StoredHandover)).upgraded(execution)
    else:
        handover = await decode(converter, given, Handover)
    known = [*saga.by_name, *(step.name for step in handover.steps)]
    events = [HandedOver(run.start_time, handover), *await events_in(history.events, converter, known)]
    if run.workflow_type in TYPES_OF_0_6:
        events = list(filterfalse(is_void, events))

    last = history.events[-1]
    result = last.workflow_execution_completed_event_attributes.result
    if result.payloads:
        if run.workflow_type == UNDO_SAGA:
            report = await decode(converter, result, SagaReport)
        else:
            report = (await decode(converter, result, ResidualsReport)).saga
        ended = last.event_time.ToDatetime(UTC)
        events += [Concluded(ended, report), Closed(ended, report.state)]
    return events


# What only a writer knows, such as what it waits for.


class _Result(BaseModel):
    """The report in the result of one of our workflows. The results' own classes belong to higher layers."""

    saga: SagaReport = Field(validation_alias=AliasChoices("saga", "report"))


async def current_report(client: Client, ledger: Ledger) -> SagaReport:
    """The report of a saga's writer, or that of its ledger if no worker responds."""
    return await writers_report(client, ledger.segments) or ledger.report()


async def writers_report(client: Client, segments: Segments) -> SagaReport | None:
    """The report of a saga's writer; None if it was cut off, or if that takes a worker and none responds."""
    answer = await ask_writer(client, segments)
    return answer and answer.saga.model_copy(update={"id": segments.id})


async def ask_writer(client: Client, segments: Segments) -> ResidualsReport | None:
    """Like ``writers_report``, with the decisions that the writer would admit."""
    writer = segments.writer
    if writer is None:
        return None
    if writer.status is COMPLETED and writer.workflow_type in {*APPLICATION_WORKFLOWS, SETTLE_TYPE}:
        # A query would wait for a worker, and make that replay the history.
        handle = client.get_workflow_handle(writer.id, run_id=writer.run_id, result_type=_Result)
        return ResidualsReport(saga=(await handle.result()).saga)
    if segments.later:
        return await read_residuals(client, writer) if writer.workflow_type == SETTLE_TYPE else None
    report = await read_report(client, writer.id, run_id=writer.run_id)
    return report and ResidualsReport(saga=report)


async def read_report(
    client: Client, workflow_id: str, *, run_id: str | None = None, within: timedelta = QUERY_TIMEOUT
) -> SagaReport | None:
    """The report of a saga's own workflow; None if no worker responds in time, or if the workflow was terminated."""
    with suppress(RPCError, WorkflowQueryFailedError, WorkflowQueryRejectedError):
        return await client.get_workflow_handle(workflow_id, run_id=run_id).query(
            STATUS, result_type=SagaReport, reject_condition=_ONLY_IF_NOT_CUT_OFF, rpc_timeout=within
        )
    return None


async def read_residuals(
    client: Client, segment: WorkflowExecution, *, within: timedelta = QUERY_TIMEOUT
) -> ResidualsReport | None:
    """The report of a later segment; None if no worker responds in time, or if the segment was cut off."""
    with suppress(RPCError, WorkflowQueryFailedError, WorkflowQueryRejectedError):
        return await client.get_workflow_handle(segment.id, run_id=segment.run_id).query(
            RESIDUALS_REPORT, result_type=ResidualsReport, reject_condition=_ONLY_IF_NOT_CUT_OFF, rpc_timeout=within
        )
    return None


# Whether a saga has work left, and so still needs its histories and its locks.


async def has_work_left(client: Client, segments: Segments) -> bool:
    """Whether a workflow writes a saga's ledger, or the janitor will start one. Undecided residuals count."""
    if segments.is_running or segments.is_settling:
        return True
    # A saga that was cut off before its first call has nothing to undo, so nobody has to wait for its recovery.
    return segments.is_lost and bool((await read_ledger(client, segments)).saga.steps)


async def holds_locks(client: Client, saga_id: str, execution: str) -> bool:
    """Whether a saga may still undo a step.

    A saga that waits for a lock asks this about the holder, and releases the lock if the answer is no.
    """
    segments = await locate(client, saga_id, execution)
    return segments is not None and segments.state not in LASTING | UNDONE and await has_work_left(client, segments)
