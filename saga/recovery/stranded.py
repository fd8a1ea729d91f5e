"""Steps that this process could not undo, because it lacks their tool or reads other arguments."""

from pydantic import ValidationError
from temporalio.client import Client

from countermand.saga.history.requests import bounded_gather
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import Compensation
from countermand.saga.model.serving import tools_of
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, Outcome, Text
from countermand.saga.model.values import load
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.sagas import list_saga_ids, read_recorded_saga


class StrandedStep(Frozen):
    """A step whose effect could not be undone any more, and why."""

    saga_id: str
    step_no: int
    tool: str
    problem: Text


async def stranded_steps(client: Client) -> list[StrandedStep]:
    """The steps in effect of all sagas within Temporal's retention that this process's tools could not undo.

    An open saga may have to be recovered, and a committed one revoked. Each saga's histories are read.
    """
    by_saga = await bounded_gather(
        lambda saga_id: _stranded_steps(client, saga_id), sorted(await list_saga_ids(client))
    )
    return [step for steps in by_saga for step in steps]


async def _stranded_steps(client: Client, saga_id: str) -> list[StrandedStep]:
    saga = await read_recorded_saga(client, saga_id)
    return [
        StrandedStep(saga_id=saga_id, step_no=step.no, tool=step.tool, problem=problem)
        for step in (saga.steps if saga else ())
        if step.outcome is not Outcome.REFUSED
        and step.compensation not in {Compensation.DONE, Compensation.NOOP}
        and (problem := _problem(step, tools_of(client)))
    ]


def _problem(step: RecordedStep, tools: Toolset) -> str:
    """Why a step could not be undone; empty if it could, or never could."""
    tool = tools.find(step.tool)
    if tool is None:
        return "unknown tool"
    if tool.effect is not Effect.COMPENSABLE or step.left_out is not None:
        return ""
    try:
        load(tool.args, step.args)
    except ValidationError as error:
        return f"its arguments are no longer valid: {as_one_line(error)}"
    return ""
