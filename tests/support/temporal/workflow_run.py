"""The Temporal server as one workflow sees it: workflow tasks, activities, timers, messages and children.

It keeps the rules that sagas depend on. A workflow task that is not completed in time is run again, and its late
completion is rejected. So is one that would close the workflow although something has happened meanwhile.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import EventType, WorkflowExecutionStatus, WorkflowIdReusePolicy
from temporalio.api.failure.v1 import Failure
from temporalio.api.history.v1 import HistoryEvent
from temporalio.api.update.v1 import Outcome, Request
from temporalio.bridge.proto.activity_result import ActivityResolution
from temporalio.bridge.proto.child_workflow import ParentClosePolicy, StartChildWorkflowExecutionFailedCause
from temporalio.bridge.proto.workflow_activation import WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import (
    ActivityCancellationType,
    ContinueAsNewWorkflowExecution,
    ScheduleActivity,
    ScheduleLocalActivity,
    SignalExternalWorkflowExecution,
    StartChildWorkflowExecution,
    StartTimer,
    UpdateResponse,
    WorkflowCommand,
)

from tests.support.temporal.activities import CANCELLED, ScheduledActivity, as_activity_error, closing_event
from tests.support.temporal.clock import now
from tests.support.temporal.history import History, Turn, WorkflowTask

TASK_TIMEOUT = 10.0
"""Seconds after which a workflow task is run again: Temporal's default."""

_CLOSING = {
    "complete_workflow_execution",
    "fail_workflow_execution",
    "cancel_workflow_execution",
    "continue_as_new_workflow_execution",
}

_NOT_FOUND = {"message": "not found", "application_failure_info": {"type": "ExternalWorkflowExecutionNotFound"}}

Named = Mapping[str, Payload]


@dataclass(frozen=True)
class Start:
    """How a run begins.

    Attributes:
        parent: The run that has started it as a child.
        earlier_runs: The ids of the runs that it continues, the first one first.
    """

    workflow_id: str
    workflow_type: str
    arguments: Sequence[Payload]
    task_queue: str = ""
    headers: Named = field(default_factory=dict[str, Payload])
    memo: Named = field(default_factory=dict[str, Payload])
    search_attributes: Named = field(default_factory=dict[str, Payload])
    reuse_policy: int = WorkflowIdReusePolicy.WORKFLOW_ID_REUSE_POLICY_ALLOW_DUPLICATE
    parent: WorkflowRun | None = None
    earlier_runs: tuple[str, ...] = ()


@dataclass
class Update:
    """An update that a client has sent. A rejected one has an ``outcome`` without having been accepted."""

    request: Request
    is_accepted: bool = False
    outcome: Outcome | None = None


class Cluster(Protocol):
    """What a run needs of the rest of the server, and of its workers."""

    def delay(self) -> float:
        """Seconds that the next message takes."""
        ...

    def activity(self, run: WorkflowRun, command: ScheduleActivity, *, is_local: bool) -> ScheduledActivity:
        """Make an activity from a command."""
        ...

    async def work(self, run: WorkflowRun, task: WorkflowTask) -> None:
        """Run a workflow task at a worker."""

    def start(self, start: Start) -> WorkflowRun | None:
        """Start another run; None if its workflow's id is taken."""

    def find(self, workflow_id: str) -> WorkflowRun | None:
        """The newest run of a workflow."""


def event_of(kind: str, **attributes: object) -> HistoryEvent:
    """An event of a kind such as ``timer_fired``. Protobuf makes messages of the dicts among its attributes."""
    fields: dict[str, Any] = {f"{kind}_event_attributes": attributes}
    return HistoryEvent(event_type=EventType.Value(f"EVENT_TYPE_{kind.upper()}"), **fields)


def job_of(kind: str, **attributes: object) -> WorkflowActivationJob:
    """A job of a kind such as ``fire_timer``."""
    fields: dict[str, Any] = {kind: attributes}
    return WorkflowActivationJob(**fields)


