"""On the Temporal server of 0.4, no worker starts until its sagas are drained. Committed ones stay usable."""

import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path

import pytest
from langgraph.types import Command
from temporalio.api.operatorservice.v1 import RemoveSearchAttributesRequest
from temporalio.client import Client, WorkflowExecutionStatus
from temporalio.worker import Worker

from countermand import CountermandError, CountermandPlugin, Toolset
from countermand.saga.history.temporal_queries import SAGA_FORMAT
from countermand.testing import until
from tests.integration.compatibility.deployment import (
    NAMESPACE,
    TEMPORAL_FILE,
    Temporal,
    deployed,
    restore_state,
    restore_temporal,
    saga_of,
    temporal_on,
    undo_of,
)
from tests.integration.compatibility.frozen import UNPUBLISHED
from tests.integration.compatibility.travel import AGENCY, thread

DRAIN_IT = r"^Countermand 0\.4 has not finished .*: drain the namespace 'frozen' with 0\.4 first .*$"
RUNNING = "ExecutionStatus = 'Running'"


@pytest.fixture
async def folder(tmp_path: Path) -> Path:
    restore_state(UNPUBLISHED, tmp_path)
    await restore_temporal(UNPUBLISHED, tmp_path / TEMPORAL_FILE)
    return tmp_path


@pytest.fixture
async def temporal(folder: Path) -> AsyncGenerator[Temporal]:
    async with temporal_on(folder / TEMPORAL_FILE) as temporal:
        yield temporal


@pytest.fixture
async def drained(folder: Path) -> AsyncGenerator[Temporal]:
    """Only the code of 0.4 could end its open sagas, so they are removed from Temporal's listings instead."""
    with closing(sqlite3.connect(folder / TEMPORAL_FILE)) as database, database:
        database.execute("DELETE FROM executions_visibility WHERE status = ?", [WorkflowExecutionStatus.RUNNING])
    async with temporal_on(folder / TEMPORAL_FILE) as temporal:
        yield temporal


async def started_tasks(client: Client) -> dict[str, int]:
    """For each running workflow, how many of its workflow tasks a worker has taken."""
    return {
        history.workflow_id: sum(event.HasField("workflow_task_started_event_attributes") for event in history.events)
        async for history in client.list_workflows(RUNNING).map_histories()
    }


async def test_an_open_saga_is_left_intact_and_the_error_says_to_drain_it(folder: Path, temporal: Temporal) -> None:
    # Any worker that took this saga's pending task would cancel the tent.
    await temporal.client.get_workflow_handle(await saga_of(temporal.client, "tent")).cancel()
    bookings = dict(AGENCY.bookings)
    tasks = await started_tasks(temporal.client)

    with pytest.raises(CountermandError, match=DRAIN_IT):
        async with deployed(folder, temporal.host) as travel:
            await travel.agent.ainvoke(Command(resume="yes"), thread("to-commit"))

    assert AGENCY.bookings == bookings
    assert await started_tasks(temporal.client) == tasks


async def test_a_terminated_saga_is_left_to_the_janitor_of_its_release(folder: Path, temporal: Temporal) -> None:
    async for run in temporal.client.list_workflows(RUNNING):
        await temporal.client.get_workflow_handle(run.id).terminate()

    async def none_is_running() -> bool:
        return (await temporal.client.count_workflows(RUNNING)).count == 0

    await until(none_is_running)
    bookings = dict(AGENCY.bookings)

    with pytest.raises(CountermandError, match=DRAIN_IT):
        async with deployed(folder, temporal.host) as travel:
            await travel.agent.ainvoke({"messages": ["book:balloon"]}, thread("new"))

    assert AGENCY.bookings == bookings


async def test_a_users_own_worker_does_not_start_even_before_admin_setup(temporal: Temporal) -> None:
    removal = RemoveSearchAttributesRequest(namespace=NAMESPACE, search_attributes=[SAGA_FORMAT.name])
    await temporal.client.operator_service.remove_search_attributes(removal)
    client = Client(temporal.client.service_client, namespace=NAMESPACE, plugins=[CountermandPlugin(Toolset())])

    with pytest.raises(CountermandError, match=DRAIN_IT):
        await Worker(client, task_queue="orders").run()


async def test_a_committed_saga_is_revoked_from_its_history(folder: Path, drained: Temporal) -> None:
    expected = [undo_of("hotel"), undo_of("flight")]

    async with deployed(folder, drained.host) as travel:
        report = await travel.sagas.arevoke(
            await saga_of(await travel.sagas.client(), "flight"), by="grace", reason="booked twice"
        )

    assert AGENCY.cancellations == expected
    assert report.state == "compensated"


async def test_committed_sagas_deduplicate_repeats_and_their_threads_continue(folder: Path, drained: Temporal) -> None:
    async with deployed(folder, drained.host) as travel:
        await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("repeat", idempotency_key="webhook-1"))
        await travel.agent.ainvoke({"messages": ["refund:cruise refund:safari"]}, thread("another"))
        await travel.agent.ainvoke({"messages": ["book:same"]}, thread("earlier"))

    assert len(AGENCY.keys_of("taxi")) == 1
    assert AGENCY.refunds == ["safari"]
    assert len(AGENCY.keys_of("ferry")) == 2
