"""A call that fails halfway is undone while its run goes on. The model and the customer both learn of that."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.graph import MessagesState
from langgraph.types import Command, interrupt

from countermand import Call, Countermand, CustomerNotice, PartlyDone, compensable
from tests.support.own_graphs import GO, THREAD, Obedient, Scripted, chain

FOR_MODEL = "The part of this call that had succeeded has been undone."
UNDONE = "Undone: book a flight and a car (Porto)."


class Agency:
    """Porto has a flight but no car, Oslo has neither, and any other city has both."""

    def __init__(self, **options: Any) -> None:
        self.flights: dict[str, str] = {}
        self.requests: list[str] = []

        def cancel(call: Call) -> None:
            self.flights.pop(call.key, None)

        @compensable(undo=cancel, undo_by="key", **options)
        def book_trip(what: str, idempotency_key: str) -> None:
            """Book a flight and a car."""
            self.requests.append(what)
            if what == "Oslo":
                raise ToolException("no flights left")
            self.flights[idempotency_key] = what
            if what == "Porto":
                raise PartlyDone("flight booked, but no cars left")

        self.book_trip = book_trip

    @property
    def booked(self) -> list[str]:
        return sorted(self.flights.values())

    def agent(self, *cities: str, **options: Any) -> Any:
        """An agent that books one city after the other, and then says "Done." in any case."""
        return create_agent(Scripted(script=[f"book_trip:{city}" for city in cities]), [self.book_trip], **options)


def with_new_key() -> Any:
    return {"configurable": {"idempotency_key": uuid.uuid4().hex}}


def in_german(notice: CustomerNotice) -> str:
    return f"{notice.event}, storniert: {', '.join(str(effect.args['what']) for effect in notice.cancelled)}"


def served(sagas: Countermand, graph: Any, **options: Any) -> Any:
    return sagas.serve(sagas.wrap(graph, **options), name=uuid.uuid4().hex)


ENDINGS = pytest.mark.parametrize(
    ("declared", "cities", "state", "booked", "opening"),
    [
        ({}, ["Porto"], "compensated", [], "Your request was not completed"),
        ({"optional": True}, ["Porto"], "committed", [], "An attempt did not succeed"),
        ({"alternatives": ["what"]}, ["Porto", "Faro"], "committed", ["Faro"], "An attempt did not succeed"),
    ],
    ids=["nothing in effect", "optional", "replaced"],
)


# The model.


@ENDINGS
def test_the_model_and_the_customer_are_told(sagas, *, declared, cities, state, booked, opening):
    agency = Agency(**declared)

    result = sagas.wrap(agency.agent(*cities)).invoke(GO)

    refusal, reply = result["messages"][2].text, result["messages"][-1].text
    assert (sagas.report(result).state, agency.booked) == (state, booked)
    assert f"flight booked, but no cars left\n\n{FOR_MODEL}" in refusal
    assert (reply.startswith(opening), UNDONE in reply, reply.endswith("\n\nDone.")) == (True, True, True)
    assert ("Still in effect: book a flight and a car (Faro)." in reply) == bool(booked)


@pytest.mark.parametrize("optional", [False, True])
def test_a_precautionary_undo_is_told_to_nobody(sagas, optional):
    agent = sagas.wrap(Agency(optional=optional).agent("Oslo"))
    config = with_new_key()

    for _delivery in range(2):
        *_, refusal, reply = agent.invoke(GO, config)["messages"]

        assert (FOR_MODEL in refusal.text, reply.text) == (False, "Done.")


def test_plain_code_gets_its_own_error(sagas):
    agency = Agency(optional=True)

    with sagas.transaction(), pytest.raises(PartlyDone, match=r"^flight booked, but no cars left$"):
        agency.book_trip("Porto")

    assert agency.booked == []


def test_a_resumed_node_reads_it_again_and_the_customer_is_told_at_the_end(sagas):
    agency = Agency(optional=True)
    read: list[str] = []

    def book(_state: MessagesState) -> Any:
        read.append(agency.agent("Porto", "Faro", checkpointer=False).invoke(GO)["messages"][2].text)
        interrupt("Anything else?")
        return {"messages": [AIMessage("Done.")]}

    agent = sagas.wrap(chain(book, checkpointer=InMemorySaver()), on_interrupt="hold")

    paused = agent.invoke(GO, THREAD)
    reply = agent.invoke(Command(resume="no"), THREAD)["messages"][-1].text

    assert (agency.requests, agency.booked) == (["Porto", "Faro"], ["Faro"])
    assert [FOR_MODEL in text for text in read] == [True, True]
    assert (paused["messages"][-1].text, reply.count(UNDONE)) == ("go", 1)


def test_a_model_in_a_repeated_block_reads_it_again(sagas):
    agency = Agency(optional=True)
    key = uuid.uuid4().hex
    read: list[str] = []

    for _delivery in range(2):
        with sagas.transaction(idempotency_key=key):
            read.append(sagas.wrap(agency.agent("Porto")).invoke(GO)["messages"][2].text)

    assert (agency.requests, agency.booked) == (["Porto"], [])
    assert [FOR_MODEL in text for text in read] == [True, True]


# The customer.


def test_a_rollback_names_it_once(sagas):
    agency = Agency()

    *_, answer, notice = sagas.wrap(agency.agent("Faro", "Porto"), on_rollback="return").invoke(GO)["messages"]

    assert (agency.booked, answer.text) == ([], "Done.")
    assert notice.text.count("Undone: book a flight and a car (Faro); book a flight and a car (Porto).") == 1


def test_a_kept_run_is_told(sagas):
    agency = Agency()
    graph = agency.agent("Faro", "Porto", middleware=[ModelCallLimitMiddleware(run_limit=2)])

    result = sagas.wrap(graph, rollback="on_error").invoke(GO)
    turn = sagas.chat(served(sagas, graph, rollback="on_error")).say("go")

    assert (sagas.report(result).state, turn.saga.state, agency.booked) == ("kept", "kept", ["Faro", "Faro"])
    for reply in (result["messages"][-1].text, turn.text):
        assert reply.count(f"{UNDONE} Still in effect: book a flight and a car (Faro).") == 1


@pytest.mark.parametrize(("optional", "event"), [(False, "failed"), (True, "attempt_undone")])
def test_the_application_writes_the_notice(sagas, optional, event):
    graph = Agency(optional=optional).agent("Porto")

    reply = sagas.wrap(graph, notice=in_german).invoke(GO)["messages"][-1].text
    turn = sagas.chat(served(sagas, graph, notice=in_german)).say("go")

    assert reply == f"{event}, storniert: Porto\n\nDone."
    assert turn.text == f"Done.\n\n{event}, storniert: Porto"


@pytest.mark.parametrize("optional", [False, True])
async def test_each_mode_of_a_stream_ends_with_it(sagas, optional):
    agent = sagas.wrap(Agency(optional=optional).agent("Porto"))

    last = dict([chunk async for chunk in agent.astream(GO, stream_mode=["messages", "updates", "values"])])

    (update,) = last["updates"].values()
    assert [UNDONE in each.text for each in (last["messages"][0], *update["messages"])] == [True, True]
    assert UNDONE in last["values"]["messages"][-1].text


@pytest.mark.parametrize("is_entrypoint", [False, True])
def test_a_keyed_repeat_gets_the_same_reply(sagas, is_entrypoint):
    agency = Agency(optional=True)
    graph = agency.agent("Porto")

    @entrypoint()
    def functional(state: Any) -> Any:
        return graph.invoke(state)

    agent = sagas.wrap(functional if is_entrypoint else graph)
    config = with_new_key()

    first, repeat = ([message.text for message in agent.invoke(GO, config)["messages"]] for _ in range(2))

    assert (repeat, agency.requests) == (first, ["Porto"])
    assert (FOR_MODEL in repeat[-2], repeat[-1].count(UNDONE)) == (True, 1)


@pytest.mark.parametrize("is_served", [False, True])
def test_a_saga_that_stays_open_tells_it_with_that_message_only(sagas, is_served):
    agency = Agency(optional=True)
    graph = create_agent(Obedient(script=[]), [agency.book_trip], checkpointer=InMemorySaver())
    messages = ["book_trip:Porto", "book_trip:Faro", "book_trip:Porto"]
    keep_open = timedelta(hours=1)

    if is_served:
        chat = sagas.chat(served(sagas, graph, keep_open=keep_open))
        replies = [chat.say(text).text for text in messages]
    else:
        agent = sagas.wrap(graph, keep_open=keep_open)
        replies = [agent.invoke({"messages": [text]}, THREAD)["messages"][-1].text for text in messages]

    assert agency.booked == ["Faro"]
    assert [reply.count(UNDONE) for reply in replies] == [1, 0, 1]


@ENDINGS
def test_a_served_turn_and_a_line_of_a_batch_are_told(sagas, *, declared, cities, state, booked, opening):
    agency = Agency(**declared)
    graph = served(sagas, agency.agent(*cities))

    turn = sagas.chat(graph).say("go")
    (line,) = sagas.run_batch([{"text": "go"}], graph=graph, again=True)

    assert (turn.saga.state, agency.booked) == (state, booked * 2)
    assert FOR_MODEL in next(message.text for message in turn.messages if isinstance(message, ToolMessage))
    for reply in (turn.text, line.text):
        assert reply.startswith(f"Done.\n\n{opening}")
        assert reply.count(UNDONE) == 1
