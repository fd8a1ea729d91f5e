"""Turns and sessions that an operator resets."""

from collections.abc import Callable

import pytest

from countermand import SagaState
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.messages import as_json
from countermand.saga import CauseKind
from countermand.saga.model.reports import SagaReport
from countermand.testing.servers import until
from tests.support.contexts import settled_context
from tests.support.models.chat_orders import BYE, CHARGE, MAIL, QUOTE, RESERVE, TEXT
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import EFFECTS, active_kinds
from tests.support.sagas.resetting import reset, reset_points

Script = Callable[..., str]


async def after_reset(env: DemoEnv, model: str, point: int) -> SagaReport:
    """Run a turn to its commit, and reset it to one of its workflow tasks."""
    turn = await env.start_turn("An order", model=model, graph=PARTIAL_ORDERS)
    assert (await turn.result()).saga.state is SagaState.COMMITTED
    points, run_id = await reset_points(env.client, turn.id)
    new = await reset(env.client, turn.id, run_id, points[point])
    return (await env.client.get_workflow_handle_for(GraphTurn.run, turn.id, run_id=new).result()).saga


@pytest.mark.parametrize("point", [0, 2, 4, 7])
async def test_a_committed_turn_that_is_reset_to_before_its_commit_is_left_to_a_person(
    saga_env: DemoEnv, script: Script, point: int
) -> None:
    saga = await after_reset(saga_env, script(QUOTE, RESERVE, CHARGE, BYE), point)

    assert saga.state is SagaState.NEEDS_ATTENTION
    assert saga.cause is not None
    assert saga.cause.kind is CauseKind.TERMINATED
    assert await saga_env.world.operations() == ["inventory.reserve", "payments.authorize"]


async def test_a_turn_that_is_reset_to_after_its_commit_stands(saga_env: DemoEnv, script: Script) -> None:
    saga = await after_reset(saga_env, script(QUOTE, RESERVE, CHARGE, BYE), -1)

    assert saga.state is SagaState.COMMITTED
    assert await saga_env.world.operations() == ["inventory.reserve", "payments.authorize"]


async def test_a_mail_that_was_sent_before_a_reset_needs_attention(saga_env: DemoEnv, script: Script) -> None:
    saga = await after_reset(saga_env, script(QUOTE, RESERVE, MAIL, BYE), 4)

    assert saga.state is SagaState.NEEDS_ATTENTION
    assert [residual.tool for residual in saga.residuals] == ["reserve_stock", "send_confirmation"]
    assert await active_kinds(saga_env) == ["message", "reservation"]


async def test_a_session_that_is_reset_reads_the_results_of_its_turns(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()
    placed = await talk.say(TEXT, confirmed=True)
    session = saga_env.client.get_workflow_handle_for(ChatSession.run, talk.chat.session)
    points, run_id = await reset_points(saga_env.client, session.id)
    await reset(saga_env.client, session.id, run_id, points[0])

    async def knows() -> bool:
        status = await session.query(ChatSession.status)
        return status.context is not None

    await until(knows)
    context = await settled_context(saga_env.client, session.id)
    assert context.messages[-len(placed.messages) :] == as_json(placed.messages)
    repeated = await talk.say("yes", confirmed=True)
    assert repeated.turn == placed.turn + 1
    assert await active_kinds(saga_env) == sorted(EFFECTS)
