"""Resets at the worst moment. The model of the protocol (``tests/protocol/``) found these cases."""

import asyncio
from dataclasses import replace
from typing import Any, override

import pytest
from temporalio.client import (
    Client,
    Interceptor,
    ListWorkflowsInput,
    OutboundInterceptor,
    StartWorkflowInput,
    WorkflowExecutionAsyncIterator,
    WorkflowFailureError,
    WorkflowHandle,
)

from countermand import SagaReport, SagaState, ToolRefused
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.runtime.worker import build_worker
from countermand.saga.history.load import all_steps
from countermand.saga.history.segments import locate, locate_by_run
from countermand.saga.model.toolset import tools_of
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.plans import PlannedSaga
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.hand_written import ChangesItsMind
from tests.support.sagas.moments import Act, recorded_moments
from tests.support.sagas.planned_orders import ORDER_PLAN, ROUTE, active_kinds
from tests.support.sagas.resetting import reset, reset_points
from tests.support.sagas.runner import FinishedSaga, SagaRunner, call
from tests.support.sagas.scripted_saga import ScriptedSaga


class SlowJanitor(Interceptor):
    """Resets a lost saga and lets it end after its history was read and before its recovery is started."""

    def __init__(self, env: DemoEnv, saga_id: str) -> None:
        self._env = env
        self._saga_id = saga_id

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        janitor = self

        class Outbound(OutboundInterceptor):
            @override
            async def start_workflow(self, input: StartWorkflowInput) -> WorkflowHandle[Any, Any]:
                await janitor.reset()
                return await super().start_workflow(input)

        return Outbound(next)

    async def reset(self) -> None:
        points, run_id = await reset_points(self._env.client, self._saga_id)
        new = await reset(self._env.client, self._saga_id, run_id, points[-1])
        handle = self._env.client.get_workflow_handle_for(PlannedSaga.run, self._saga_id, run_id=new)
        assert (await handle.result()).state is SagaState.COMPENSATED


