"""A turn starts its saga only when it needs one, and an idle conversation has no running workflow."""

import asyncio
import threading
import uuid
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest

from countermand import Countermand
from countermand.agents.chat.client import ChatClient, SessionClosed, TurnTerminated
from countermand.agents.chat.session_state import IDLE_AFTER, SendMessageRequest, SessionInput
from countermand.agents.chat.store import conversations_of
from countermand.agents.chat.workflows.chat_session import ANSWER_MESSAGE, ChatSession, start_session
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.errors import AccessDenied
from countermand.testing import until
from tests.support.contexts import settled_context
from tests.support.own_graphs import Desk, Obedient, chain
from tests.support.sagas.env import Talk
from tests.support.sagas.resetting import reset, reset_points

pytestmark = pytest.mark.real_temporal

SOON = timedelta(milliseconds=100)


@pytest.fixture
async def shop(sagas: Countermand, desk: Desk) -> AsyncGenerator[Countermand]:
    async with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        yield own


async def talk_to(sagas: Countermand, graph: Any, idle_after: timedelta = IDLE_AFTER) -> Talk:
    name = uuid.uuid4().hex
    chat = ChatClient(
        client=await sagas.client(), task_queue=sagas.task_queue, session=name, graph=sagas.serve(graph, name=name)
    )
    await start_session(
        chat.client, name, SessionInput(task_queue=chat.task_queue, graph=chat.graph, idle_after=idle_after)
    )
    return Talk(chat)


def clerk(desk: Desk) -> Any:
    return create_agent(Obedient(script=[]), [desk.book])


async def until_idle(talk: Talk) -> None:
    await talk.chat.client.get_workflow_handle(talk.chat.session).result()


class SlowNode:
    """A node whose first execution waits to be released, and then books something or only answers."""

    def __init__(self, desk: Desk, *, books: bool) -> None:
        self.started = threading.Event()
        self.released = threading.Event()
        self.ended = threading.Event()
        self._desk = desk
        self._books = books

    def run(self, _state: MessagesState) -> dict[str, object]:
        if self.started.is_set():
            return {"messages": [AIMessage("second")]}
        self.started.set()
        self.released.wait()
        try:
            if self._books:
                self._desk.book("yacht")
        finally:
            self.ended.set()
        return {"messages": [AIMessage("first")]}


async def test_a_turn_without_a_write_is_one_activity_and_leaves_no_text_in_temporal(
    sagas: Countermand, desk: Desk
) -> None:
    talk = await talk_to(sagas, desk.agent())
    client = talk.chat.client

    result = await talk.say("Good morning")

    assert (result.ending, result.text) == ("no_effect", "Done.")
    assert await describe_workflow(client, result.saga.id) is None
    activities: list[str] = []
    values: list[object] = []
    async for event in client.get_workflow_handle(talk.chat.session).fetch_history_events():
        scheduled = event.activity_task_scheduled_event_attributes
        activities += filter(None, [scheduled.activity_type.name])
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input.args
        returned = event.activity_task_completed_event_attributes.result
        values += await client.data_converter.decode([*update.payloads, *scheduled.input.payloads, *returned.payloads])
    assert activities == [ANSWER_MESSAGE]
    assert [text in str(values) for text in ("no_effect", "morning", "Done.")] == [True, False, False]


@pytest.mark.parametrize("books", [True, False])
async def test_a_run_that_is_lost_before_its_saga_neither_writes_nor_answers(
    sagas: Countermand, desk: Desk, books: bool
) -> None:
    node = SlowNode(desk, books=books)
    talk = await talk_to(sagas, chain(node.run))
    client, session = talk.chat.client, talk.chat.session
    ticket = await talk.begin("Go")
    await asyncio.to_thread(node.started.wait)

    (run,) = (await client.get_workflow_handle(session).describe()).raw_description.pending_activities
    await client.get_async_activity_handle(workflow_id=session, run_id=None, activity_id=run.activity_id).fail(
        TimeoutError()
    )
    answer = await talk.chat.result(ticket)
    node.released.set()
    await asyncio.to_thread(node.ended.wait)
    await talk.say("Thanks")

    assert (answer.text, desk.made) == ("second", [])
    assert await talk.chat.result(ticket) == answer


@pytest.mark.parametrize("books", [True, False])
async def test_a_turn_that_is_stopped_before_its_saga_makes_no_call(
    sagas: Countermand, desk: Desk, books: bool
) -> None:
    node = SlowNode(desk, books=books)
    talk = await talk_to(sagas, chain(node.run))
    ticket = await talk.begin("Go")
    await asyncio.to_thread(node.started.wait)

    await talk.chat.cancel(ticket, "a mistake")
    node.released.set()
    result = await talk.chat.result(ticket)

    assert desk.made == []
    assert result.saga.cancelled or (result.ending, books) == ("no_effect", False)


