"""Steps that this process could not undo, because it lacks their tool or reads their values differently."""

from collections.abc import Collection

from temporalio.client import Client

from countermand.saga.history.requests import bounded_gather
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import ToolError
from countermand.saga.model.serving import tools_of
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, Text
from countermand.saga.model.values import UNRECORDED, load_recorded
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import list_saga_ids, read_recorded_saga


class StrandedStep(Frozen):
    """A step whose effect could not be undone any more, and why."""

    saga_id: str
    step_no: int
    tool: str
    problem: Text


async def stranded_steps(client: Client, task_queues: Collection[str] = ()) -> list[StrandedStep]:
    """The steps in effect that this process's tools could not undo, of the sagas within Temporal's retention.

    An open saga may have to be recovered, and a committed one revoked. Each saga's histories are read.

    Args:
        client: Has the tools.
        task_queues: Those of the applications to check; by default all sagas are checked.
    """
    by_saga = await bounded_gather(
        lambda saga_id: _stranded_steps(client, saga_id), sorted(await list_saga_ids(client, task_queues))
    )
    return [step for steps in by_saga for step in steps]


async def _stranded_steps(client: Client, saga_id: str) -> list[StrandedStep]:
    saga = await read_recorded_saga(client, saga_id)
    return [
        StrandedStep(saga_id=saga_id, step_no=step.no, tool=step.tool, problem=problem)
        for step in (saga.steps if saga else ())
        if step.in_effect and (problem := _problem(step, tools_of(client)))
    ]


def _problem(step: RecordedStep, tools: Toolset) -> str:
    """Why a step could not be undone; empty if it could, or never could."""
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
