"""``approvals="text"``, in a chat that shows an interrupt's value, and resumes it with whatever its user writes."""

import asyncio
import uuid
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from countermand import Countermand, Policy, Principal, YesNoQuestion, compensable, restorable
from tests.support.own_graphs import GO, THREAD, Desk, asks, chain, say, says


@pytest.mark.real_temporal
def test_only_a_plain_yes_approves(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    # Whatever the user writes, this model makes its call again.
    model = says(*(asks("book", what="seat") for _ in range(4)), "Done.")
    agent = sagas.wrap(create_agent(model, [desk.book], checkpointer=InMemorySaver()), approvals="text")

    question = say(agent, "go")
    asked_again = {say(agent, text) for text in ("what does it cost?", "yes, if it is free", "", "not yes")}

    assert question == 'May I go ahead? Book (what: "seat"). Please answer yes or no.'
    assert (asked_again, desk.made) == ({question}, [])
    assert (say(agent, " Yes! "), desk.booked) == ("Done.", ["seat"])


def lamp_shop(sagas: Countermand, *answers: Any, **options: Any) -> tuple[Any, Desk, Desk]:
    """An agent that books a lamp, asks to charge 40 for it, and then gives some answers."""
    stock, bank = Desk(), Desk()

    @compensable(undo=lambda call: bank.cancel(call.result), approval="always", refusals=())
    def charge(what: str) -> dict[str, int]:
        return bank.reserve(what)

    model = says(asks("book", what="lamp"), asks("charge", what="40"), *answers)
    plain = create_agent(model, [stock.book, charge], checkpointer=InMemorySaver())
    return sagas.wrap(plain, approvals="text", on_rollback="return", **options), stock, bank


def read_by_model(agent: Any) -> str:
    return " ".join(message.text for message in agent.get_state(THREAD).values["messages"])


@pytest.mark.real_temporal
@pytest.mark.parametrize("has_keys", [False, True])
def test_questions_are_answered_while_the_order_waits(sagas: Countermand, has_keys: bool) -> None:
    agent, stock, bank = lamp_shop(sagas, "Two days.", "It is blue.", asks("charge", what="40"), "Paid.")

    def send(text: str) -> str:
        return say(agent, text, key=uuid.uuid4().hex if has_keys else None)

    question = send("A lamp")
    assert send("How long does delivery take?") == f"Two days.\n\n{question}"
    assert send("Which colour?") == f"It is blue.\n\n{question}"
    assert all(words in read_by_model(agent) for words in ("How long does delivery take?", "Which colour?"))
    assert (stock.booked, bank.made) == (["lamp"], [])

    assert (send("yes"), stock.made, stock.booked, bank.booked) == ("Paid.", ["lamp"], ["lamp"], ["40"])


def test_a_no_after_a_question_undoes_the_order(sagas: Countermand) -> None:
    agent, stock, bank = lamp_shop(sagas, "Two days.")

    *_, notice = (say(agent, text) for text in ("A lamp", "How long does delivery take?", "no"))

    assert ("lamp" in notice, stock.booked, bank.made) == (True, [], [])


def test_a_change_needs_its_own_yes_and_replaces_the_call(sagas: Countermand) -> None:
    agent, stock, bank = lamp_shop(sagas, asks("charge", what="30"), "Paid.")
    say(agent, "A lamp")

    assert ('"30"' in say(agent, "Make it 30 dollars"), bank.made) == (True, [])
    assert (say(agent, "yes"), stock.booked, bank.booked) == ("Paid.", ["lamp"], ["30"])
    report = sagas.report(agent, THREAD)
    assert report
    assert [replaced.changed for replaced in report.replacements] == [("what",)]


@pytest.mark.parametrize(("calls", "charged"), [(["400"], []), (["40", "40"], ["40"])])
def test_a_yes_after_a_question_covers_one_equal_call(sagas: Countermand, calls: list[str], charged: Any) -> None:
    agent, _, bank = lamp_shop(sagas, "Two days.", *(asks("charge", what=amount) for amount in calls))

    *_, last = (say(agent, text) for text in ("A lamp", "How long does delivery take?", "yes"))

    assert (last.startswith("May I go ahead?"), bank.made) == (True, charged)


def test_a_question_is_answered_before_parallel_calls_ask(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    both = asks("book", what="seat")
    both.tool_calls += asks("book", what="room").tool_calls
    plain = create_agent(says(both, "Two days."), [desk.book], checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text")
    say(agent, "go")

    assert (say(agent, "How long does delivery take?"), desk.made) == ("Two days.", [])


def test_a_chat_that_loops_holds_the_order_for_the_next_message(sagas: Countermand) -> None:
    stock, bank = Desk(), Desk()
    charge = compensable(undo=lambda call: bank.cancel(call.result), approval="always", refusals=())(bank.reserve)
    model = says(
        asks("book", what="lamp"), asks("reserve", what="40"), "Two days.", asks("reserve", what="40"), "Paid."
    )
    builder = StateGraph(MessagesState).add_node("clerk", create_agent(model, [stock.book, charge]))
    builder.add_node("listen", lambda state: {"messages": [interrupt(state["messages"][-1].text)]})
    builder.add_edge(START, "clerk").add_edge("clerk", "listen").add_edge("listen", "clerk")
    agent = sagas.wrap(builder.compile(checkpointer=InMemorySaver()), approvals="text", on_interrupt="commit")

    shown = [say(agent, text, key=uuid.uuid4().hex) for text in ("A lamp", "How long?", "Good", "yes")]

    assert (shown[1::2], stock.booked, bank.booked) == (["Two days.", "Paid."], ["lamp"], ["40"])


def test_a_call_that_no_model_has_made_asks_again(sagas: Countermand) -> None:
    desk = Desk(approval="always")

    def checkout(_state: Any) -> Any:
        desk.book("seat")
        return {"messages": [("ai", "Booked.")]}

    agent = sagas.wrap(chain(checkout, checkpointer=InMemorySaver()), approvals="text")

    assert say(agent, "go") == say(agent, "yes please")
    assert (say(agent, "yes"), desk.booked) == ("Booked.", ["seat"])


def test_parallel_calls_ask_one_after_the_other(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    plain = desk.agent("book:seat book:room book:taxi", checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", rollback="on_error")

    shown = say(agent, "go")
    asked: list[str] = []
    while shown != "Done.":
        asked.append(shown)
        # Other servers show what the thread lists.
        assert [question.value for question in agent.get_state(THREAD).interrupts] == [shown]
        shown = say(agent, "no" if "room" in shown else "yes", key=uuid.uuid4().hex)

    assert (len(asked), len(set(asked)), desk.booked) == (3, 3, ["seat", "taxi"])


async def test_after_a_stop_the_next_message_is_no_answer(sagas: Countermand, desk: Desk) -> None:
    started = asyncio.Event()
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()

    @compensable(undo=lambda _: None, approval="always", refusals=())
    async def pay(what: str) -> str:
        loop.call_soon_threadsafe(started.set)
        await stopped.wait()
        return what

    plain = desk.agent("pay:ada", "book:seat", tools=[pay], checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", rollback="on_request")
    await agent.ainvoke(GO, THREAD)
    approved = asyncio.create_task(agent.ainvoke(Command(resume="yes"), THREAD))
    await started.wait()
    approved.cancel()
    stopped.set()
    await asyncio.wait([approved])

    assert not (await agent.aget_state(THREAD)).interrupts
    with pytest.raises(ValueError, match="answered already"):
        await agent.ainvoke(Command(resume="no"), THREAD)
    assert not desk.made


@pytest.mark.parametrize("catches", [False, True])
@pytest.mark.parametrize("has_own_thread", [False, True])
def test_the_question_of_a_subagent_reaches_the_chat(sagas: Countermand, has_own_thread: bool, catches: bool) -> None:
    desk = Desk()
    asking = Desk()
    pay = compensable(undo=lambda call: asking.cancel(call.result), approval="always", refusals=())(asking.reserve)
    subagent = desk.agent(
        "book:seat", "reserve:fare", tools=[pay], checkpointer=InMemorySaver() if has_own_thread else None
    )

    @tool
    def delegate() -> str:
        """Ask a subagent."""
        own_thread = {"configurable": {"thread_id": uuid.uuid4().hex}} if has_own_thread else None
        try:
            return subagent.invoke(GO, own_thread)["messages"][-1].text
        except Exception:
            if not catches:
                raise
            return "The subagent has failed."

    agent = sagas.wrap(desk.agent("delegate:", tools=[delegate], checkpointer=InMemorySaver()), approvals="text")

    assert 'Reserve (what: "fare")' in say(agent, "go")
    assert (say(agent, "yes"), desk.made, asking.booked) == ("Done.", ["seat"], ["fare"])
    assert agent.get_state(THREAD).values["messages"][-2].text == "Done."


@pytest.mark.parametrize("four_eyes", [False, True])
def test_only_the_approver_reads_the_values_that_a_call_would_overwrite(sagas: Countermand, *, four_eyes: bool) -> None:
    room = {"guest": "Bob Miller"}

    @restorable(
        read=lambda _: dict(room),
        write=lambda call: room.update(call.value),
        sets=lambda call: {"guest": call.args["what"]},
        locks="room",
        approval="always",
    )
    def take_room(what: str) -> None:
        room["guest"] = what

    plain = Desk().agent("take_room:Ada", tools=[take_room], checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", principal=Principal(user="ada"), policy=Policy(four_eyes=four_eyes))

    question = say(agent, "go")

    report = sagas.report(agent, THREAD)
    assert report
    assert ("Bob Miller" in question) is not four_eyes
    assert "Bob Miller" in str(report.approvals)
    assert "Bob Miller" not in report.for_customer().model_dump_json()


@pytest.mark.parametrize(
    ("summary", "question"),
    [
        ("A {what} for you", 'May I go ahead? A "seat" for you.'),
        ("A booking", 'May I go ahead? A booking (what: "seat").'),
        ("Booking {number}", 'May I go ahead? Book (what: "seat").'),
    ],
)
def test_a_question_has_its_tools_summary_and_hides_no_argument(
    sagas: Countermand, summary: str, question: str
) -> None:
    desk = Desk(approval="always", summary=summary)
    agent = sagas.wrap(desk.agent("book:seat", checkpointer=InMemorySaver()), approvals="text", notice=lambda _: "Nein")

    assert say(agent, "go") == f"{question} Please answer yes or no."
    assert not desk.made


@pytest.mark.parametrize(
    ("answer", "booked"), [("是", ["seat"]), ("好的\uff01", ["seat"]), ("Yes!", ["seat"]), ("否。", [])]
)
def test_a_question_takes_the_words_that_its_application_has_named(
    sagas: Countermand, answer: str, booked: list[str]
) -> None:
    desk = Desk(approval="always")
    question = YesNoQuestion("请回答是或否。", yes=["是", "好的"], no="否")
    plain = desk.agent(*["book:seat"] * 3, checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", notice={"approval": lambda _: question}, on_rollback="return")

    assert say(agent, "go") == say(agent, "ja") == say(agent, "是?") == question.text
    # The words are stored with the question, so the answer counts whatever language its process would ask in.
    assert say(sagas.wrap(plain, approvals="text", on_rollback="return"), answer) != question.text
    assert desk.booked == booked


def test_the_words_of_a_question_do_not_say_what_answers_it(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    plain = desk.agent("book:seat", checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", notice={"approval": lambda _: "Book the musical 'Ja oder Nein'?"})

    assert (say(agent, "go"), say(agent, "ja"), desk.made) == ("Book the musical 'Ja oder Nein'?", "Done.", [])


@pytest.mark.parametrize(("yes", "no"), [("Ja", "ja!"), ([], "nein"), ("ja", ["nein", "!"])])
def test_words_that_could_not_be_told_apart_are_rejected(yes: Any, no: Any) -> None:
    with pytest.raises(ValueError, match="at least one word of its own"):
        YesNoQuestion("Buchen?", yes=yes, no=no)
