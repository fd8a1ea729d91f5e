"""Stuck workflows: they are running, but no worker completes their workflow task; with the cause, and how to fix it."""

from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from enum import StrEnum

from pydantic import Field
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import EventType, WorkflowTaskFailedCause
from temporalio.api.history.v1 import WorkflowTaskFailedEventAttributes
from temporalio.api.workflowservice.v1 import GetWorkflowExecutionHistoryReverseRequest
from temporalio.client import Client
from temporalio.client import WorkflowExecution as Listed

from countermand.saga.execution.residuals import SLOW, SLOW_AFTER
from countermand.saga.history.requests import bounded_gather, quoted
from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.steps import RecordedStep, failure_message
from countermand.saga.model.errors import ToolError, ToolMissing
from countermand.saga.model.ids import AUDIT, HELD, NOTIFY
from countermand.saga.model.reports import UNFINISHED
from countermand.saga.model.retries import RETRY_ACTIVITY
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import Effect, Frozen, Text
from countermand.saga.model.values import UNRECORDED, load_recorded
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import list_saga_ids, read_recorded_saga

STUCK_AT_ATTEMPT = 3
"""A workflow task at its third attempt fails for a reason that another attempt does not fix."""

GRACE_PERIOD = timedelta(seconds=30)
"""How long a workflow may run before it is examined, and how long its task may wait for a worker."""

_DELIVERIES = (AUDIT, NOTIFY)
"""Id prefixes of workflows that count as stuck while their activity fails. For a late result, failing is normal."""

_OTHER_TYPES = ("ChatSession", "SessionTurn", "Swarm", "StoredData", RETRY_ACTIVITY, "LimitsWorkflow", "Janitor")
"""Countermand's workflows without the search attribute ``SagaState``."""

_LAST_EVENTS = 20

_QUICK_LOOK = 50
"""The most workflows that a partial check examines. Each costs a request, and thousands of sagas may be waiting."""

_TOO_LARGE = {
    WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_PAYLOADS_TOO_LARGE,
    WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_GRPC_MESSAGE_TOO_LARGE,
    WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_REQUEST_TOO_LARGE,
    WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_BAD_SIGNAL_INPUT_SIZE,
}
_UNREGISTERED = "NotFoundError"
"""How the SDK fails a task of a workflow type that its worker does not know."""


class StuckCause(StrEnum):
    """Why a workflow makes no progress."""

    PAYLOAD = "payload"
    NONDETERMINISM = "nondeterminism"
    MISSING_PACK = "missing_pack"
    RELEASE = "release"
    NO_WORKER = "no_worker"
    UNDELIVERED = "undelivered"
    OTHER = "other"


_WHAT_TO_DO = {
    StuckCause.PAYLOAD: "terminate it: recovery then undoes it step by step, each by reference to its history",
    StuckCause.NONDETERMINISM: "run a worker of the release that started it, or reset it to a point before the code "
    "differed; if you terminate it, recovery undoes it",
    StuckCause.MISSING_PACK: "load the pack (COUNTERMAND_TOOLS, or install it) and restart the worker; it then resumes",
    StuckCause.RELEASE: "start a worker of a release that has it, and it resumes; or cancel it, and it is undone",
    StuckCause.NO_WORKER: "start a worker on its task queue; it then resumes",
    StuckCause.UNDELIVERED: "repair what it writes to; it is retried by itself",
    StuckCause.OTHER: "fix the error and restart the worker, and it resumes; or terminate it, and recovery undoes it",
}


class Stuck(Frozen):
    """A workflow that makes no progress. ``tries`` are failed workflow tasks in a row; 0 if none was started."""

    id: str
    type: str
    cause: StuckCause
    tries: int
    detail: Text
    what_to_do: str

    @property
    def line(self) -> str:
        """The workflow, the cause and the fix in one line."""
        return f"{self.id}: {self.detail}: {self.what_to_do}"


