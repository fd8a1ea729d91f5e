"""The Temporal server as one workflow sees it: workflow tasks, activities, timers and cancels.

It keeps the rules that the executor depends on. A workflow task that is not completed in time is run again, and its
late completion is rejected. So is one that would close the workflow although something has happened meanwhile.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence

from temporalio.api.common.v1 import ActivityType, Payload, Payloads, SearchAttributes, WorkflowType
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import (
    ActivityTaskScheduledEventAttributes,
    HistoryEvent,
    UpsertWorkflowSearchAttributesEventAttributes,
    WorkflowExecutionStartedEventAttributes,
)
from temporalio.bridge.proto.workflow_activation import (
    CancelWorkflow,
    FireTimer,
    InitializeWorkflow,
    ResolveActivity,
    ResolveChildWorkflowExecutionStart,
    ResolveChildWorkflowExecutionStartSuccess,
    WorkflowActivationJob,
)
from temporalio.bridge.proto.workflow_commands import (
    ScheduleActivity,
    StartChildWorkflowExecution,
    StartTimer,
    WorkflowCommand,
)

from tests.integration.simulation.activities import RegularActivity, as_activity_error, closing_event
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.history import History
from tests.integration.simulation.tasks import RUN_ID, Turn, WorkflowTask

TASK_TIMEOUT = 10.0
"""Seconds after which a workflow task is run again: Temporal's default."""


