"""One answer approves one call, however often it is delivered."""

import uuid

import pytest
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import task
from langgraph.types import Command, interrupt

from countermand import CountermandError
from tests.support.own_graphs import GO, THREAD, Desk, chain

APPROVE = {"decisions": [{"type": "approve"}]}


def two_approvals(sagas, asked_by):
    if asked_by == "middleware":
        desk = Desk()
        options = {"middleware": [HumanInTheLoopMiddleware({"book": True})]}
    else:
        desk = Desk(approval="always")
        options = {}
    graph = desk.agent("book:seat", "book:yacht", checkpointer=InMemorySaver(), **options)
    agent = sagas.wrap(graph, approvals="text" if asked_by == "text" else "structured")
    agent.invoke(GO, THREAD)
    return desk, agent, "yes" if asked_by == "text" else APPROVE


@pytest.mark.parametrize("asked_by", ["structured", "text", "middleware"])
@pytest.mark.parametrize("named_by", ["id", "key"])
def test_a_second_approval_needs_an_id_or_a_key(sagas, asked_by, named_by):
    desk, agent, yes = two_approvals(sagas, asked_by)
    (second,) = agent.invoke(Command(resume=yes), THREAD)["__interrupt__"]

    with pytest.raises(CountermandError, match=r'Command\(resume=\{result\["__interrupt__"\]\[0\].id: answer\}\)'):
        agent.invoke(Command(resume=yes), THREAD)
    assert desk.booked == ["seat"]

    if named_by == "id":
        agent.invoke(Command(resume={second.id: yes}), THREAD)
    else:
        agent.invoke(Command(resume=yes), {"configurable": {"thread_id": "1", "idempotency_key": uuid.uuid4().hex}})
    assert desk.booked == ["seat", "yacht"]


def test_a_reply_that_decides_nothing_leaves_the_next_answer_free_of_an_id(sagas):
    desk, agent, yes = two_approvals(sagas, "text")

    (changed,) = agent.invoke(Command(resume="I would rather have a yacht"), THREAD)["__interrupt__"]
    assert ("yacht" in changed.value, desk.made) == (True, [])
    agent.invoke(Command(resume=yes), THREAD)

    assert desk.booked == ["yacht"]


def test_the_answer_to_a_nodes_question_approves_no_call(sagas):
    desk = Desk(approval="always")

    def ask(_state):
        interrupt("By the window?")

    def book(_state):
        desk.book("seat")

    agent = sagas.wrap(chain(ask, book, checkpointer=InMemorySaver()), approvals="text", on_interrupt="hold")
    agent.invoke(GO, THREAD)
    agent.invoke(Command(resume="yes"), THREAD)

    with pytest.raises(CountermandError, match="could be a copy"):
        agent.invoke(Command(resume="yes"), THREAD)

    assert desk.made == []


def test_each_turn_of_a_chat_has_a_first_question(sagas):
    desk = Desk(approval="always")

    def listen(_state):
        interrupt("Anything else?")

    def book(_state):
        desk.book("seat")

    graph = chain(listen, book, listen, book, checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, approvals="text", on_interrupt="commit")
    agent.invoke(GO, THREAD)
    for message in ("A seat", "yes", "Another", "yes"):
        agent.invoke(Command(resume=message), THREAD)

    assert desk.booked == ["seat", "seat"]


@pytest.mark.parametrize("then", ["by id", "no answer"])
def test_an_answer_without_an_id_approves_no_later_call_of_its_node(sagas, then):
    desk = Desk()
    review = HumanInTheLoopMiddleware({"book": True})
    subagent = desk.agent("book:seat", "book:meal", "book:yacht", middleware=[review])
    graph = sagas.wrap(chain(subagent, checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)
    (second,) = graph.invoke(Command(resume=APPROVE), THREAD)["__interrupt__"]

    result = graph.invoke(Command(resume={second.id: APPROVE}) if then == "by id" else None, THREAD)

    assert desk.booked == (["meal", "seat"] if then == "by id" else ["seat"])
    assert len(result["__interrupt__"]) == 1


@pytest.mark.parametrize("by_id", [True, False])
def test_an_answer_without_an_id_answers_one_question(sagas, by_id):
    desk = Desk()

    @task
    def ask(what):
        if interrupt(f"Book the {what}?") == "yes":
            desk.book(what)

    def offer(_state):
        for what in ("seat", "meal", "yacht"):
            ask(what).result()

    graph = sagas.wrap(chain(offer, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    (second,) = graph.invoke(Command(resume="yes"), THREAD)["__interrupt__"]

    result = graph.invoke(Command(resume={second.id: "no"} if by_id else "no"), THREAD)

    assert desk.booked == ["seat"]
    assert [question.value for question in result["__interrupt__"]] == ["Book the yacht?"]
