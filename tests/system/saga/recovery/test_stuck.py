from datetime import timedelta

from temporalio import workflow
from temporalio.client import Client
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand import SagaReport, SagaState
from countermand.runtime.worker import build_worker
from countermand.saga.execution.activities import activities_of
from countermand.saga.recovery.stuck import STUCK_AT_ATTEMPT, StuckCause, StuckWorkflow, stuck_workflows
from countermand.testing.servers import until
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


async def stuck_as(env: DemoEnv, workflow_id: str) -> StuckWorkflow:
    """Why a workflow is stuck, once its task has failed often enough."""
    found: list[StuckWorkflow] = []

    async def reported() -> bool:
        stuck = await stuck_workflows(env.client, grace_period=timedelta(0))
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
        stuck = await stuck_as(saga_env, handle.id)
    async with build_worker(released.client, task_queue=released.task_queue):
        report = await handle.result()

    assert (stuck.cause, stuck.tries >= STUCK_AT_ATTEMPT - 1) == (StuckCause.OTHER, True)
    assert "a bug in a new release" in stuck.line
    assert report.state is SagaState.COMMITTED
    assert handle.id not in {one.id for one in await stuck_workflows(saga_env.client, grace_period=timedelta(0))}