async def stuck_workflows(
    client: Client, *, everything: bool = True, grace_period: timedelta = GRACE_PERIOD
) -> list[Stuck]:
    """Running workflows whose workflow task fails repeatedly, or is taken by no worker.

    Args:
        client: Connected with ``CountermandPlugin``.
        everything: Include workflows that may wait for long: sessions, swarms, residuals, limits, audit hand-overs.
            If false, only the newest sagas, recoveries and revocations that are under way are examined.
        grace_period: How long a workflow may run before it is examined.
    """
    started_before = (datetime.now(UTC) - grace_period).isoformat()
    which = f"SagaState IN ({', '.join(map(quoted, sorted(UNFINISHED)))})"
    if everything:
        which = f"(SagaState IS NOT NULL OR WorkflowType IN ({', '.join(map(quoted, _OTHER_TYPES))}))"
    query = f"{which} AND ExecutionStatus = 'Running' AND StartTime <= '{started_before}'"
    running = [execution async for execution in client.list_workflows(query, limit=None if everything else _QUICK_LOOK)]
    examined = await bounded_gather(lambda execution: why_stuck(client, execution.id, grace_period), running)
    return [stuck for stuck in examined if stuck is not None]


async def why_stuck(client: Client, workflow_id: str, grace_period: timedelta) -> Stuck | None:
    """Why a workflow makes no progress; None if it does. Its task may wait for a worker for ``grace_period``."""
    execution = await describe_workflow(client, workflow_id)
    if execution is None:
        return None
    task = execution.raw_description.pending_workflow_task
    waited = datetime.now(UTC) - task.original_scheduled_time.ToDatetime(UTC)
    failing = [
        retried for retried in execution.raw_description.pending_activities if retried.attempt >= STUCK_AT_ATTEMPT
    ]
    if task.attempt >= STUCK_AT_ATTEMPT:
        cause, why = await _cause(client, execution)
        detail = f"its workflow task failed {task.attempt - 1} times: {why}"
    elif task.HasField("original_scheduled_time") and waited > grace_period:
        cause = StuckCause.NO_WORKER
        detail = f"no worker on {execution.task_queue} has taken its workflow task for {waited.total_seconds():.0f} s"
    elif missing := await execution.memo_value(HELD, ""):
        cause = StuckCause.RELEASE
        detail = f"it is held, because {missing}"
    elif failing and execution.workflow_type == RETRY_ACTIVITY and execution.id.startswith(_DELIVERIES):
        cause, why = StuckCause.UNDELIVERED, await failure_message(client.data_converter, failing[0].last_failure)
        detail = f"{failing[0].activity_type.name} failed {failing[0].attempt - 1} times: {as_one_line(why)}"
    else:
        return None
    return Stuck(
        id=execution.id,
        type=execution.workflow_type,
        cause=cause,
        tries=max(0, task.attempt - 1),
        detail=detail,
        what_to_do=_WHAT_TO_DO[cause],
    )


async def _cause(client: Client, execution: Listed) -> tuple[StuckCause, str]:
    """Diagnose a failing workflow task from the last failure in history. Temporal records only a series' first."""
    failed = await _last_failure(client, execution)
    if failed is None:
        return StuckCause.OTHER, "its workflow tasks time out: is its worker overloaded?"
    why = " ".join((await failure_message(client.data_converter, failed.failure)).split())
    kind = failed.failure.application_failure_info.type
    if failed.cause in _TOO_LARGE:
        return StuckCause.PAYLOAD, f"what it sends next is larger than Temporal accepts: {why}"
    if failed.cause == WorkflowTaskFailedCause.WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR:
        return StuckCause.NONDETERMINISM, f"its code differs from what its history records: {why}"
    if kind in {ToolMissing.__name__, _UNREGISTERED}:
        return StuckCause.MISSING_PACK, why
    return StuckCause.OTHER, why


async def _last_failure(client: Client, execution: Listed) -> WorkflowTaskFailedEventAttributes | None:
    response = await client.workflow_service.get_workflow_execution_history_reverse(
        GetWorkflowExecutionHistoryReverseRequest(
            namespace=client.namespace,
            execution=WorkflowExecution(workflow_id=execution.id, run_id=execution.run_id),
            maximum_page_size=_LAST_EVENTS,
        )
    )
    failed = EventType.EVENT_TYPE_WORKFLOW_TASK_FAILED
    event = next((event for event in response.history.events if event.event_type == failed), None)
    return None if event is None else event.workflow_task_failed_event_attributes


