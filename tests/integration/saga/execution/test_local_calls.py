"""First attempts as local activities: the history stays short, and nothing that a lost task did is forgotten."""

import pytest
from temporalio.api.enums.v1 import EventType
from temporalio.client import Client
from temporalio.worker import Replayer

from countermand import CountermandPlugin, Plan, PlannedSaga, SagaOptions, SagaState
from countermand.saga.execution.activity_calls import STEP
from countermand.saga.history.ledgers import all_steps
from countermand.saga.model.reports import Compensation
from countermand.saga.model.serving import tools_of
from countermand.saga.model.types import Outcome
from countermand.saga.model.workflow_ids import RECOVER
from countermand.saga.recovery.sweep import SweepInput, sweep
from countermand.saga.recovery.workflows.recovery import RecoverySaga
from countermand.testing.waiting import until
from order_desk.testing import DemoEnv
from tests.support.sagas.moments import recorded_moments
from tests.support.sagas.planned_orders import CLUSTER, MAIL, ORDER_PLAN, RESERVE, ROUTE
from tests.support.sagas.runner import Call, FinishedSaga, SagaRunner, call, local_plan
from tests.support.sagas.slow_tasks import with_slow_task
from tests.support.toolset import SHARED

TOOLS = ("hold_stock", "hold_money", "make_cluster")


async def regular_activities(client: Client, saga_id: str) -> list[str]:
    """The ids of the steps' regular activities."""
    history = await client.get_workflow_handle(saga_id).fetch_history()
    scheduled = [event for event in history.events if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED]
    ids = [event.activity_task_scheduled_event_attributes.activity_id for event in scheduled]
    return [one for one in ids if one.startswith(STEP)]


async def swept(client: Client, saga_id: str) -> bool:
    """Whether a sweep finds the saga and starts its recovery."""
    return bool((await sweep(client, SweepInput(saga_id=saga_id))).recovered)


async def test_a_plan_without_trouble_runs_in_one_workflow_task(runner: SagaRunner) -> None:
    async def is_all_local() -> bool:
        finished = await runner.run_plan(call("hold_stock"), (call("look_up"), call("hold_money")), call("write_route"))
        assert finished.report.state is SagaState.COMMITTED
        steps = await all_steps(runner.client, finished.report.id)
        assert [step.tool for step in steps] == ["hold_stock", "look_up", "hold_money", "write_route"]
        assert all(step.outcome is Outcome.DONE and step.result and step.started for step in steps)
        return await regular_activities(runner.client, finished.report.id) == []

    # On a busy machine, a local call may exceed its second, and a regular one repeats it.
    await until(is_all_local)


async def test_calls_are_local_where_history_has_what_they_need(saga_env: DemoEnv) -> None:
    plan = Plan(steps=ORDER_PLAN, options=SagaOptions(fast_path=True))
    # These need the result of a local call, are slow, or can't be undone.
    regular = [f"{STEP}{no}" for no in (RESERVE, CLUSTER, ROUTE, MAIL)]

    async def are_local() -> bool:
        id_ = saga_env.new_id("order")
        report = await saga_env.client.execute_workflow(PlannedSaga.run, plan, id=id_, task_queue=saga_env.task_queue)
        assert report.state is SagaState.COMMITTED
        calls = await regular_activities(saga_env.client, id_)
        assert set(calls) >= set(regular)
        return calls == regular

    # On a busy machine, a local call may exceed its time limit, and a regular one repeats it.
    await until(are_local)


async def test_only_the_first_undo_is_a_regular_activity(runner: SagaRunner) -> None:
    async def is_only_one() -> bool:
        finished = await runner.run_plan(
            call("hold_stock"), call("hold_money"), call("make_cluster"), call("write_route", "refused")
        )
        assert finished.report.state is SagaState.COMPENSATED
        assert finished.undone == [3, 2, 1]
        steps = await all_steps(runner.client, finished.report.id)
        assert [step.compensation for step in steps] == [Compensation.DONE] * 3 + [Compensation.NONE]
        assert [step.undo_no for step in steps] == [3, 2, 1, None]
        assert steps[3].outcome is Outcome.REFUSED
        return await regular_activities(runner.client, finished.report.id) == ["step:3:undo"]

    # On a busy machine, an undo may take so long that the next one needs an activity.
    await until(is_only_one)


async def test_calls_of_a_task_that_a_cancel_discarded_are_undone(runner: SagaRunner) -> None:
    # The server rejects the workflow's completion, because the cancel came first, and forgets the markers of the task.
    finished = await runner.run_plan(call("hold_stock"), call("hold_money"), cancel_at=("2 do ends",))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.report.cancelled
    assert finished.undone == [2, 1]


async def test_a_call_in_trouble_is_repeated_by_a_regular_activity_that_probes_first(runner: SagaRunner) -> None:
    finished = await runner.run_plan(call("hold_stock", "lost_after"), call("hold_money"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.reached.count("1 do begins") == 1
    assert finished.reached.count("1 probe begins") == 1


@pytest.mark.parametrize("last", [call("look_up"), call("hold_money", "refused"), call("write_route", "lost_after")])
async def test_a_replay_makes_the_same_calls_if_the_worker_was_slow(runner: SagaRunner, last: Call) -> None:
    finished = await runner.run_plan(call("hold_stock"), (call("look_up"), call("hold_money")), last)
    history = await runner.client.get_workflow_handle(finished.report.id).fetch_history()
    tasks = sum(event.HasField("workflow_task_started_event_attributes") for event in history.events)

    for task in range(tasks):
        await Replayer(workflows=[], plugins=[CountermandPlugin(SHARED)]).replay_workflow(with_slow_task(history, task))


@pytest.mark.parametrize("step", [1, 2, 3])
async def test_calls_are_derived_from_the_plan_if_the_saga_is_terminated_before_they_are_recorded(
    runner: SagaRunner, step: int
) -> None:
    # One call arrives only after its undo: the provider must have been told to refuse it.
    calls = [call(tool, "late") if no == step else call(tool) for no, tool in enumerate(TOOLS, start=1)]
    saga_id = runner.new_id()
    handle = runner.client.get_workflow_handle(saga_id)
    with recorded_moments(saga_id, {f"{step} do begins": handle.terminate}) as moments:
        await runner.client.start_workflow(
            PlannedSaga.run, local_plan(*calls), id=saga_id, task_queue=runner.task_queue
        )
        await moments.when(f"{step} do begins")
        await until(lambda: swept(runner.client, saga_id))
        recovery = runner.client.get_workflow_handle_for(RecoverySaga.run, f"{RECOVER}{saga_id}")
        report = await recovery.result()
        await moments.end()

    assert report.state is SagaState.COMPENSATED
    finished = FinishedSaga(
        report=report, world=await runner.world.state(), tools=tools_of(runner.client), reached=moments.reached
    )
    finished.check(runner.script(*calls))
    assert f"{step} late call is refused" in moments.reached
