"""A served graph's saga over several messages."""

from datetime import timedelta

import pytest

from countermand.agents.chat.client import TurnTerminated
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.chat.workflows.chat_session import ChatSession
from tests.support.contexts import settled_context
from tests.support.models.travel import GRAPH, travel_desk
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, Books
from tests.support.sagas.env import SagaEnv

SERVED = SLOW_BANK


async def test_no_car_undoes_the_flight_and_the_hotel(saga_env: SagaEnv) -> None:
    talk = saga_env.chat(graph=GRAPH)
    flight, hotel = [await talk.say(f"mail_later:hi book_item:{what}") for what in ("flight", "hotel")]
    assert (hotel.ending, BOOKS[flight.saga.id].booked) == (TurnOutcome.OPEN, ["flight", "hotel"])
    assert "Without your reply by" in hotel.text

    assert (await talk.say("book_item:car")).ending is TurnOutcome.COMPENSATED
    assert BOOKS[flight.saga.id] == Books()


async def test_a_saga_of_several_messages_commits_and_can_be_revoked(saga_env: SagaEnv) -> None:
    talk = saga_env.chat(graph=GRAPH)
    tickets = [await talk.begin(text) for text in ("book_item:flight", "book_item:hotel commit_transaction")]
    turns = [await talk.chat.result(ticket) for ticket in tickets]
    assert [turn.ending for turn in turns] == [TurnOutcome.OPEN, TurnOutcome.COMMITTED]
    assert BOOKS[turns[0].saga.id].booked == ["flight", "hotel"]

    await talk.say("revoke_transaction commit_transaction")
    assert BOOKS[turns[0].saga.id] == Books()


async def test_silence_rolls_back_and_the_conversation_says_so(saga_env: SagaEnv) -> None:
    talk = saga_env.chat(graph=travel_desk(keep_open=timedelta(seconds=0.2)))
    saga_id = (await talk.say("book_item:flight")).saga.id
    await saga_env.client.get_workflow_handle(saga_id).result()

    assert BOOKS[saga_id] == Books()
    assert (await talk.say("commit_transaction")).ending is TurnOutcome.NO_EFFECT
    context = await settled_context(saga_env.client, talk.chat.session)
    texts = [str(message["content"]) for message in context.messages]
    assert "was not completed: no reply came by" in texts[texts.index("commit_transaction") - 1]


async def test_stopping_a_later_turn_or_closing_the_session_undoes_all(saga_env: SagaEnv) -> None:
    talk = saga_env.chat(graph=GRAPH)
    saga_id = (await talk.say("book_item:flight")).saga.id
    ticket = await talk.begin("slow_transfer")
    async for update in talk.chat.watch(ticket):
        if not isinstance(update, str) and update.pending:
            await talk.chat.cancel(ticket, "enough")
    assert BOOKS[saga_id] == Books(transfer="stopped")

    saga_id = (await talk.say("book_item:hotel")).saga.id
    await saga_env.client.get_workflow_handle(talk.chat.session).signal(ChatSession.close)
    await saga_env.client.get_workflow_handle(saga_id).result()
    assert BOOKS[saga_id] == Books()


async def test_a_message_for_a_terminated_saga_is_not_acted_on(saga_env: SagaEnv) -> None:
    talk = saga_env.chat(graph=GRAPH)
    await saga_env.client.get_workflow_handle((await talk.say("book_item:flight")).saga.id).terminate()

    with pytest.raises(TurnTerminated):
        await talk.say("commit_transaction")
    assert (await talk.say("book_item:hotel commit_transaction")).ending is TurnOutcome.COMMITTED