# Counts the work that sagas have left unfinished, for ``doctor``, the metrics and the page.


class Backlog(Frozen):
    """The numbers of sagas whose work is unfinished, by kind."""

    needs_attention: int = Field(default=0, description="With a step in doubt, or an undo that failed for good.")
    rolling_back: int = Field(default=0, description="Whose rollback continues after their caller got its answer.")
    slow_rollbacks: int = Field(default=0, description="Of these, those that have retried an undo for five minutes.")
    audit_appends: int = Field(default=0, description="Whose entries could not be appended to the audit log yet.")


async def read_backlog(client: Client) -> Backlog:
    """The backlog of the whole namespace."""

    async def running(query: str) -> int:
        return (await client.count_workflows(f"{query} AND ExecutionStatus = 'Running'")).count

    healing = "WorkflowType = 'ResidualsWorkflow' AND SagaState = 'compensating'"
    began = (datetime.now(UTC) - SLOW_AFTER).isoformat()
    older = client.list_workflows(f"{healing} AND ExecutionStatus = 'Running' AND StartTime < '{began}'")
    return Backlog(
        needs_attention=await running("WorkflowType = 'ResidualsWorkflow' AND SagaState = 'needs_attention'"),
        rolling_back=await running(healing),
        slow_rollbacks=sum([SLOW in execution.raw_info.memo.fields async for execution in older]),
        audit_appends=await running(f"WorkflowType = '{RETRY_ACTIVITY}' AND WorkflowId STARTS_WITH '{AUDIT}'"),
    )


# Steps that this process could not undo, because it lacks their tool or reads their values differently.


class StrandedStep(Frozen):
    """A step whose effect could not be undone any more, and why."""

    saga_id: str
    step_no: int
    tool: str
    problem: Text

    @property
    def line(self) -> str:
        """The step and its problem in one line."""
        return f"{self.saga_id} step {self.step_no}, {self.tool}: {self.problem}"


async def stranded_steps(
    client: Client, task_queues: Collection[str] = (), *, newest: int | None = None
) -> list[StrandedStep]:
    """The steps in effect that this process's tools could not undo, of the sagas within Temporal's retention.

    An open saga may have to be recovered, and a committed one revoked. Each saga's histories are read.

    Args:
        client: A client that was connected with the tools.
        task_queues: The task queues of the applications to check; by default all sagas are checked.
        newest: Check only this many sagas. Temporal lists the running ones first, and then those that have closed last.
    """
    saga_ids = sorted(await list_saga_ids(client, task_queues, limit=newest))
    by_saga = await bounded_gather(lambda saga_id: _stranded_steps(client, saga_id), saga_ids)
    return [step for steps in by_saga for step in steps]


async def _stranded_steps(client: Client, saga_id: str) -> list[StrandedStep]:
    saga = await read_recorded_saga(client, saga_id)
    return [
        StrandedStep(saga_id=saga_id, step_no=step.no, tool=step.tool, problem=problem)
        for step in (saga.steps if saga else ())
        if step.in_effect and (problem := _problem(step, tools_of(client)))
    ]


def _problem(step: RecordedStep, tools: Toolset) -> str:
    """Return why these tools can't undo a step; empty if they can, or if the step is not compensable."""
    tool = tools.find(step.tool)
    if tool is None:
        return "unknown tool"
    if tool.effect is not Effect.COMPENSABLE or step.left_out is not None:
        return ""
    try:
        load_recorded(tool.args, step.args)
    except ValueError as error:
        return f"its arguments are no longer valid: {as_one_line(error)}"
    try:
        if step.result not in (None, UNRECORDED) and not tool.undoes_by_key:
            result = load_recorded(tool.result, step.result)
            _ = tool.restore and tool.restore(result)
    except (ValueError, ToolError) as error:
        return f"its result can't be read: {as_one_line(error)}"
    return ""
