"""Workers that run workflow tasks, and may be lost before they complete one."""

import asyncio

from temporalio.bridge.proto.workflow_activation import ResolveActivity, WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import WorkflowCommand

from tests.integration.simulation.activities import CANCELLED, as_activity_error
from tests.integration.simulation.clock import now
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.server import Server
from tests.integration.simulation.tasks import Turn, WorkflowTask
from tests.integration.simulation.workflow import CachedWorkflow, replayed


class Workers:
    """The workers of a task queue. The one that completed the last workflow task has the workflow in its memory."""

    def __init__(self, saga_id: str, faults: Faults) -> None:
        self._saga_id = saga_id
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
        turns, commands = _run_turns(workflow, task)
        if self._faults.worker_lost():
            if self._faults.killed():
                workflow.evict()
                return
            # Its process was suspended. The server gives the task to another worker, and this one continues.
            await asyncio.sleep(self._faults.within(30))
        if server.complete(task, turns, commands) and not server.result.done():
            self._cached = workflow
        else:
            workflow.evict()


def _run_turns(workflow: CachedWorkflow, task: WorkflowTask) -> tuple[list[Turn], list[WorkflowCommand]]:
    """Deliver news to the workflow until there are no more; returns its turns, and its commands for the server."""
    turns: list[Turn] = []
    commands: list[WorkflowCommand] = []
    news = task.news
    while True:
        activation = WorkflowActivation(jobs=news, history_length=task.history_length)
        activation.timestamp.FromDatetime(now())
        turns.append(workflow.activate(activation))
        news = [job for command in turns[-1].commands if (job := _add(commands, command)) is not None]
        if not news:
            return turns, commands


def _add(commands: list[WorkflowCommand], command: WorkflowCommand) -> WorkflowActivationJob | None:
    """Add a command, unless it cancels one of the same task: the server gets neither. Returns the resulting news."""
    match command.WhichOneof("variant"):
        case "request_cancel_activity" if unsent := _find(
            commands, "schedule_activity", command.request_cancel_activity.seq
        ):
            commands.remove(unsent)
            call = unsent.schedule_activity
            cancelled = as_activity_error(CANCELLED, call.activity_id, call.activity_type)
            return WorkflowActivationJob(resolve_activity=ResolveActivity(seq=call.seq, result=cancelled))
        case "cancel_timer" if unsent := _find(commands, "start_timer", command.cancel_timer.seq):
            commands.remove(unsent)
        case _:
            commands.append(command)
    return None


def _find(commands: list[WorkflowCommand], kind: str, seq: int) -> WorkflowCommand | None:
    return next((one for one in commands if one.WhichOneof("variant") == kind and getattr(one, kind).seq == seq), None)
