"""How the SDK's core runs a workflow task: as activations, until the workflow has nothing more to hear."""

from collections.abc import Awaitable, Callable, Sequence

from temporalio.bridge.proto.workflow_activation import ResolveActivity, WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import WorkflowCommand

from tests.support.temporal.activities import CANCELLED, as_activity_error
from tests.support.temporal.clock import now
from tests.support.temporal.history import Turn, WorkflowTask

_DELIVERED_FIRST = {"initialize_workflow": 0, "signal_workflow": 1, "do_update": 1}
"""The core sorts the jobs of an activation. All other kinds follow these."""


async def run_turns(
    activate: Callable[[WorkflowActivation], Awaitable[Turn]], task: WorkflowTask
) -> tuple[list[Turn], list[WorkflowCommand]]:
    """Deliver news to a workflow until there are no more; returns its turns, and its commands for the server."""
    turns: list[Turn] = []
    commands: list[WorkflowCommand] = []
    news = sorted(task.news, key=lambda job: _DELIVERED_FIRST.get(job.WhichOneof("variant") or "", 2))
    while news:
        activation = WorkflowActivation(jobs=news, history_length=task.history_length)
        activation.timestamp.FromDatetime(now())
        turns.append(await activate(activation))
        news = [job for command in turns[-1].commands if (job := _add(commands, command)) is not None]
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


def _find(commands: Sequence[WorkflowCommand], kind: str, seq: int) -> WorkflowCommand | None:
    return next((one for one in commands if one.WhichOneof("variant") == kind and getattr(one, kind).seq == seq), None)
