"""Rollbacks of many steps, large results and slow undos: they end, and their history grows with the steps."""

from datetime import timedelta

import pytest
from temporalio.api.enums.v1 import EventType
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import Plan, PlannedSaga, PlannedStep, SagaOptions, SagaReport, SagaState
from countermand.saga.execution import activities
from countermand.saga.model.activity_inputs import UndoInput
from countermand.saga.model.reports import Compensation
from tests.support.providers.row_tools import DROPPED, Keep

LARGE = 430
"""Rows of a result that is just below the default limit."""


async def rolled_back(client: Client, saga_id: str, *steps: Keep) -> SagaReport:
    """Run a plan on the fast path that ends with a refused call."""
    calls = (*steps, Keep(refused=True))
    plan = tuple(PlannedStep(tool="keep_rows", args=one.model_dump(mode="json")) for one in calls)
    async with Worker(client, task_queue=saga_id):
        return await client.execute_workflow(
            PlannedSaga.run,
            Plan(steps=plan, options=SagaOptions(fast_path=True)),
            id=saga_id,
            task_queue=saga_id,
            # A workflow task that fails is repeated forever.
            execution_timeout=timedelta(minutes=2),
        )


async def undo_inputs(client: Client, saga_id: str) -> list[UndoInput]:
    """The inputs of a saga's undo activities."""
    history = await client.get_workflow_handle(saga_id).fetch_history()
    scheduled = [event for event in history.events if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED]
    tasks = [event.activity_task_scheduled_event_attributes for event in scheduled]
    undos = [task.input.payloads for task in tasks if task.activity_id.endswith(":undo")]
    return [given for payloads in undos for given in await client.data_converter.decode(payloads, [UndoInput])]


async def test_megabytes_of_rows_are_undone_and_left_to_heal(temporal_local: Client) -> None:
    report = await rolled_back(temporal_local, "rows-large", Keep(undo="unavailable"), *[Keep(rows=LARGE)] * 12)

    assert report.state is SagaState.COMPENSATING
    assert [residual.step_no for residual in report.residuals] == [1]
    assert DROPPED["rows-large"] == list(range(13, 1, -1))


async def test_slow_undos_do_not_repeat_each_other_in_the_history(
    temporal_local: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(activities, "QUICK", timedelta(0))

    report = await rolled_back(temporal_local, "rows-slow", *[Keep(rows=1)] * 30)

    assert report.state is SagaState.COMPENSATED
    assert DROPPED["rows-slow"] == list(range(30, 0, -1))
    assert sum(len(given.followed_by) for given in await undo_inputs(temporal_local, "rows-slow")) < 30


async def test_an_undo_that_ends_its_activity_harms_no_other_step(temporal_local: Client) -> None:
    report = await rolled_back(temporal_local, "rows-cancelled", Keep(), Keep(undo="cancelled"), Keep())

    assert [residual.step_no for residual in report.residuals] == [1, 2]
    assert [step.compensation for step in report.steps[:3]] == [
        Compensation.PENDING,
        Compensation.PENDING,
        Compensation.NOOP,
    ]
    assert DROPPED["rows-cancelled"] == [3]
