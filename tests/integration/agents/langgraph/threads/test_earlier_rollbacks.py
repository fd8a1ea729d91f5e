"""Whoever reads only a run's last message learns that an earlier request of the thread was undone."""

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic import BaseModel

from tests.support.own_graphs import THREAD, Desk, Obedient, answering, asks, says

APPROVE = Command(resume={"decisions": [{"type": "approve"}]})
UNDONE = "Undone: book (seat)."


def said(text, **settings):
    return {"messages": [("user", text)]}, {"configurable": {"thread_id": "1", **settings}}


def with_open_question(sagas, model=None, when=lambda _: True, **options):
    """The seat is approved and booked, and the run asks about the yacht."""
    desk = Desk()
    review = HumanInTheLoopMiddleware({"book": {"allowed_decisions": ["approve"], "when": when}})
    model = model or Obedient(script=[])
    graph = create_agent(model, [desk.book], middleware=[review], checkpointer=InMemorySaver(), **options)
    agent = sagas.wrap(graph, on_rollback="return")
    agent.invoke(*said("book:seat book:yacht"))
    agent.invoke(APPROVE, THREAD)
    assert desk.booked == ["seat"]
    return desk, agent


def test_the_answer_begins_with_the_notice_and_only_once(sagas):
    desk, agent = with_open_question(sagas)

    reply = agent.invoke(*said(""))["messages"][-1].text

    assert desk.booked == []
    assert reply.startswith("An earlier request was not completed")
    assert UNDONE in reply
    assert reply.endswith("\n\nDone.")
    # The model reads the notice where it has happened, and no words that it has not written.
    *_, notice, message, answer = agent.get_state(THREAD).values["messages"]
    assert (UNDONE in notice.text, message.type, answer.text) == (True, "human", "Done.")
    assert agent.invoke(*said(""))["messages"][-1].text == "Done."


@pytest.mark.parametrize("goes_on_with", [said("thanks")[0], None], ids=["a message", "a resume"])
@pytest.mark.parametrize("errors", [1, 2])
def test_the_notice_waits_for_a_run_that_has_a_reply(sagas, goes_on_with, errors):
    outages = [LookupError("the model is down")] * errors
    model = says(asks("book", what="seat"), asks("book", what="yacht"), *outages, "Welcome", "Bye")
    desk, agent = with_open_question(sagas, model)
    for _ in outages:
        with pytest.raises(LookupError):
            agent.invoke(*said("hello"))

    reply = agent.invoke(goes_on_with, THREAD)["messages"][-1].text

    assert desk.booked == []
    assert reply.count(UNDONE) == 1
    assert reply.endswith("Welcome")
    assert agent.invoke(*said("bye"))["messages"][-1].text == "Bye"


def test_it_also_outlasts_the_rollback_of_the_run_that_raises(sagas):
    answers = [asks("book", what=what) for what in ("seat", "yacht", "bike")]
    model = says(*answers, LookupError("the model is down"), "Welcome")
    desk, agent = with_open_question(sagas, model, lambda request: request.tool_call["args"]["what"] != "bike")
    with pytest.raises(LookupError):
        agent.invoke(*said("a bike"))

    reply = agent.invoke(*said("thanks"))["messages"][-1].text

    assert (desk.made, desk.booked) == (["seat", "bike"], [])
    assert UNDONE in reply


@pytest.mark.parametrize("mode", ["values", "updates", "messages"])
async def test_a_stream_ends_with_the_notice(sagas, mode):
    _, agent = with_open_question(sagas)

    *_, last = [chunk async for chunk in agent.astream(*said(""), stream_mode=mode)]

    if mode == "updates":
        (last,) = last.values()
    assert UNDONE in (last[0] if mode == "messages" else last["messages"][-1]).text


@pytest.mark.parametrize("read_by", ["invoke", "v2", "stream"])
def test_a_run_that_asks_again_has_the_notice_and_one_question(sagas, read_by):
    desk, agent = with_open_question(sagas)

    if read_by == "v2":
        result = agent.invoke(*said("book:bike"), version="v2")
        state = {**result.value, "__interrupt__": result.interrupts}
    elif read_by == "stream":
        states = agent.stream(*said("book:bike"), stream_mode="values")
        state = next(state for state in states if "__interrupt__" in state)
        states.close()
    else:
        state = agent.invoke(*said("book:bike"))

    assert len(state["__interrupt__"]) == 1
    assert UNDONE in state["messages"][-1].text
    assert state["messages"][-1].tool_calls
    assert agent.invoke(answering(agent, APPROVE), THREAD)["messages"][-1].text == "Done."
    assert desk.booked == ["bike"]


def test_a_structured_response_stays_as_it_is(sagas):
    class Reply(BaseModel):
        text: str

    model = says(asks("book", what="seat"), asks("book", what="yacht"), asks("Reply", text="Welcome"))
    _, agent = with_open_question(sagas, model, response_format=Reply)

    state = agent.invoke(*said("thanks"))

    assert state["structured_response"] == Reply(text="Welcome")
    assert state["messages"][:-1] == agent.get_state(THREAD).values["messages"]
    assert UNDONE in state["messages"][-1].text


def test_an_answer_of_blocks_keeps_them(sagas):
    blocks = [{"type": "text", "text": "Welcome"}]
    _, agent = with_open_question(sagas, says(asks("book", what="seat"), asks("book", what="yacht"), AIMessage(blocks)))

    notice, *rest = agent.invoke(*said("thanks"))["messages"][-1].content

    assert UNDONE in notice["text"]
    assert rest == blocks


def test_the_repeat_of_a_request_has_the_notice_too(sagas):
    _, agent = with_open_question(sagas)

    first, second = (agent.invoke(*said("", idempotency_key="k"))["messages"][-1].text for _ in range(2))

    assert UNDONE in first
    assert second == first


def test_a_run_that_is_rolled_back_itself_names_both_rollbacks(sagas):
    desk, agent = with_open_question(sagas, when=lambda request: request.tool_call["args"]["what"] in {"seat", "yacht"})

    reply = agent.invoke(*said("book:bike book:car"))["messages"][-1].text

    assert desk.booked == []
    assert UNDONE in reply
    assert "Undone: book (bike)." in reply


def test_a_thread_that_had_nothing_in_effect_gets_the_plain_answer(sagas):
    desk = Desk(approval="always")
    agent = sagas.wrap(create_agent(Obedient(script=[]), [desk.book], checkpointer=InMemorySaver()))
    agent.invoke(*said("book:seat"))

    assert agent.invoke(*said(""))["messages"][-1].text == "Done."
