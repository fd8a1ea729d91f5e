"""On the fast path, a model without a provider is called within workflow tasks; effects are not."""

import dataclasses
from collections.abc import Callable

import pytest
from temporalio.client import WorkflowHandle

from countermand.agents.models.scripted import ScriptStep
from countermand.agents.turn.saga_usage import usage_in
from countermand.agents.turn.workflow import AgentSaga, TurnResult
from countermand.saga import SagaState
from countermand.saga.history.local_markers import local_marker
from countermand.testing.env import SagaEnv
from countermand.testing.replay.bundle import record
from countermand.testing.replay.run import run
from tests.support.chat_orders import BYE, CHARGE, CLUSTER, KINDS, QUOTE, RESERVE, TEXT

Script = Callable[..., str]


@pytest.fixture
def env(saga_env: SagaEnv) -> SagaEnv:
    return dataclasses.replace(saga_env, fast_path=True)


async def activities(turn: WorkflowHandle[AgentSaga, TurnResult]) -> tuple[list[str], list[str]]:
    """The types of a turn's regular activities and of its successful local ones, in order."""
    events = (await turn.fetch_history()).events
    scheduled = [event.activity_task_scheduled_event_attributes.activity_type.name for event in events]
    markers = [marker for event in events if (marker := local_marker(event)) is not None]
    return [name for name in scheduled if name], [marker.type for marker in markers if marker.result]


async def test_only_the_first_model_call_and_the_effects_are_regular_activities(env: SagaEnv) -> None:
    turn = await env.start_turn(TEXT)
    result = await turn.result()
    regular, local = await activities(turn)

    assert result.saga.state is SagaState.COMMITTED
    assert sorted(one.kind for one in await env.world.active_effects()) == KINDS
    assert regular[0] == "think"
    assert local.count("think") + 1 == result.usage["stub"].requests
    assert "quote_order" in local
    assert not {"quote_order", "think"} & {*regular[1:]}
    assert await usage_in(env.client, turn.id) == result.usage
    await env.replay()


async def test_an_order_with_local_model_calls_is_undone(env: SagaEnv, script: Script) -> None:
    turn = await env.start_turn(TEXT, model=script(QUOTE, RESERVE, CHARGE, CLUSTER, BYE, BYE))
    result = await turn.result()

    assert result.saga.state is SagaState.COMPENSATED
    assert await env.world.active_effects() == []
    await env.replay()


async def test_a_local_model_call_that_fails_is_repeated_by_a_regular_activity(env: SagaEnv, script: Script) -> None:
    broken_off = ScriptStep(finish="malformed_function_call")
    turn = await env.start_turn(TEXT, model=script(QUOTE, RESERVE, broken_off))
    result = await turn.result()
    regular, _ = await activities(turn)

    assert regular[:3] == ["think", "reserve_stock", "think"]
    assert result.saga.state is SagaState.COMPENSATED
    assert await env.world.active_effects() == []
    await env.replay()


async def test_a_turn_with_local_model_calls_runs_again_from_its_recording(env: SagaEnv) -> None:
    turn = await env.start_turn(TEXT)
    await turn.result()

    result = await run(await record(env.client, turn.id))

    assert result.saga.state is SagaState.COMMITTED
    assert not result.differences
