"""An application's own workflow may reuse its id: each execution has its own keys, and is recovered by itself."""

from temporalio.client import WorkflowHandle

from countermand import SagaReport, SagaState
from countermand.operations import revoke
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.servers import until
from tests.support.sagas.runner import Call, SagaRunner, call
from tests.support.sagas.scripted_saga import ScriptedSaga

HOLD = call("hold_stock_slowly")


async def start(runner: SagaRunner, saga_id: str, *calls: Call) -> WorkflowHandle[ScriptedSaga, SagaReport]:
    return await runner.client.start_workflow(
        ScriptedSaga.run, runner.script(*calls), id=saga_id, task_queue=runner.task_queue
    )


async def active_keys(runner: SagaRunner) -> list[str]:
    return [effect.key for effect in await runner.world.active_effects()]


async def test_a_second_execution_that_fails_leaves_the_first_alone(runner: SagaRunner) -> None:
    saga_id = runner.new_id()
    first = await (await start(runner, saga_id, HOLD)).result()
    second = await (await start(runner, saga_id, HOLD, call("hold_money", "refused"))).result()

    assert second.state is SagaState.COMPENSATED
    assert await active_keys(runner) == [first.steps[0].key]


async def test_each_execution_can_be_revoked(runner: SagaRunner) -> None:
    saga_id = runner.new_id()
    for _ in range(2):
        await (await start(runner, saga_id, HOLD)).result()
        assert (await read_saga(runner.client, saga_id)).state is SagaState.COMMITTED
        await revoke(runner.client, saga_id, by="test", actor="user", reason="not needed")
        assert await active_keys(runner) == []


async def test_a_terminated_execution_is_recovered_although_its_id_was_used_again(runner: SagaRunner) -> None:
    saga_id = runner.new_id()
    first = await start(runner, saga_id, HOLD, call("hold_money_slowly", "hangs_before"))
    await until(lambda: active_keys(runner))
    await first.terminate()
    second = await (await start(runner, saga_id, HOLD)).result()

    async def only_the_second_remains() -> bool:
        await sweep(runner.client, SweepInput(saga_id=saga_id))
        return await active_keys(runner) == [second.steps[0].key]

    await until(only_the_second_remains)
    assert (await read_saga(runner.client, saga_id)).state is SagaState.COMMITTED
