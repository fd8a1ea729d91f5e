"""A local activity leaves no timer that could panic after its worker has stopped, and its attempts still time out."""

import asyncio
import uuid
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from temporalio import activity, workflow
from temporalio.bridge.proto.workflow_commands import ScheduleLocalActivity
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.worker import Worker

from countermand import Countermand, SagaState, Toolset, compensable
from countermand.saga.locks.messages import REQUEST_LOCKS
from countermand.saga.model.local_activities import attempt_timeout, run_local_activity
from tests.support.own_graphs import REAL_TEMPORAL, Scripted, simulated_settings
from tests.support.temporal.workflow_run import WorkflowRun

MOMENT = timedelta(milliseconds=10)


@compensable(undo=lambda _: None, locks="page:{args.what}", refusals=())
def edit_page(what: str) -> str:
    """Edit a page."""
    return what


@activity.defn
@attempt_timeout(MOMENT)
async def hang_once() -> int:
    if activity.info().attempt == 1:
        await asyncio.Event().wait()
    return activity.info().attempt


@workflow.defn(sandboxed=False)
class HangingWorkflow:
    @workflow.run
    async def run(self) -> int:
        return await run_local_activity("hang_once", retry_policy=RetryPolicy(MOMENT))


@pytest.fixture
def scheduled(monkeypatch: pytest.MonkeyPatch) -> list[ScheduleLocalActivity]:
    """The local activities that reach the simulated server."""
    monkeypatch.delenv(REAL_TEMPORAL, raising=False)
    commands: list[ScheduleLocalActivity] = []
    schedule = WorkflowRun._schedule_local_activity

    def record(run: WorkflowRun, command: ScheduleLocalActivity) -> None:
        commands.append(command)
        schedule(run, command)

    monkeypatch.setattr(WorkflowRun, schedule.__name__, record)
    return commands


async def test_locks_and_chats_start_no_leaking_timer(scheduled: list[ScheduleLocalActivity], tmp_path: Path) -> None:
    """The panic comes ten seconds later, and its absence can't be awaited. So this looks for its cause."""
    agent: Any = create_agent(Scripted(script=["edit_page:a"]), [edit_page])
    async with Countermand(Toolset(edit_page), name="pages", settings=simulated_settings(tmp_path)) as sagas:
        turn = await sagas.chat(sagas.serve(sagas.wrap(agent), name="editor")).asay("go")

    assert turn.saga.state is SagaState.COMMITTED
    assert {command.activity_type for command in scheduled} >= {REQUEST_LOCKS}
    assert [command.activity_type for command in scheduled if command.HasField("start_to_close_timeout")] == []


async def test_an_attempt_that_hangs_is_retried(temporal_local: Client) -> None:
    client = Client(temporal_local.service_client, namespace=temporal_local.namespace)
    queue = uuid.uuid4().hex
    async with Worker(client, task_queue=queue, workflows=[HangingWorkflow], activities=[hang_once]):
        assert await client.execute_workflow(HangingWorkflow.run, id=queue, task_queue=queue) == 2