async def test_a_run_whose_session_was_terminated_begins_no_effect(sagas: Countermand, desk: Desk) -> None:
    node = SlowNode(desk, books=True)
    talk = await talk_to(sagas, chain(node.run))
    await talk.begin("Go")
    await asyncio.to_thread(node.started.wait)

    await talk.chat.client.get_workflow_handle(talk.chat.session).terminate()
    node.released.set()
    await asyncio.to_thread(node.ended.wait)

    assert desk.made == []


async def test_a_session_that_is_reset_during_a_turn_does_not_start_that_turn_over(
    sagas: Countermand, desk: Desk
) -> None:
    hotels = ["ritz", "plaza"]
    node = SlowNode(desk, books=False)

    def book(_state: MessagesState) -> None:
        desk.book(hotels.pop(0))

    def fly(_state: MessagesState) -> None:
        desk.book("flight")

    talk = await talk_to(sagas, chain(book, fly, node.run))
    ticket = await talk.begin("Go")
    await asyncio.to_thread(node.started.wait)

    points, run_id = await reset_points(talk.chat.client, talk.chat.session)
    waiting = asyncio.create_task(talk.chat.result(ticket))

    async def has_later_task() -> bool:
        return (await reset_points(talk.chat.client, talk.chat.session))[0] != points

    await until(has_later_task)
    later, _ = await reset_points(talk.chat.client, talk.chat.session)
    await reset(talk.chat.client, talk.chat.session, run_id, later[-1])
    result = await waiting
    node.released.set()

    assert (result.ending, desk.made, desk.cancelled) == ("committed", ["ritz", "flight"], [])


async def test_a_message_never_gets_the_answer_to_another(sagas: Countermand, desk: Desk) -> None:
    talk = await talk_to(sagas, clerk(desk), SOON)
    store = conversations_of(talk.chat.client)
    await until_idle(talk)
    backup = await store.read_idle_session(talk.chat.session)
    await talk.say("book:hotel")
    await until_idle(talk)
    await store.write_idle_session(talk.chat.session, backup)

    with pytest.raises(TurnTerminated, match="only the first was run"):
        await talk.say("book:boat")
    await talk.say("book:boat")

    assert desk.made == ["hotel", "boat"]


async def test_nor_does_it_get_the_result_of_anothers_saga(sagas: Countermand, desk: Desk) -> None:
    talk = await talk_to(sagas, clerk(desk))
    ticket = await talk.begin("book:hotel")
    booked = await talk.chat.result(ticket)
    conversations_of(talk.chat.client).checkpointer.delete_thread(talk.chat.session)
    from_before_a_restore = ticket.model_copy(update={"turn_id": "another"})

    assert (await talk.chat.result(ticket)).saga == booked.saga
    with pytest.raises(TurnTerminated, match="only the first was run"):
        await talk.chat.result(from_before_a_restore)


@pytest.mark.parametrize("number", [1, 2, 3], ids=["left its saga open", "running", "queued"])
async def test_a_ticket_from_before_a_restore_cancels_no_other_message(
    sagas: Countermand, desk: Desk, number: int
) -> None:
    node = SlowNode(desk, books=False)

    def book(state: MessagesState) -> None:
        desk.book(state["messages"][-1].text)
        if state["messages"][-1].text == "hotel":
            node.run(state)

    talk = await talk_to(sagas, sagas.wrap(chain(book), keep_open=timedelta(hours=1)))
    tickets = [await talk.begin(text) for text in ("flight", "hotel", "boat")]
    await asyncio.to_thread(node.started.wait)

    await talk.chat.cancel(tickets[number - 1].model_copy(update={"turn_id": "another"}), "a mistake")
    node.released.set()
    await talk.chat.result(tickets[-1])

    assert desk.booked == ["boat", "flight", "hotel"]


async def test_a_later_turn_stops_its_open_saga_without_its_session(sagas: Countermand, desk: Desk) -> None:
    node = SlowNode(desk, books=True)

    def answer(state: MessagesState) -> None:
        if len(state["messages"]) == 1:
            desk.book("flight")
        else:
            node.run(state)

    talk = await talk_to(sagas, sagas.wrap(chain(answer), keep_open=timedelta(hours=1)))
    opened = await talk.say("A flight")
    ticket = await talk.begin("And a yacht")
    await asyncio.to_thread(node.started.wait)
    await talk.chat.client.get_workflow_handle(talk.chat.session).terminate()

    await talk.chat.cancel(ticket, "a mistake")
    node.released.set()
    await talk.chat.client.get_workflow_handle(opened.saga.id).result()

    assert desk.booked == []


