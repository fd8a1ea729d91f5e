"""Runs drills, once or on a schedule, and finds out when each tool's undo was last proven."""

import uuid
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta

from pydantic import Field
from temporalio.client import (
    Client,
    ScheduleActionStartWorkflow,
    ScheduleOverlapPolicy,
    SchedulePolicy,
)

from countermand.saga.drills.plan import drill_of
from countermand.saga.drills.workflows import DrillResult, UndoDrills
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, SagaOptions
from countermand.saga.model.workflow_ids import DRILL
from countermand.saga.schedules import put_schedule

PROOF_LASTS = timedelta(days=7)
"""How old an undo's last proof may be. The namespace's retention has to be as long, since the history is the proof."""

DRILLS = "drills"
"""The schedule's id."""


class UndoProof(Frozen):
    """When a tool's undo was last proven."""

    tool: str
    undo: str
    drillable: bool = Field(description="Whether the tool declares a canary.")
    proven: datetime | None = Field(description="When its last successful drill ended; None if Temporal has none.")

    @property
    def outdated(self) -> bool:
        """Whether a drill is due."""
        return self.drillable and (self.proven is None or datetime.now(UTC) - self.proven > PROOF_LASTS)


async def run_drills(
    client: Client, tools: Iterable[AnyTool], options: SagaOptions, *, task_queue: str
) -> Sequence[DrillResult]:
    """Drill tools that declare a canary, one after the other, and wait for the results."""
    plans = tuple(drill_of(tool, options) for tool in tools)
    return await client.execute_workflow(
        UndoDrills.run, plans, id=f"{DRILLS}-{uuid.uuid4().hex[:12]}", task_queue=task_queue
    )


async def schedule_drills(
    client: Client, tools: Iterable[AnyTool], options: SagaOptions, *, task_queue: str, every: timedelta
) -> None:
    """Drill these tools regularly, instead of those that were scheduled before."""
    plans = tuple(drill_of(tool, options) for tool in tools)
    action = ScheduleActionStartWorkflow(UndoDrills.run, plans, id=DRILLS, task_queue=task_queue)
    policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.SKIP)
    await put_schedule(client, action, every, policy)


async def last_proofs(client: Client, tools: Iterable[AnyTool], drilled: Iterable[DrillResult] = ()) -> list[UndoProof]:
    """The last proof of each compensable tool; ``drilled`` are results that Temporal may not list yet."""
    proven = {result.tool: result.ended for result in drilled if not result.problem}
    async for drill in client.list_workflows("WorkflowType = 'UndoDrill' AND ExecutionStatus = 'Completed'"):
        tool = drill.id.removeprefix(DRILL).partition("/")[0]
        if drill.close_time is not None:
            proven[tool] = max(drill.close_time, proven.get(tool, drill.close_time))
    return [
        UndoProof(tool=tool.name, undo=tool.undo_name, drillable=tool.canary is not None, proven=proven.get(tool.name))
        for tool in tools
        if tool.undo_name is not None
    ]