class WorkflowRun:
    """The server's side of one run of a workflow.

    Attributes:
        closed: Gets the event that closes it, or an error of the simulation itself.
        turns: Those of its completed workflow tasks.
        activities: Those that are pending, by their commands' numbers.
        children: By their commands' numbers.
        updates: By their ids.
    """

    def __init__(self, start: Start, run_id: str, cluster: Cluster) -> None:
        self.start = start
        self.id = run_id
        self.history = History()
        self.status = WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_RUNNING
        self.memo = dict(start.memo)
        self.search_attributes = dict(start.search_attributes)
        self.closed: asyncio.Future[HistoryEvent] = asyncio.get_running_loop().create_future()
        self.turns: list[Turn] = []
        self.activities: dict[int, ScheduledActivity] = {}
        self.children: dict[int, WorkflowRun] = {}
        self.updates: dict[str, Update] = {}
        self._cluster = cluster
        self._is_scheduled = False
        self._running: WorkflowTask | None = None
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._close_policies: dict[int, int] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()

    @property
    def first_run_id(self) -> str:
        """The id of the run with which its workflow has begun."""
        return (*self.start.earlier_runs, self.id)[0]

    @property
    def is_open(self) -> bool:
        """Whether it has not closed."""
        return not self.closed.done()

    @property
    def is_up_to_date(self) -> bool:
        """Whether the workflow has received all that it will ever receive of the history so far."""
        return not (self.is_open and self.history.news)

    def is_current(self, task: WorkflowTask) -> bool:
        """Whether the server still waits for a workflow task."""
        return task is self._running and self.is_open

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition on the run holds. Raises the error of the simulation, if there is one."""
        while not condition():
            await self._changed.wait()
        if not self.is_open:
            self.closed.result()

    # What clients and other workflows do to it.

    def begin(self) -> None:
        """Write the first event."""
        start = self.start
        shared = {
            "workflow_id": start.workflow_id,
            "attempt": 1,
            "original_execution_run_id": self.id,
            "first_execution_run_id": self.first_run_id,
            "memo": {"fields": start.memo},
            "search_attributes": {"indexed_fields": start.search_attributes},
        }
        event = event_of(
            "workflow_execution_started",
            workflow_type={"name": start.workflow_type},
            task_queue={"name": start.task_queue},
            input={"payloads": start.arguments},
            **shared,
        )
        parent = start.parent
        job = job_of(
            "initialize_workflow",
            workflow_type=start.workflow_type,
            arguments=start.arguments,
            headers=start.headers,
            start_time=now(),
            randomness_seed=int(self.id[-8:], 16),
            continued_from_execution_run_id=("", *start.earlier_runs)[-1],
            parent_workflow_info=parent and {"workflow_id": parent.start.workflow_id, "run_id": parent.id},
            **shared,
        )
        self._happen(event, job)

    def cancel(self, reason: str = "changed my mind") -> None:
        """Request the workflow's cancellation."""
        self._happen(event_of("workflow_execution_cancel_requested"), job_of("cancel_workflow", reason=reason))

    def terminate(self, reason: str) -> None:
        """Close the workflow without running its code."""
        if self.is_open:
            self._close("terminated", reason=reason)

    def signal(self, name: str, arguments: Sequence[Payload], headers: Named) -> None:
        """Send a signal."""
        event = event_of("workflow_execution_signaled", signal_name=name, input={"payloads": arguments})
        self._happen(event, job_of("signal_workflow", signal_name=name, input=arguments, headers=headers))

    def update(self, request: Request) -> Update:
        """Send an update, unless the run has got one with the same id."""
        update_id = request.meta.update_id
        if update_id not in self.updates:
            self.updates[update_id] = Update(request)
            job = job_of(
                "do_update",
                id=update_id,
                protocol_instance_id=update_id,
                name=request.input.name,
                input=request.input.args.payloads,
                headers=request.input.header.fields,
                run_validator=True,
            )
            self._happen(None, job)
        return self.updates[update_id]

    # Workflow tasks.

    def complete(self, task: WorkflowTask, turns: Sequence[Turn], commands: Sequence[WorkflowCommand]) -> bool:
        """Complete a workflow task, and return whether the server accepts that."""
        if not self.is_current(task):
            return False
        closing = [command for command in commands if command.WhichOneof("variant") in _CLOSING]
        if closing and any(event is not None for event, _ in self.history.held):
            self._run_again("workflow_task_failed")
            return False
        self._running = None
        self.turns += turns
        self.history.news.clear()
        self._write("workflow_task_completed")
        for command in (*(each for each in commands if each not in closing), *closing[:1]):
            self._carry_out(command)
        if self.is_open:
            self.history.release()
            self._schedule_task()
        self._notify()
        return True

    def _happen(self, event: HistoryEvent | None, job: WorkflowActivationJob | None = None) -> None:
        if not self.is_open:
            return
        if self._running is not None:
            self.history.held.append((event, job))
            return
        self.history.write(event, job)
        self._schedule_task()

    def _schedule_task(self) -> None:
        if self.history.news and not self._is_scheduled:
            self._is_scheduled = True
            self._write("workflow_task_scheduled")
            asyncio.get_running_loop().call_later(self._cluster.delay(), self._start_task)

    def _start_task(self) -> None:
        self._is_scheduled = False
        if not self.is_open:
            return
        length = self._write("workflow_task_started")
        self._running = WorkflowTask(tuple(self.history.news), length, tuple(self.turns))
        self._spawn(self._cluster.work(self, self._running))
        asyncio.get_running_loop().call_later(TASK_TIMEOUT, self._time_out, self._running)

    def _time_out(self, task: WorkflowTask) -> None:
        if self.is_current(task):
            self._run_again("workflow_task_timed_out")

    def _run_again(self, why: str) -> None:
        # Temporal records only the first of several failures in a row; the executor counts one as much as two.
        self._running = None
        self._write(why)
        self.history.release()
        self._schedule_task()

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None and self.is_open:
            self.closed.set_exception(error)
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _write(self, kind: str, **attributes: object) -> int:
        return self.history.write(event_of(kind, **attributes))

    def _later(self, seconds: float, event: HistoryEvent, job: WorkflowActivationJob) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, self._happen, event, job)

    # Commands.

    def _carry_out(self, command: WorkflowCommand) -> None:  # noqa: C901, PLR0912 - a case for each command
        match command.WhichOneof("variant"):
            case "schedule_activity":
                self._schedule_activity(command.schedule_activity)
            case "schedule_local_activity":
                self._schedule_local_activity(command.schedule_local_activity)
            case "request_cancel_activity":
                self._write("activity_task_cancel_requested")
                self._cancel_activity(command.request_cancel_activity.seq)
            case "request_cancel_local_activity":
                self._cancel_activity(command.request_cancel_local_activity.seq)
            case "start_timer":
                self._start_timer(command.start_timer)
            case "cancel_timer":
                self._cancel_timer(command.cancel_timer.seq)
            case "set_patch_marker":
                self._write("marker_recorded")
                self._write("upsert_workflow_search_attributes")
            case "upsert_workflow_search_attributes":
                attributes = command.upsert_workflow_search_attributes.search_attributes
                self.search_attributes |= attributes.indexed_fields
                self._write("upsert_workflow_search_attributes", search_attributes=attributes)
            case "modify_workflow_properties":
                self.memo |= command.modify_workflow_properties.upserted_memo.fields
                self._write("workflow_properties_modified")
            case "update_response":
                self._answer_update(command.update_response)
            case "signal_external_workflow_execution":
                self._signal_other(command.signal_external_workflow_execution)
            case "request_cancel_external_workflow_execution":
                cancel = command.request_cancel_external_workflow_execution
                self._cancel_other(cancel.workflow_execution.workflow_id, cancel.seq, cancel.reason)
            case "start_child_workflow_execution":
                self._start_child(command.start_child_workflow_execution)
            case "cancel_child_workflow_execution":
                self.children[command.cancel_child_workflow_execution.child_workflow_seq].cancel()
            case "complete_workflow_execution":
                self._close("completed", result={"payloads": [command.complete_workflow_execution.result]})
            case "fail_workflow_execution":
                self._close("failed", failure=command.fail_workflow_execution.failure)
            case "cancel_workflow_execution":
                self._close("canceled")
            case "continue_as_new_workflow_execution":
                self._continue_as_new(command.continue_as_new_workflow_execution)
            case other:
                raise NotImplementedError(f"the simulated server does not know the command {other}")

    def _start_timer(self, timer: StartTimer) -> None:
        self._write("timer_started")
        seconds = timer.start_to_fire_timeout.ToTimedelta().total_seconds()
        self._timers[timer.seq] = self._later(seconds, event_of("timer_fired"), job_of("fire_timer", seq=timer.seq))

    def _cancel_timer(self, seq: int) -> None:
        self._write("timer_canceled")
        self._timers[seq].cancel()
        fired = job_of("fire_timer", seq=seq)
        self.history.held = [(event, job) for event, job in self.history.held if job != fired]

    def _answer_update(self, response: UpdateResponse) -> None:
        update = self.updates[response.protocol_instance_id]
        if response.HasField("accepted"):
            update.is_accepted = True
            self._write("workflow_execution_update_accepted", accepted_request=update.request)
            return
        if response.HasField("completed"):
            update.outcome = Outcome(success={"payloads": [response.completed]})
        else:
            update.outcome = Outcome(failure=response.rejected)
        if update.is_accepted:
            self._write("workflow_execution_update_completed", meta=update.request.meta, outcome=update.outcome)
        else:
            del self.updates[response.protocol_instance_id]

    def _schedule_activity(self, command: ScheduleActivity) -> None:
        scheduled = self._write(
            "activity_task_scheduled",
            activity_id=command.activity_id,
            activity_type={"name": command.activity_type},
            task_queue={"name": command.task_queue},
            input={"payloads": command.arguments},
        )
        activity = self.activities[command.seq] = self._cluster.activity(self, command, is_local=False)

        async def run() -> None:
            result = await activity.run()
            self._happen(event_of("activity_task_started", scheduled_event_id=scheduled))
            self._happen(closing_event(scheduled, result), self._resolution(command.seq, result))

        self._spawn(run())

    def _schedule_local_activity(self, local: ScheduleLocalActivity) -> None:
        """Unlike Temporal, this ends the workflow task, so the workflow may get other news before the result."""
        regular = ScheduleActivity.DESCRIPTOR.fields_by_name
        command = ScheduleActivity(**{part.name: value for part, value in local.ListFields() if part.name in regular})
        activity = self.activities[command.seq] = self._cluster.activity(self, command, is_local=True)

        async def run() -> None:
            result = await activity.run()
            self._happen(event_of("marker_recorded"), self._resolution(command.seq, result))

        self._spawn(run())

    def _cancel_activity(self, seq: int) -> None:
        if (activity := self.activities.get(seq)) is None:
            return
        kind = activity.command.cancellation_type
        if kind != ActivityCancellationType.ABANDON:
            activity.cancel_requested.set()
        if kind != ActivityCancellationType.WAIT_CANCELLATION_COMPLETED:
            self.history.write(None, self._resolution(seq, CANCELLED))

    def _resolution(self, seq: int, result: ActivityResolution) -> WorkflowActivationJob | None:
        """The job that tells the workflow how an activity has ended; None if the workflow no longer waits for it."""
        if (activity := self.activities.pop(seq, None)) is None:
            return None
        error = as_activity_error(result, activity.command.activity_id, activity.command.activity_type)
        return job_of("resolve_activity", seq=seq, result=error)

    def _signal_other(self, command: SignalExternalWorkflowExecution) -> None:
        other = self._open_run(command.child_workflow_id or command.workflow_execution.workflow_id)
        if other is not None:
            other.signal(command.signal_name, command.args, command.headers)
        job = job_of("resolve_signal_external_workflow", seq=command.seq, failure=None if other else _NOT_FOUND)
        self._later(self._cluster.delay(), event_of("external_workflow_execution_signaled"), job)

    def _cancel_other(self, workflow_id: str, seq: int, reason: str) -> None:
        other = self._open_run(workflow_id)
        if other is not None:
            other.cancel(reason)
        job = job_of("resolve_request_cancel_external_workflow", seq=seq, failure=None if other else _NOT_FOUND)
        self._later(self._cluster.delay(), event_of("external_workflow_execution_cancel_requested"), job)

    def _open_run(self, workflow_id: str) -> WorkflowRun | None:
        run = self._cluster.find(workflow_id)
        return run if run is not None and run.is_open else None

    def _start_child(self, command: StartChildWorkflowExecution) -> None:
        self._write("start_child_workflow_execution_initiated", workflow_id=command.workflow_id)
        start = Start(
            command.workflow_id,
            command.workflow_type,
            command.input,
            command.task_queue or self.start.task_queue,
            command.headers,
            command.memo,
            command.search_attributes.indexed_fields,
            command.workflow_id_reuse_policy,
            parent=self,
        )
        if (child := self._cluster.start(start)) is None:
            exists = StartChildWorkflowExecutionFailedCause.Value(
                "START_CHILD_WORKFLOW_EXECUTION_FAILED_CAUSE_WORKFLOW_ALREADY_EXISTS"
            )
            failed = {"workflow_id": command.workflow_id, "workflow_type": command.workflow_type, "cause": exists}
            event = event_of("start_child_workflow_execution_failed")
            job = job_of("resolve_child_workflow_execution_start", seq=command.seq, failed=failed)
        else:
            self.children[command.seq] = child
            self._close_policies[command.seq] = command.parent_close_policy
            event = event_of("child_workflow_execution_started")
            job = job_of("resolve_child_workflow_execution_start", seq=command.seq, succeeded={"run_id": child.id})
        self._later(self._cluster.delay(), event, job)

    def _continue_as_new(self, command: ContinueAsNewWorkflowExecution) -> None:
        start = replace(
            self.start,
            workflow_type=command.workflow_type or self.start.workflow_type,
            arguments=command.arguments,
            task_queue=command.task_queue or self.start.task_queue,
            memo=command.memo or self.memo,
            search_attributes=command.search_attributes.indexed_fields or self.search_attributes,
            reuse_policy=WorkflowIdReusePolicy.WORKFLOW_ID_REUSE_POLICY_ALLOW_DUPLICATE,
            earlier_runs=(*self.start.earlier_runs, self.id),
        )
        self._close("continued_as_new")
        following = self._cluster.start(start)
        assert following is not None
        self.history.events[-1].workflow_execution_continued_as_new_event_attributes.new_execution_run_id = following.id
        if parent := start.parent:
            parent.children = {seq: following if run is self else run for seq, run in parent.children.items()}

    def _close(self, how: str, **attributes: object) -> None:
        self._write(f"workflow_execution_{how}", **attributes)
        self.status = WorkflowExecutionStatus.Value(f"WORKFLOW_EXECUTION_STATUS_{how.upper()}")
        self.closed.set_result(self.history.events[-1])
        for seq, child in self.children.items():
            if self._close_policies[seq] == ParentClosePolicy.PARENT_CLOSE_POLICY_REQUEST_CANCEL:
                child.cancel()
            elif self._close_policies[seq] != ParentClosePolicy.PARENT_CLOSE_POLICY_ABANDON:
                child.terminate("by parent close policy")
        if self.start.parent is not None and how != "continued_as_new":
            self.start.parent.child_closed(self, how)
        self._notify()

    def child_closed(self, child: WorkflowRun, how: str) -> None:
        """Tell the workflow how one of its children has ended."""
        seq = next(seq for seq, run in self.children.items() if run is child)
        job = job_of("resolve_child_workflow_execution", seq=seq, result=_result_of_child(child.closed.result(), how))
        self._happen(event_of(f"child_workflow_execution_{how}"), job)


def _result_of_child(closing: HistoryEvent, how: str) -> dict[str, object]:
    if how == "completed":
        return {"completed": {"result": closing.workflow_execution_completed_event_attributes.result.payloads[0]}}
    causes: dict[str, Failure | dict[str, object]] = {
        "failed": closing.workflow_execution_failed_event_attributes.failure,
        "canceled": {"message": "Cancelled", "canceled_failure_info": {}},
        "terminated": {"message": "Terminated", "terminated_failure_info": {}},
    }
    failure: dict[str, object] = {
        "message": f"Child Workflow execution {how}",
        "cause": causes[how],
        "child_workflow_execution_failure_info": {},
    }
    return {"cancelled" if how == "canceled" else "failed": {"failure": failure}}
