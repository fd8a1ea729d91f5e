"""Check that the current workflow code still issues the recorded commands, with the same arguments, in the same order.

Temporal's ``Replayer`` compares only types and ids, so it would accept a refund of another amount.
"""

from collections.abc import Sequence

from pydantic import Field

from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen
from countermand.testing.replay.bundle import Bundle, Run
from countermand.testing.replay.commands import Command, recorded_commands, rerun_commands
from countermand.testing.replay.differences import differences

ADVICE = (
    "Running sagas would fail at the same point. Keep the old path behind workflow.patched() until they have finished, "
    "or deploy a pinned worker version, so that they finish on the code that started them. If none is running, record "
    "the bundle again."
)


class Divergence(Frozen):
    """The first command that differs. ``event`` is its event id in the history; ``field`` a path in its arguments."""

    workflow_id: str
    workflow_type: str
    event: int | None
    command: str
    field: str | None = None
    message: str = Field(description="One line that names the command, the field and both values.")


async def check(bundle: Bundle, tools: Toolset, workflows: Sequence[type] = ()) -> list[Divergence]:
    """Replay every run of a bundle; returns the first difference of each run that no longer matches.

    Args:
        bundle: The recorded saga.
        tools: The workers' tools.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.

    Raises:
        ToolMissing: The saga calls a tool that is not loaded.
    """
    for run in bundle.runs:
        await run.steps(tools)
    divergences = [await _check_run(run, tools, workflows) for run in bundle.runs]
    return [divergence for divergence in divergences if divergence is not None]


async def _check_run(run: Run, tools: Toolset, workflows: Sequence[type]) -> Divergence | None:
    history = run.as_history()
    recorded = await recorded_commands(history)
    current, replay_error = await rerun_commands(history, tools, workflows)
    for number, (old, new) in enumerate(zip(recorded, current, strict=False), start=1):
        if old.identity != new.identity:
            return _divergence(run, old, _replaced(new, recorded[number:]))
        for field, was, is_now in differences(old.args, new.args):
            return _divergence(run, old, f"{field} is {was} in the history, {is_now} in the code", field)
    if len(current) < len(recorded):
        return _divergence(run, recorded[len(current)], "the code no longer issues it")
    closed = bool(recorded) and recorded[-1].kind == "result"
    if closed and len(current) > len(recorded):
        return _divergence(run, current[len(recorded)], "the code issues it, but the history does not contain it")
    if replay_error is not None:
        message = f"{run.workflow_type} {run.workflow_id}: {' '.join(str(replay_error).split())}"
        return Divergence(
            workflow_id=run.workflow_id, workflow_type=run.workflow_type, event=None, command="", message=message
        )
    return None


def _replaced(issued: Command, later: list[Command]) -> str:
    moved = next((command for command in later if command.identity == issued.identity), None)
    if moved is None:
        return f"the code issues {issued} instead"
    # The replay stops here, so a reordered command can't be distinguished from a removed one.
    return (
        f"the code issues {issued} instead, which the history has at event {moved.event}: "
        "the order changed, or the command was removed"
    )


def _divergence(run: Run, command: Command, difference: str, field: str | None = None) -> Divergence:
    at = f" at event {command.event}" if command.event else " after the last event"
    return Divergence(
        workflow_id=run.workflow_id,
        workflow_type=run.workflow_type,
        event=command.event,
        command=str(command),
        field=field,
        message=f"{run.workflow_type} {run.workflow_id} diverges{at}, {command}: {difference}",
    )