async def test_a_recovery_leaves_a_saga_alone_that_was_reset_since_its_history_was_read(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("dns.register", "hang")
    saga = await saga_env.start_plan(*ORDER_PLAN)
    await until(lambda: saga_env.world.fired(fault))
    await saga.terminate("the machine died")
    await saga_env.world.clear_faults()

    config = saga_env.client.config()
    config["interceptors"] = [SlowJanitor(saga_env, saga.id)]
    segments = await locate(saga_env.client, saga.id)
    assert segments is not None
    await recover(Client(**config), saga.id)
    with pytest.raises(WorkflowFailureError) as failed:
        await saga_env.client.get_workflow_handle(str(segments.next_id)).result()
    assert "was reset: nothing was undone" in str(failed.value.cause)

    assert await saga_env.world.active_effects() == []
    assert (await read_saga(saga_env.client, saga.id)).state is SagaState.COMPENSATED


async def finished_after_reset(
    runner: SagaRunner, workflow: type, *args: object, moment: str, to: int = -1, then: Act | None = None
) -> FinishedSaga:
    """Run a workflow that is reset at a moment, by default to its latest task.

    ``then`` runs when the new run reaches that moment.
    """
    saga_id = runner.new_id()
    new_run: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def reset_it() -> None:
        if then is not None:
            moments.acts[moment] = then
        points, run_id = await reset_points(runner.client, saga_id)
        new_run.set_result(await reset(runner.client, saga_id, run_id, points[to]))

    with recorded_moments(saga_id, {moment: reset_it}) as moments:
        await runner.client.start_workflow(workflow.__name__, args=args, id=saga_id, task_queue=runner.task_queue)
        handle = runner.client.get_workflow_handle(saga_id, run_id=await new_run, result_type=SagaReport)
        report = await handle.result()
        await moments.end()
    return FinishedSaga(
        report=report, world=await runner.world.state(), tools=tools_of(runner.client), reached=moments.reached
    )


async def test_a_refusal_after_a_reset_is_not_final_while_the_earlier_call_may_land(runner: SagaRunner) -> None:
    async def refuse() -> None:
        raise ToolRefused("out of stock, for now")

    script = runner.script(call("hold_money", "late"), careless=True)
    finished = await finished_after_reset(runner, ScriptedSaga, script, moment="1 do begins", then=refuse)

    finished.check(script)


async def test_a_reset_saga_undoes_nothing_after_an_email_of_its_earlier_run(runner: SagaRunner) -> None:
    finished = await finished_after_reset(runner, ChangesItsMind, moment="2 do ends")

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert finished.active_steps == {1, 2}
    assert finished.undone == []


async def test_a_step_whose_undo_was_cut_off_by_a_reset_is_undone_and_not_called_again(runner: SagaRunner) -> None:
    script = runner.script(call("hold_money", undo=("hangs_before",)), call("hold_stock", "refused"))
    finished = await finished_after_reset(runner, ScriptedSaga, script, moment="1 undo begins", to=0)

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [1]
    assert finished.active_steps == set()
    assert finished.reached.count("1 do begins") == 1


class NothingListed(Interceptor):
    """Stands for a visibility store that is far behind."""

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        class Outbound(OutboundInterceptor):
            @override
            def list_workflows(self, input: ListWorkflowsInput) -> WorkflowExecutionAsyncIterator:
                return super().list_workflows(replace(input, query="WorkflowId = 'none'"))

        return Outbound(next)


async def test_the_steps_before_a_reset_are_found_although_their_run_is_not_listed(saga_env: DemoEnv) -> None:
    env = replace(saga_env, task_queue=f"{saga_env.task_queue}-stopped")
    async with build_worker(env.client, task_queue=env.task_queue):
        saga = await env.run_plan(*ORDER_PLAN[:2])
    points, run_id = await reset_points(env.client, saga.id)
    await reset(env.client, saga.id, run_id, points[0])

    config = env.client.config()
    config["interceptors"] = [NothingListed()]

    assert [step.no for step in await all_steps(Client(**config), saga.id)] == [1, 2]


async def test_the_run_that_follows_a_reset_counts_although_its_id_is_reused_and_it_is_not_listed(
    runner: SagaRunner,
) -> None:
    client = runner.client
    saga_id = runner.new_id()
    script = runner.script(call("hold_stock_slowly"), call("hold_money_slowly", "hangs_before"))
    first = await client.start_workflow(ScriptedSaga.run, script, id=saga_id, task_queue=runner.task_queue)
    await until(runner.world.active_effects)
    points, run_id = await reset_points(client, saga_id)
    successor = await reset(client, saga_id, run_id, points[-1])
    await client.get_workflow_handle(saga_id).terminate()
    await client.execute_workflow(
        ScriptedSaga.run, runner.script(call("hold_stock_slowly")), id=saga_id, task_queue=runner.task_queue
    )
    was_reset = await client.get_workflow_handle(saga_id, run_id=first.result_run_id).describe()

    config = client.config()
    config["interceptors"] = [NothingListed()]

    segments = await locate_by_run(Client(**config), was_reset)
    assert segments is not None
    assert [run.run_id for run in segments.runs] == [successor]


@pytest.mark.parametrize("back", [3, 6])
async def test_a_reset_does_not_undo_a_step_that_an_operator_has_given_up(saga_env: DemoEnv, back: int) -> None:
    client = saga_env.client
    await saga_env.world.fault("payments.capture", "decline")
    await saga_env.world.fault("dns.unregister", "decline")
    report = await saga_env.run_plan(*ORDER_PLAN)
    give_up = ResidualDecision(step_no=ROUTE, choice=ResidualAction.GIVE_UP, by="grace", reason="the zone was sold")
    await decide(client, report.id, give_up)
    await saga_env.world.clear_faults()

    points, run_id = await reset_points(client, report.id)
    new_run = await reset(client, report.id, run_id, points[-1 - back])
    await client.get_workflow_handle(report.id, run_id=new_run).result()

    assert "route" in await active_kinds(saga_env)
    assert ROUTE in [residual.step_no for residual in (await read_saga(client, report.id)).residuals]
