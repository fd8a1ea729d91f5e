import uuid
from datetime import timedelta
from pathlib import Path

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import interrupt
from temporalio import workflow
from temporalio.client import Client, WorkflowExecutionStatus
from temporalio.common import RawValue
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand import Countermand, SagaReport, SagaState
from countermand.runtime.worker import build_worker
from countermand.saga.execution.activities import activities_of
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.stuck import (
    STUCK_AT_ATTEMPT,
    StuckCause,
    StuckWorkflow,
    give_up_on_stuck_sagas,
    stuck_workflows,
)
from countermand.testing.servers import until
from tests.support.own_graphs import GO, THREAD, Desk, chain, settings_for
from tests.support.plans import Plan
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.toolset import SHARED


@workflow.defn(name="PlannedSaga")
class BrokenRelease:
    """A release whose workflow code can't replay the histories of the previous one."""

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        raise RuntimeError(f"a bug in a new release, hit by a plan of {len(plan.steps)} steps")


@workflow.defn(name="ApplicationSaga")
class Diverging:
    """It gives other commands than a saga's history has."""

    @workflow.run
    async def run(self, _given: RawValue) -> None:
        await workflow.sleep(1)


async def stuck_as(client: Client, workflow_id: str) -> StuckWorkflow:
    """Why a workflow is stuck, once its task has failed often enough."""
    found: list[StuckWorkflow] = []

    async def reported() -> bool:
        stuck = await stuck_workflows(client, grace_period=timedelta(0))
        found[:] = [one for one in stuck if one.id == workflow_id and one.cause is not StuckCause.NO_WORKER]
        return bool(found)

    await until(reported)
    return found[0]


async def test_a_saga_whose_workflow_task_keeps_failing_is_reported_and_resumes_once_fixed(
    saga_env: DemoEnv,
) -> None:
    released = DemoEnv(client=saga_env.client, task_queue=f"{saga_env.task_queue}-released", world=saga_env.world)
    fault = await saga_env.world.fault("dns.register", "http_503", times=1)
    async with build_worker(released.client, task_queue=released.task_queue):
        handle = await released.start_plan(*ORDER_PLAN)
        await until(lambda: saga_env.world.fired(fault))
    config = saga_env.client.config()
    config["plugins"] = []
    config["data_converter"] = pydantic_data_converter
    broken = Worker(
        Client(**config),
        task_queue=released.task_queue,
        workflows=[BrokenRelease],
        activities=[*activities_of(SHARED.values()).values()],
        workflow_runner=UnsandboxedWorkflowRunner(),
    )

    async with broken:
        stuck = await stuck_as(saga_env.client, handle.id)
    async with build_worker(released.client, task_queue=released.task_queue):
        report = await handle.result()

    assert (stuck.cause, stuck.tries >= STUCK_AT_ATTEMPT - 1) == (StuckCause.OTHER, True)
    assert "a bug in a new release" in stuck.line
    assert report.state is SagaState.COMMITTED
    assert handle.id not in {one.id for one in await stuck_workflows(saga_env.client, grace_period=timedelta(0))}


async def test_a_saga_whose_history_does_not_replay_is_undone_without_a_person(
    temporal_local: Client, tmp_path: Path
) -> None:
    desk = Desk()
    name = uuid.uuid4().hex
    settings = settings_for(temporal_local, tmp_path)
    graph = chain(lambda _: desk.book("flight") and None, lambda _: interrupt("Go on?"), checkpointer=InMemorySaver())
    async with Countermand(desk.book, name=name, settings=settings) as sagas:
        saga_id = (await sagas.wrap(graph, on_interrupt="hold").ainvoke(GO, THREAD)).report.id
        config = (await sagas.client()).config()
    client = Client(**{**config, "plugins": []})
    handle = client.get_workflow_handle(saga_id)
    queue = (await handle.describe()).task_queue

    async with Worker(client, task_queue=queue, workflows=[Diverging], workflow_runner=UnsandboxedWorkflowRunner()):
        await handle.signal("anything")
        assert (await stuck_as(client, saga_id)).cause is StuckCause.NONDETERMINISM
        await give_up_on_stuck_sagas(client)
        assert (await handle.describe()).status is WorkflowExecutionStatus.RUNNING
        await give_up_on_stuck_sagas(client, after=timedelta())

    async with Countermand(desk.book, name=name, settings=settings) as sagas:

        async def is_undone() -> bool:
            await sweep(await sagas.client(), SweepInput(saga_id=saga_id))
            return (await sagas.areport(saga_id)).state is SagaState.COMPENSATED

        await until(is_undone)
    assert (desk.made, desk.booked) == (["flight"], [])