async def test_a_queued_turn_that_is_stopped_never_runs(sagas: Countermand, desk: Desk) -> None:
    node = SlowNode(desk, books=False)
    talk = await talk_to(sagas, chain(node.run, clerk(desk)))
    await talk.begin("book:flight")
    queued = await talk.begin("book:hotel book:yacht")

    await talk.chat.cancel(queued, "a mistake")
    node.released.set()

    assert (await talk.chat.result(queued)).saga.cancelled
    assert "yacht" not in desk.made


async def test_an_idle_conversation_continues_after_temporal_has_deleted_it(sagas: Countermand, desk: Desk) -> None:
    talk = await talk_to(sagas, clerk(desk), SOON)
    client, session = talk.chat.client, talk.chat.session
    first = await talk.say("book:flight", idempotency_key="one")
    await until_idle(talk)
    execution = WorkflowExecution(workflow_id=session)
    await client.workflow_service.delete_workflow_execution(
        DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=execution)
    )

    async def is_deleted() -> bool:
        return await describe_workflow(client, session) is None

    await until(is_deleted)
    with pytest.raises(AccessDenied):
        await talk.chat.say(SendMessageRequest(text="book:yacht", by="eve"))
    assert await talk.say("book:flight", idempotency_key="one") == first
    await until_idle(talk)
    later = await asyncio.gather(talk.say("book:hotel"), talk.say("book:boat"))

    assert sorted(result.turn for result in later) == [2, 3]
    assert desk.booked == ["boat", "flight", "hotel"]


async def test_an_idle_conversation_learns_of_a_revocation(shop: Countermand, desk: Desk) -> None:
    talk = await talk_to(shop, clerk(desk), SOON)
    placed = await talk.say("book:flight")
    await until_idle(talk)

    await shop.arevoke(placed.saga.id, by="bob", reason="a mistake")
    await until_idle(talk)

    context = await settled_context(talk.chat.client, talk.chat.session)
    assert desk.booked == []
    assert "flight" in str(context.messages[-1]["content"])


async def test_a_conversation_that_is_terminated_after_it_was_idle_stays_closed(sagas: Countermand, desk: Desk) -> None:
    node = SlowNode(desk, books=False)
    talk = await talk_to(sagas, chain(node.run), SOON)
    await until_idle(talk)
    assert await conversations_of(talk.chat.client).read_idle_session(talk.chat.session)
    await talk.begin("Go")
    await asyncio.to_thread(node.started.wait)

    await talk.chat.client.get_workflow_handle(talk.chat.session).terminate()
    node.released.set()

    with pytest.raises(SessionClosed):
        await talk.say("Again")


@pytest.mark.nightly
@pytest.mark.real_temporal
async def test_a_later_turns_open_saga_is_cancelled_after_its_session_has_a_new_run(
    sagas: Countermand, desk: Desk
) -> None:
    talk = await talk_to(sagas, sagas.wrap(clerk(desk), keep_open=timedelta(hours=1)))
    await talk.say("book:flight")
    ticket = await talk.begin("book:hotel")
    saga = (await talk.chat.result(ticket)).saga
    session = talk.chat.client.get_workflow_handle(talk.chat.session)
    first_run = (await session.describe()).run_id
    await session.signal(ChatSession.renew_history, "test")

    async def has_new_run() -> bool:
        return (await session.describe()).run_id != first_run

    await until(has_new_run)
    await talk.chat.cancel(ticket, "no")

    await talk.chat.client.get_workflow_handle(saga.id).result()
    assert (desk.made, desk.booked) == (["flight", "hotel"], [])


@pytest.mark.nightly
@pytest.mark.real_temporal
async def test_an_open_saga_gives_no_message_the_answer_of_one_that_a_reset_has_lost(
    sagas: Countermand, desk: Desk
) -> None:
    started, may_book = threading.Event(), threading.Event()

    def book(state: MessagesState) -> None:
        what = state["messages"][-1].text
        if what == "yacht":
            started.set()
            may_book.wait(60)
        desk.book(what)

    talk = await talk_to(sagas, sagas.wrap(chain(book), keep_open=timedelta(hours=1)))
    await talk.say("flight")
    points, run_id = await reset_points(talk.chat.client, talk.chat.session)
    await talk.begin("yacht")
    await asyncio.to_thread(started.wait, 60)
    await reset(talk.chat.client, talk.chat.session, run_id, points[-1], reapply=False)

    ticket = await talk.begin("boat")
    may_book.set()

    with pytest.raises(TurnTerminated, match="only the first was run"):
        await talk.chat.result(ticket)
    assert desk.made == ["flight", "yacht"]