class Server:
    """The server's side of one workflow.

    Args:
        faults: What goes wrong.
        activity: Makes an activity from a command.
        work: Runs a workflow task at a worker.
    """

    def __init__(
        self,
        faults: Faults,
        activity: Callable[[ScheduleActivity], RegularActivity],
        work: Callable[[WorkflowTask], Coroutine[None, None, None]],
    ) -> None:
        self.history = History()
        self.result: asyncio.Future[Payload] = asyncio.get_running_loop().create_future()
        self.child: StartChildWorkflowExecution | None = None
        self._faults = faults
        self._activity = activity
        self._work = work
        self.turns: list[Turn] = []
        self._scheduled = False
        self._running: WorkflowTask | None = None
        self._activities: dict[int, RegularActivity] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._background: set[asyncio.Task[None]] = set()

    def start(self, workflow_id: str, workflow_type: str, arguments: Sequence[Payload]) -> None:
        """Start the workflow."""
        initialize = InitializeWorkflow(workflow_id=workflow_id, workflow_type=workflow_type, arguments=arguments)
        self._happen(
            HistoryEvent(
                event_type=EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED,
                workflow_execution_started_event_attributes=WorkflowExecutionStartedEventAttributes(
                    workflow_id=workflow_id,
                    original_execution_run_id=RUN_ID,
                    workflow_type=WorkflowType(name=workflow_type),
                    input=Payloads(payloads=arguments),
                ),
            ),
            WorkflowActivationJob(initialize_workflow=initialize),
        )

    def cancel(self) -> None:
        """Cancel the workflow."""
        if not self.result.done():
            job = WorkflowActivationJob(cancel_workflow=CancelWorkflow(reason="changed my mind"))
            self._happen(HistoryEvent(event_type=EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCEL_REQUESTED), job)

    def complete(self, task: WorkflowTask, turns: Sequence[Turn], commands: Sequence[WorkflowCommand]) -> bool:
        """Complete a workflow task, and return whether the server accepts that."""
        if task is not self._running:
            return False
        if self.history.held and _closes(commands):
            self._run_again(EventType.EVENT_TYPE_WORKFLOW_TASK_FAILED)
            return False
        self._running = None
        self.turns += turns
        self.history.news.clear()
        self._write(EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED)
        for command in commands:
            self._carry_out(command)
        self.history.release()
        self._schedule_task()
        return True

    def _happen(self, event: HistoryEvent, job: WorkflowActivationJob | None = None) -> None:
        if self._running is not None:
            self.history.held.append((event, job))
            return
        self.history.write(event, job)
        self._schedule_task()

    def _schedule_task(self) -> None:
        if self.history.news and not self._scheduled and not self.result.done():
            self._scheduled = True
            self._write(EventType.EVENT_TYPE_WORKFLOW_TASK_SCHEDULED)
            asyncio.get_running_loop().call_later(self._faults.delay(), self._start_task)

    def _start_task(self) -> None:
        self._scheduled = False
        length = self._write(EventType.EVENT_TYPE_WORKFLOW_TASK_STARTED)
        self._running = WorkflowTask(tuple(self.history.news), length, tuple(self.turns))
        self._spawn(self._work(self._running))
        asyncio.get_running_loop().call_later(TASK_TIMEOUT, self._time_out, self._running)

    def _time_out(self, task: WorkflowTask) -> None:
        if task is self._running:
            self._run_again(EventType.EVENT_TYPE_WORKFLOW_TASK_TIMED_OUT)

    def _run_again(self, why: EventType.ValueType) -> None:
        # Temporal records only the first of several failures in a row; the executor counts one as much as two.
        self._running = None
        self._write(why)
        self.history.release()
        self._schedule_task()

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and not self.result.done():
            self.result.set_exception(error)

    def _carry_out(self, command: WorkflowCommand) -> None:  # noqa: C901 - a case for each command
        match command.WhichOneof("variant"):
            case "schedule_activity":
                self._schedule_activity(command.schedule_activity)
            case "request_cancel_activity":
                self._write(EventType.EVENT_TYPE_ACTIVITY_TASK_CANCEL_REQUESTED)
                if activity := self._activities.get(command.request_cancel_activity.seq):
                    activity.cancel()
            case "start_timer":
                self._start_timer(command.start_timer)
            case "cancel_timer":
                self._cancel_timer(command.cancel_timer.seq)
            case "set_patch_marker":
                self._write(EventType.EVENT_TYPE_MARKER_RECORDED)
                self._write(EventType.EVENT_TYPE_UPSERT_WORKFLOW_SEARCH_ATTRIBUTES)
            case "upsert_workflow_search_attributes":
                self._publish(command.upsert_workflow_search_attributes.search_attributes)
            case "modify_workflow_properties":
                self._write(EventType.EVENT_TYPE_WORKFLOW_PROPERTIES_MODIFIED)
            case "start_child_workflow_execution":
                self.child = command.start_child_workflow_execution
                self._start_child(self.child.seq)
            case "complete_workflow_execution":
                self._write(EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED)
                self.result.set_result(command.complete_workflow_execution.result)
            case other:
                raise NotImplementedError(f"the simulated server does not know the command {other}")

    def _write(self, kind: EventType.ValueType) -> int:
        return self.history.write(HistoryEvent(event_type=kind))

    def _publish(self, attributes: SearchAttributes) -> None:
        self.history.write(
            HistoryEvent(
                event_type=EventType.EVENT_TYPE_UPSERT_WORKFLOW_SEARCH_ATTRIBUTES,
                upsert_workflow_search_attributes_event_attributes=UpsertWorkflowSearchAttributesEventAttributes(
                    search_attributes=attributes
                ),
            )
        )

    def _start_timer(self, timer: StartTimer) -> None:
        self._write(EventType.EVENT_TYPE_TIMER_STARTED)
        fired = WorkflowActivationJob(fire_timer=FireTimer(seq=timer.seq))
        seconds = timer.start_to_fire_timeout.ToTimedelta().total_seconds()
        self._timers[timer.seq] = self._later(seconds, EventType.EVENT_TYPE_TIMER_FIRED, fired)

    def _cancel_timer(self, seq: int) -> None:
        self._write(EventType.EVENT_TYPE_TIMER_CANCELED)
        self._timers[seq].cancel()
        fired = WorkflowActivationJob(fire_timer=FireTimer(seq=seq))
        self.history.held = [(event, job) for event, job in self.history.held if job != fired]

    def _start_child(self, seq: int) -> None:
        """Start a child workflow, which another server runs."""
        self._write(EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED)
        succeeded = ResolveChildWorkflowExecutionStartSuccess(run_id="child")
        started = ResolveChildWorkflowExecutionStart(seq=seq, succeeded=succeeded)
        job = WorkflowActivationJob(resolve_child_workflow_execution_start=started)
        self._later(self._faults.delay(), EventType.EVENT_TYPE_CHILD_WORKFLOW_EXECUTION_STARTED, job)

    def _later(self, seconds: float, kind: EventType.ValueType, job: WorkflowActivationJob) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, self._happen, HistoryEvent(event_type=kind), job)

    def _schedule_activity(self, command: ScheduleActivity) -> None:
        scheduled = self.history.write(
            HistoryEvent(
                event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED,
                activity_task_scheduled_event_attributes=ActivityTaskScheduledEventAttributes(
                    activity_id=command.activity_id,
                    activity_type=ActivityType(name=command.activity_type),
                    input=Payloads(payloads=command.arguments),
                ),
            )
        )
        self._activities[command.seq] = self._activity(command)
        self._spawn(self._run_activity(command, scheduled))

    async def _run_activity(self, command: ScheduleActivity, scheduled: int) -> None:
        result = await self._activities[command.seq].run()
        del self._activities[command.seq]
        if not self.result.done():
            error = as_activity_error(result, command.activity_id, command.activity_type)
            job = WorkflowActivationJob(resolve_activity=ResolveActivity(seq=command.seq, result=error))
            self._happen(HistoryEvent(event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_STARTED))
            self._happen(closing_event(scheduled, result), job)


def _closes(commands: Sequence[WorkflowCommand]) -> bool:
    """Whether a workflow task would complete the workflow."""
    return any(one.HasField("complete_workflow_execution") for one in commands)
