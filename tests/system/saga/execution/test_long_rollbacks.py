"""Rollbacks with large results, and with an undo that is cancelled from within."""

from datetime import timedelta

from temporalio.client import Client
from temporalio.worker import Worker

from countermand import SagaReport, SagaState
from countermand.saga.model.reports import CompensationStatus
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.providers.row_tools import DROPPED, Keep

LARGE = 430
"""Rows of a result that is just below the default limit."""


async def rolled_back(client: Client, saga_id: str, *steps: Keep) -> SagaReport:
    """Run a plan that ends with a refused call."""
    calls = (*steps, Keep(refused=True))
    plan = tuple(PlannedStep(tool="keep_rows", args=one.model_dump(mode="json")) for one in calls)
    async with Worker(client, task_queue=saga_id):
        return await client.execute_workflow(
            PlannedSaga.run,
            Plan(steps=plan),
            id=saga_id,
            task_queue=saga_id,
            # A workflow task that fails is repeated forever.
            execution_timeout=timedelta(minutes=2),
        )


async def test_megabytes_of_rows_are_undone_and_left_to_heal(temporal_local: Client) -> None:
    report = await rolled_back(temporal_local, "rows-large", Keep(undo="unavailable"), *[Keep(rows=LARGE)] * 12)

    assert report.state is SagaState.COMPENSATING
    assert [residual.step_no for residual in report.residuals] == [1]
    assert DROPPED["rows-large"] == list(range(13, 1, -1))


async def test_an_undo_that_ends_its_activity_harms_no_other_step(temporal_local: Client) -> None:
    report = await rolled_back(temporal_local, "rows-cancelled", Keep(), Keep(undo="cancelled"), Keep())

    assert [residual.step_no for residual in report.residuals] == [1, 2]
    assert [step.compensation for step in report.steps[:3]] == [
        CompensationStatus.PENDING,
        CompensationStatus.PENDING,
        CompensationStatus.DONE,
    ]
    assert DROPPED["rows-cancelled"] == [3]
