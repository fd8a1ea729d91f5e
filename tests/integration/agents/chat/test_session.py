import asyncio
from dataclasses import replace

import pytest
from langchain_core.messages import AIMessage
from temporalio.client import Client, WorkflowHandle

from countermand import SagaState
from countermand.agents.chat.client import ChatClient, SessionClosed
from countermand.agents.chat.session_state import SendMessageRequest, TurnState
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.messages import open_calls
from countermand.saga.model.errors import CountermandError
from countermand.testing.servers import until
from tests.support.sagas.env import DemoEnv, SagaEnv, Talk
from tests.support.sagas.planned_orders import EFFECTS, active_kinds

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"


def saga_of(env: DemoEnv, result_id: str) -> WorkflowHandle[GraphTurn, TurnResult]:
    return env.client.get_workflow_handle_for(GraphTurn.run, result_id)


def session_of(env: DemoEnv, talk: Talk) -> WorkflowHandle[ChatSession, object]:
    return env.client.get_workflow_handle_for(ChatSession.run, talk.chat.session)


@pytest.mark.smoke
async def test_an_order_is_quoted_first_and_placed_when_it_is_confirmed(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()

    quoted = await talk.say(ORDER)
    before = await saga_env.world.active_effects()
    placed = await talk.say("yes")

    assert "185.00 USD" in quoted.text
    assert before == []
    assert placed.saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == sorted(EFFECTS)


async def test_the_same_key_sent_twice_is_one_order(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")

    first, second = await asyncio.gather(*(talk.say(ORDER, confirmed=True, idempotency_key="once") for _ in range(2)))
    third = await talk.say(ORDER, confirmed=True, idempotency_key="once")

    assert first == second == third
    assert await active_kinds(saga_env) == ["payment"]


async def test_two_identical_orders_are_two_orders(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")

    await talk.say(ORDER, confirmed=True)
    await talk.say(ORDER, confirmed=True)

    kinds = await active_kinds(saga_env)
    assert kinds == ["payment", "payment"]


async def test_a_failed_order_that_is_repeated_is_placed_once(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")
    await saga_env.world.fault("payments.capture", "http_503", retry_after_s=3600)

    failed = await talk.say(ORDER, confirmed=True)
    await saga_env.world.clear_faults()
    placed = await talk.say("yes please, try again: " + ORDER, confirmed=True)

    assert (failed.saga.state, placed.saga.state) == (SagaState.COMPENSATED, SagaState.COMMITTED)
    assert await active_kinds(saga_env) == ["payment"]


async def test_a_message_during_a_running_turn_is_queued(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")
    fault = await saga_env.world.fault("payments.capture", "slow", delay_s=3)
    first = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))

    second = await talk.begin("hello")

    assert (first.state, second.state) == (TurnState.RUNNING, TurnState.QUEUED)
    assert (await talk.chat.result(second)).turn == 2
    assert (await talk.chat.result(first)).saga.state is SagaState.COMMITTED


async def test_a_placed_order_can_be_revoked_except_for_its_mail(saga_env: DemoEnv) -> None:
    talk = saga_env.chat()
    await talk.say(ORDER, confirmed=True)

    result = await talk.say("cancel the order I just placed")
    again = await talk.say("cancel the order I just placed")

    assert result.saga.state is SagaState.COMMITTED
    assert "confirmation e-mail" in result.text
    assert "no transaction" in again.text
    assert await active_kinds(saga_env) == ["message"]


@pytest.mark.sampled(every=6)
@pytest.mark.parametrize(
    "operation",
    [
        "inventory.reserve",
        "payments.authorize",
        "cloud.create_cluster",
        "cloud.create_load_balancer",
        "dns.register",
        "payments.capture",
        "mail.send",
    ],
)
@pytest.mark.parametrize("effect", ["before", "after"])
async def test_a_cancelled_turn_is_undone_or_left_to_an_operator_with_the_reason(
    saga_env: DemoEnv, operation: str, effect: str
) -> None:
    talk = saga_env.chat()
    fault = await saga_env.world.fault(operation, "slow", effect=effect, delay_s=1)
    turn = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))

    await talk.chat.cancel(turn, "the customer left")
    result = await talk.chat.result(turn)

    assert result.saga.cancelled
    assert result.saga.cause is not None
    assert result.saga.cause.message == "the customer left"
    if result.saga.state is SagaState.NEEDS_ATTENTION:
        # The mail has left, so nothing is undone; but nothing shows that the run was complete.
        assert operation == "mail.send"
        assert await active_kinds(saga_env) == sorted(EFFECTS)
    else:
        assert result.saga.state is SagaState.COMPENSATED
        assert await saga_env.world.active_effects() == []


async def test_a_turn_that_is_cancelled_while_its_graph_has_no_worker_reports_the_reason(saga_env: DemoEnv) -> None:
    chat = saga_env.chat().chat
    chat = replace(chat, graph=chat.graph.model_copy(update={"run_queue": saga_env.new_id()}))
    turn = await chat.say(SendMessageRequest(turn_id="one", text=ORDER))

    await chat.cancel(turn, "the customer left")
    result = await chat.result(turn)

    assert result.saga.cancelled
    assert result.saga.cause is not None
    assert result.saga.cause.message == "the customer left"


async def test_a_conversation_continues_after_a_cancelled_turn(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")
    fault = await saga_env.world.fault("payments.capture", "slow", delay_s=3)
    turn = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))
    await talk.chat.cancel(turn, "a mistake")
    cancelled = await talk.chat.result(turn)
    await saga_env.world.clear_faults()

    placed = await talk.say(ORDER, confirmed=True)

    assert open_calls(cancelled.messages) == []
    assert isinstance(cancelled.messages[-1], AIMessage)
    assert placed.saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == ["payment"]


async def test_a_cancelled_session_waits_for_its_saga_and_then_closes(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")
    fault = await saga_env.world.fault("payments.capture", "slow", delay_s=3)
    turn = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))

    await session_of(saga_env, talk).cancel(reason="maintenance")
    result = await saga_of(saga_env, turn.saga_id).result()
    await session_of(saga_env, talk).result()

    assert result.saga.cancelled
    assert result.saga.cause is not None
    assert result.saga.cause.message == "maintenance"
    assert await saga_env.world.active_effects() == []
    with pytest.raises(SessionClosed):
        await talk.say("hello")


async def test_the_saga_of_a_terminated_session_completes(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier")
    fault = await saga_env.world.fault("payments.capture", "slow", delay_s=3)
    turn = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))

    await session_of(saga_env, talk).terminate("gone")

    assert (await talk.chat.result(turn)).saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == ["payment"]


async def test_queued_turns_do_not_start_after_their_session_was_cancelled(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("payments.capture", "hang")
    talk = saga_env.chat(model="stub:cashier")
    first = await talk.begin(ORDER, confirmed=True)
    await until(lambda: saga_env.world.fired(fault))
    await talk.begin(ORDER.replace("ada.example.dev", "eve.example.dev"), confirmed=True)

    await session_of(saga_env, talk).cancel(reason="maintenance")
    await session_of(saga_env, talk).result()

    assert (await talk.chat.result(first)).saga.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []
    assert (await saga_env.world.operations()).count("payments.authorize") == 1


def test_a_session_can_not_have_a_reserved_name(temporal_local: Client) -> None:
    with pytest.raises(CountermandError, match="'recover' is reserved"):
        ChatClient(
            client=temporal_local,
            task_queue="chats",
            session="recover",
            model="stub",
            graph=SagaEnv(temporal_local, "chats").serve(),
        )
