"""Workers that run workflow tasks with their local activities, and may be lost in the middle of one."""

import asyncio
import json
from collections.abc import Callable, Sequence

from temporalio.api.common.v1 import Payload, Payloads
from temporalio.api.history.v1 import MarkerRecordedEventAttributes
from temporalio.bridge.proto.activity_result import ActivityResolution
from temporalio.bridge.proto.workflow_activation import ResolveActivity, WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import ScheduleLocalActivity, WorkflowCommand

from tests.integration.simulation.activities import CANCELLED, as_activity_error
from tests.integration.simulation.attempts import Attempt
from tests.integration.simulation.clock import now
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.server import Server
from tests.integration.simulation.tasks import Command, Turn, WorkflowTask
from tests.integration.simulation.workflow import CachedWorkflow, replayed


class Workers:
    """The workers of a task queue. The one that completed the last workflow task has the workflow in its memory.

    Args:
        saga_id: The workflow's id.
        local_activity: Starts a local activity.
        faults: What goes wrong.
    """

    def __init__(
        self, saga_id: str, local_activity: Callable[[ScheduleLocalActivity], Attempt], faults: Faults
    ) -> None:
        self._saga_id = saga_id
        self._local_activity = local_activity
        self._faults = faults
        self._cached: CachedWorkflow | None = None

    def stop(self) -> None:
        """Forget the workflow."""
        if self._cached is not None:
            self._cached.evict()

    async def run(self, server: Server, task: WorkflowTask) -> None:
        """Run a workflow task."""
        workflow, self._cached = self._cached, None
        if workflow is None or self._faults.worker_lost():
            if workflow is not None:
                workflow.evict()
            workflow = replayed(self._saga_id, task.earlier)
        running = RunningTask(workflow, task, self._local_activity)
        lost_after = self._faults.turns_until_lost()
        has_news = True
        while has_news:
            has_news = await running.turn()
            if len(running.turns) == lost_after:
                if self._faults.killed():
                    running.kill()
                    return
                # Its process was suspended. The server gives the task to another worker, and this one continues.
                await asyncio.sleep(self._faults.within(30))
        if server.complete(task, running.turns, running.commands) and not server.result.done():
            self._cached = workflow
        else:
            workflow.evict()


class RunningTask:
    """A workflow task at a worker: turns of the workflow, until it waits for nothing that runs in this task."""

    def __init__(
        self,
        workflow: CachedWorkflow,
        task: WorkflowTask,
        local_activity: Callable[[ScheduleLocalActivity], Attempt],
    ) -> None:
        self.turns: list[Turn] = []
        self.commands: list[Command] = []
        self._workflow = workflow
        self._history_length = task.history_length
        self._news: Sequence[WorkflowActivationJob] = task.news
        self._local_activity = local_activity
        self._local: dict[int, tuple[ScheduleLocalActivity, Attempt]] = {}

    async def turn(self) -> bool:
        """Deliver the news to the workflow, carry out its commands, and wait for more news; whether there are any."""
        activation = WorkflowActivation(jobs=self._news, history_length=self._history_length)
        activation.timestamp.FromDatetime(now())
        self.turns.append(self._workflow.activate(activation))
        self._news = [job for command in self.turns[-1].commands if (job := self._take(command)) is not None]
        if not self._news and self._local:
            await asyncio.wait([attempt.ended for _, attempt in self._local.values()], return_when="FIRST_COMPLETED")
            self._news = [self._close(seq) for seq, (_, attempt) in [*self._local.items()] if attempt.ended.done()]
        return bool(self._news)

    def kill(self) -> None:
        """End everything, as the end of the worker's process does."""
        for _, attempt in self._local.values():
            attempt.ended.cancel()
        self._workflow.evict()

    def _take(self, command: WorkflowCommand) -> WorkflowActivationJob | None:
        """Carry out a command at once, or keep it for the server; the news that follow from it, if any."""
        match command.WhichOneof("variant"):
            case "schedule_local_activity":
                call = command.schedule_local_activity
                self._local[call.seq] = call, self._local_activity(call)
            case "request_cancel_local_activity":
                if running := self._local.get(command.request_cancel_local_activity.seq):
                    running[1].cancel()
            case "request_cancel_activity" if unsent := self._unsent(
                "schedule_activity", command.request_cancel_activity.seq
            ):
                self.commands.remove(unsent)
                call = unsent.schedule_activity
                return _resolved(call.seq, as_activity_error(CANCELLED, call.activity_id, call.activity_type))
            case "cancel_timer" if unsent := self._unsent("start_timer", command.cancel_timer.seq):
                self.commands.remove(unsent)
            case _:
                self.commands.append(command)
        return None

    def _unsent(self, kind: str, seq: int) -> WorkflowCommand | None:
        """A command of this task that another one cancels: the server gets neither."""
        for command in self.commands:
            if (
                isinstance(command, WorkflowCommand)
                and command.WhichOneof("variant") == kind
                and getattr(command, kind).seq == seq
            ):
                return command
        return None

    def _close(self, seq: int) -> WorkflowActivationJob:
        """Record a local activity that has ended."""
        call, attempt = self._local.pop(seq)
        result = attempt.ended.result()
        self.commands.append(_marker(call, result))
        return _resolved(seq, as_activity_error(result, call.activity_id, call.activity_type))


def _resolved(seq: int, result: ActivityResolution) -> WorkflowActivationJob:
    return WorkflowActivationJob(resolve_activity=ResolveActivity(seq=seq, result=result))


def _marker(call: ScheduleLocalActivity, result: ActivityResolution) -> MarkerRecordedEventAttributes:
    """The marker that the SDK's core writes for a local activity."""
    data = {"activity_id": call.activity_id, "activity_type": call.activity_type}
    times = {"original_schedule_time": None, "complete_time": None}
    details = {"data": Payloads(payloads=[Payload(data=json.dumps({**data, **times}).encode())])}
    if result.HasField("completed"):
        details["result"] = Payloads(payloads=[result.completed.result])
        return MarkerRecordedEventAttributes(marker_name="core_local_activity", details=details)
    failure = result.failed.failure if result.HasField("failed") else result.cancelled.failure
    return MarkerRecordedEventAttributes(marker_name="core_local_activity", details=details, failure=failure)
