"""``on_interrupt``: a pause ends a turn and commits, or holds its saga open."""

import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

from countermand import AnswerConflict, Countermand, CountermandError, IdempotencyError, Policy, SagaRolledBack
from tests.support.deleted_histories import delete_history
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, answering, asks, chain


@pytest.fixture
def sagas(sagas: Countermand, desk: Desk) -> Iterator[Countermand]:
    """An application with keys of its own, which can revoke the desk's bookings."""
    with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        yield own


def listen(_state: MessagesState) -> dict[str, Any]:
    return {"messages": [HumanMessage(interrupt("Your turn."))]}


def assistant(desk: Desk, **options: Any) -> Any:
    return create_agent(Obedient(script=[]), [desk.book], **options)


def loop(agent: Any, listener: Any = listen) -> Any:
    builder = StateGraph(MessagesState).add_sequence([("assistant", agent), ("listen", listener)])
    return builder.add_edge(START, "assistant").add_edge("listen", "assistant")


def with_node(agent: Any) -> Any:
    return loop(agent).compile(checkpointer=InMemorySaver())


def in_subgraph(agent: Any) -> Any:
    return chain(loop(agent).compile(), checkpointer=InMemorySaver())


def in_entrypoint(agent: Any) -> Any:
    @entrypoint(checkpointer=InMemorySaver())
    def chat(request: dict[str, Any]) -> None:
        while True:
            messages = agent.invoke(request)["messages"]
            request = {"messages": [*messages, HumanMessage(interrupt("Your turn."))]}

    return chat


def first(text: str) -> Any:
    return {"messages": [text]}


def notices(state: Any) -> int:
    return sum(str(message.id).endswith("-compensated") for message in state["messages"])


SHAPES = pytest.mark.parametrize("shape", [with_node, in_subgraph, in_entrypoint])


@SHAPES
def test_each_turn_is_a_saga_of_its_own(sagas: Countermand, desk: Desk, shape: Callable[[Any], Any]) -> None:
    chat = sagas.wrap(shape(assistant(desk)), on_interrupt="commit")
    chat.invoke(first("book:taxi"), THREAD)
    for text in ("book:taxi", " ", "book:car", "book:room"):
        assert chat.invoke(Command(resume=text), THREAD)["__interrupt__"]

    with pytest.raises(SagaRolledBack):
        chat.invoke(Command(resume="book:flight book:car"), THREAD)
    chat.invoke(first("book:train"), THREAD)

    assert desk.made == ["taxi", "taxi", "room", "flight", "train"]
    assert desk.booked == ["room", "taxi", "taxi", "train"]


@SHAPES
def test_a_review_within_a_later_turn_holds(sagas: Countermand, desk: Desk, shape: Callable[[Any], Any]) -> None:
    agent = assistant(desk, middleware=[HumanInTheLoopMiddleware({"book": True})])
    chat = sagas.wrap(shape(agent), on_interrupt="commit")
    approve = {"decisions": [{"type": "approve"}]}
    chat.invoke(first("book:taxi"), THREAD)
    for answer in (approve, "book:flight book:room", approve):
        chat.invoke(answering(chat, Command(resume=answer)), THREAD)

    with pytest.raises(SagaRolledBack):
        chat.invoke(answering(chat, Command(resume={"decisions": [{"type": "reject"}]})), THREAD)

    assert desk.made == ["taxi", "flight"]
    assert desk.booked == ["taxi"]


def test_an_undeclared_pause_fails_after_the_first_effect(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.wrap(with_node(assistant(desk)), on_rollback="return")
    assert chat.invoke(first(" "), THREAD)["__interrupt__"]

    with pytest.raises(CountermandError, match=r"wrap\(on_interrupt=\{'listen': 'commit'\}\)"):
        chat.invoke(Command(resume="book:taxi"), THREAD)

    assert desk.booked == []


@pytest.mark.parametrize(("mode", "booked"), [("commit", ["taxi"]), ("hold", [])])
def test_a_reader_may_leave_at_the_interrupt(sagas: Countermand, desk: Desk, mode: Any, booked: list[str]) -> None:
    chat = sagas.wrap(with_node(assistant(desk)), on_interrupt={"listen": mode})
    stream = chat.stream(first("book:taxi"), THREAD)
    assert any("__interrupt__" in chunk for chunk in stream)

    chat.invoke(first(" "), THREAD)
    stream.close()

    assert desk.booked == booked


def test_a_chat_goes_on_after_a_turn_that_was_rolled_back(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.wrap(with_node(assistant(desk)), on_interrupt="commit", on_rollback="return")

    failed = chat.invoke(first("book:flight book:car"), THREAD)
    assert [each.value for each in failed["__interrupt__"]] == ["Your turn."]
    assert notices(failed) == notices(chat.get_state(THREAD).values) == 1

    assert notices(chat.invoke(Command(resume="book:train"), THREAD)) == 1
    assert desk.booked == ["train"]


def test_the_next_turn_learns_of_a_revocation(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.wrap(with_node(assistant(desk)), on_interrupt="commit")
    report = sagas.report(chat.invoke(first("book:taxi"), THREAD))
    assert report is not None
    chat.invoke(Command(resume="book:room"), THREAD)

    sagas.revoke(report.id, by="test", reason="unwanted")

    assert notices(chat.invoke(Command(resume=" "), THREAD)) == 1
    assert desk.booked == ["room"]


def test_a_node_that_books_and_then_listens_books_once_a_turn(sagas: Countermand, desk: Desk) -> None:
    def book_and_listen(state: MessagesState) -> dict[str, Any]:
        desk.book("taxi")
        return listen(state)

    graph = loop(lambda _: None, book_and_listen).compile(checkpointer=InMemorySaver())
    chat = sagas.wrap(graph, on_interrupt="commit")
    for given in (GO, None, Command(resume="again"), Command(resume="again")):
        chat.invoke(given, THREAD)

    assert desk.booked == ["taxi"] * 3


def test_a_turn_may_end_with_a_tools_result(sagas: Countermand, desk: Desk) -> None:
    agent = chain(lambda state: {"messages": asks("book", what=state["messages"][-1].text)}, ToolNode([desk.book]))
    chat = sagas.wrap(with_node(agent), on_interrupt="commit")

    chat.invoke(first("taxi"), THREAD)
    report = sagas.report(chat.invoke(Command(resume="room"), THREAD))

    assert desk.booked == ["room", "taxi"]
    assert report is not None
    assert report.replacements == ()


def test_a_named_breakpoint_commits(sagas: Countermand, desk: Desk) -> None:
    graph = loop(assistant(desk), lambda _: None).compile(checkpointer=InMemorySaver(), interrupt_before=["listen"])
    chat = sagas.wrap(graph, on_interrupt={"listen": "commit"}, on_rollback="return")

    chat.invoke(first("book:taxi"), THREAD)
    for text in ("book:flight book:car", "book:taxi"):
        chat.update_state(THREAD, first(text), as_node="listen")
        chat.invoke(None, THREAD)

    assert desk.booked == ["taxi", "taxi"]
    assert notices(chat.get_state(THREAD).values) == 1


def keyed(key: str) -> Any:
    return {"configurable": {**THREAD["configurable"], "idempotency_key": key}}


@SHAPES
def test_a_redelivered_message_books_once_in_any_form(
    sagas: Countermand, desk: Desk, shape: Callable[[Any], Any]
) -> None:
    chat = sagas.wrap(shape(assistant(desk)), on_interrupt="commit")

    chat.invoke(first("book:taxi"), keyed("m1"))
    with pytest.raises(IdempotencyError):
        chat.invoke(Command(resume="book:taxi"), keyed("m1"))
    for _delivery in range(2):
        chat.invoke(Command(resume="book:room"), keyed("m2"))
    with pytest.raises(IdempotencyError):
        chat.invoke(first("book:room"), keyed("m2"))

    assert desk.booked == ["room", "taxi"]


@SHAPES
def test_a_redelivered_message_gets_its_own_result_after_later_turns(
    sagas: Countermand, desk: Desk, shape: Callable[[Any], Any]
) -> None:
    chat = sagas.wrap(shape(assistant(desk)), on_interrupt="commit")
    messages = {"m1": first("book:taxi"), "m2": Command(resume="book:room"), "m3": Command(resume="book:boat")}
    results = [chat.invoke(message, keyed(key)) for key, message in messages.items()]

    copies = [chat.invoke(message, keyed(key)) for key, message in messages.items()]

    assert copies == results
    assert desk.made == ["taxi", "room", "boat"]


def test_a_message_that_came_second_can_be_sent_again(sagas: Countermand, desk: Desk) -> None:
    def interject(state: MessagesState) -> None:
        if state["messages"][-1].text == "book:room":
            with ThreadPoolExecutor() as pool, pytest.raises(AnswerConflict):
                pool.submit(chat.invoke, Command(resume="book:boat"), keyed("m3"), durability="sync").result()

    chat = sagas.wrap(with_node(chain(interject, assistant(desk))), on_interrupt="commit")
    chat.invoke(first("book:taxi"), keyed("m1"))
    chat.invoke(Command(resume="book:room"), keyed("m2"), durability="sync")

    for _delivery in range(2):
        chat.invoke(Command(resume="book:boat"), keyed("m3"))

    assert desk.made == ["taxi", "room", "boat"]


def test_a_redelivered_message_answers_no_approval(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.wrap(with_node(assistant(desk)), policy=Policy(approvals={"book": "always"}), on_interrupt="commit")
    chat.invoke(first(" "), THREAD)

    asked, asked_again = (chat.invoke(Command(resume="book:room"), keyed("m2")) for _delivery in range(2))
    chat.invoke(Command(resume={"decisions": [{"type": "approve"}]}), keyed("m2"))

    assert asked["__interrupt__"][0].id == asked_again["__interrupt__"][0].id
    assert desk.booked == ["room"]


@SHAPES
@pytest.mark.parametrize(
    ("retry", "names_checkpoint"),
    [(None, False), (Command(resume="book:room"), False), (Command(resume="book:room"), True)],
)
def test_a_turn_that_is_retried_after_an_outage_books_once(
    sagas: Countermand, desk: Desk, shape: Callable[[Any], Any], retry: Any, *, names_checkpoint: bool
) -> None:
    outages: list[Exception] = []

    def connect(_state: MessagesState) -> None:
        if outages:
            raise outages.pop()

    chat = sagas.wrap(shape(chain(connect, assistant(desk))), on_interrupt="commit")
    chat.invoke(first("book:taxi"), keyed("m1"))
    outages.append(ConnectionError())
    config: Any = keyed("m2")
    if names_checkpoint:
        config["configurable"]["checkpoint_id"] = chat.get_state(THREAD).config["configurable"]["checkpoint_id"]

    with pytest.raises(ConnectionError):
        chat.invoke(Command(resume="book:room"), config)
    chat.invoke(retry, config)
    chat.invoke(Command(resume="book:room"), config)

    assert desk.booked == ["room", "taxi"]


def test_a_message_does_not_continue_the_failed_turn_of_another(sagas: Countermand, desk: Desk) -> None:
    outages: list[Exception] = []

    def connect(_state: MessagesState) -> None:
        if outages:
            raise outages.pop()

    chat = sagas.wrap(with_node(chain(connect, assistant(desk))), on_interrupt="commit")
    chat.invoke(first("book:taxi"), keyed("m1"))
    outages.append(ConnectionError())
    with pytest.raises(ConnectionError):
        chat.invoke(Command(resume="book:room"), keyed("m2"))

    with pytest.raises(AnswerConflict):
        chat.invoke(Command(resume="book:boat"), keyed("m3"))
    assert desk.booked == ["taxi"]

    chat.invoke(first("book:boat"), keyed("m3"))
    assert desk.booked == ["boat", "taxi"]


def test_a_fork_accounts_for_all_turns_within_a_subgraph(sagas: Countermand, desk: Desk) -> None:
    chat = sagas.wrap(in_subgraph(assistant(desk)), on_interrupt="commit", on_fork="undo")
    chat.invoke(first("book:taxi"), THREAD)
    chat.invoke(Command(resume="book:room"), THREAD)
    paused, *_, start = chat.get_state_history(THREAD)

    with pytest.raises(CountermandError, match="would repeat turns"):
        chat.invoke(None, paused.config)
    chat.invoke(first("book:train"), start.config)

    assert desk.booked == ["train"]


@SHAPES
def test_a_redelivered_approval_is_no_message_and_approves_nothing_later(
    sagas: Countermand, desk: Desk, shape: Callable[[Any], Any]
) -> None:
    policy = Policy(approvals={"book": "always"})
    chat = sagas.wrap(shape(assistant(desk)), policy=policy, on_interrupt="commit")
    approve: Any = Command(resume={"decisions": [{"type": "approve"}]})
    chat.invoke(first("book:taxi"), THREAD)

    for _delivery in range(2):
        chat.invoke(approve, keyed("yes"))
    chat.invoke(Command(resume="book:room"), THREAD)
    chat.invoke(approve, keyed("yes"))

    assert desk.booked == ["taxi"]


@SHAPES
@pytest.mark.parametrize("text", ["book:taxi", "book:taxi book:flight"], ids=["fails", "is abandoned"])
def test_the_approval_of_an_unfinished_turn_approves_nothing_later(
    sagas: Countermand, desk: Desk, shape: Callable[[Any], Any], text: str
) -> None:
    def fail_after_taxi(_state: MessagesState) -> None:
        if "taxi" in desk.booked:
            raise ConnectionError

    policy = Policy(approvals={"book": "always"})
    chat = sagas.wrap(shape(chain(assistant(desk), fail_after_taxi)), policy=policy, on_interrupt="commit")
    approve: Any = Command(resume={"decisions": [{"type": "approve"}]})
    chat.invoke(first(text), THREAD)
    with suppress(ConnectionError):
        chat.invoke(approve, keyed("yes"))

    chat.invoke(first("book:room"), THREAD)
    chat.invoke(approve, keyed("yes"))

    assert desk.made == ["taxi"]


@pytest.mark.parametrize("is_edited", [False, True])
def test_the_first_of_two_approvals_in_one_node_approves_nothing_later(
    sagas: Countermand, desk: Desk, *, is_edited: bool
) -> None:
    graph = chain(assistant(desk))
    graph.checkpointer = InMemorySaver()
    chat = sagas.wrap(graph, policy=Policy(approvals={"book": "always"}))
    approve: Any = Command(resume={"decisions": [{"type": "approve"}]})
    chat.invoke(first(""), THREAD)
    before_order = chat.get_state(THREAD).config
    chat.invoke(first("book:taxi book:flight"), THREAD)
    chat.invoke(approve, keyed("yes"))
    chat.invoke(approve, keyed("yes again"))

    chat.invoke(first("book:room"), before_order if is_edited else THREAD)
    chat.invoke(approve, keyed("yes"))

    assert desk.made == ["taxi", "flight"]


def test_an_answer_in_a_run_without_a_saga_answers_nothing_later(sagas: Countermand, desk: Desk) -> None:
    def ask_and_book(state: MessagesState) -> None:
        what = state["messages"][-1].text
        interrupt(f"Book the {what}?")
        if what == "taxi":
            interrupt("When?")
        desk.book(what)

    graph = chain(ask_and_book)
    graph.checkpointer = InMemorySaver()
    chat = sagas.wrap(graph)
    for what in ("taxi", "room"):
        chat.invoke(first(what), THREAD)
        chat.invoke(Command(resume="yes"), keyed("yes"))

    assert desk.made == []


def test_a_keyed_answer_can_be_retried_after_its_node_has_failed(sagas: Countermand, desk: Desk) -> None:
    errors = [ConnectionError()]

    def ask_and_book(_state: MessagesState) -> None:
        interrupt("Book the taxi?")
        if errors:
            raise errors.pop()
        desk.book("taxi")

    graph = chain(ask_and_book)
    graph.checkpointer = InMemorySaver()
    chat = sagas.wrap(graph)
    chat.invoke(GO, THREAD)
    with suppress(ConnectionError):
        chat.invoke(Command(resume="yes"), keyed("yes"))

    chat.invoke(Command(resume="yes"), keyed("yes"))

    assert desk.booked == ["taxi"]


def test_a_copy_that_waits_for_its_original_does_not_free_their_key(sagas: Countermand, desk: Desk) -> None:
    is_answered = threading.Event()
    copy_waits = threading.Event()

    def ask(_state: MessagesState) -> None:
        interrupt("Shall I look for a taxi?")
        is_answered.set()
        assert copy_waits.wait(60)

    def ask_and_book(_state: MessagesState) -> None:
        interrupt("Book it?")
        desk.book("taxi")

    graph = chain(ask, ask_and_book)
    graph.checkpointer = InMemorySaver()
    chat = sagas.wrap(graph, progress=True)
    chat.invoke(GO, THREAD)
    with ThreadPoolExecutor() as pool:
        original = pool.submit(chat.invoke, Command(resume="yes"), keyed("yes"))
        is_answered.wait(60)
        for _waiting in chat.stream(Command(resume="yes"), keyed("yes"), stream_mode="custom"):
            copy_waits.set()
        original.result()

    chat.invoke(Command(resume="yes"), keyed("yes"))

    assert desk.made == []


def test_the_copy_of_the_last_message_gets_its_question_unmasked(sagas: Countermand, desk: Desk) -> None:
    question = "Pay at https://pay.example/checkout?token=abcdef0123456789abcdef"

    def book(_state: object) -> None:
        desk.book("room")

    def ask(_state: object) -> None:
        interrupt(question)

    chat = sagas.wrap(chain(book, ask, checkpointer=InMemorySaver()), on_interrupt="commit")
    key = keyed(uuid.uuid4().hex)

    asked = [chat.invoke(first("A room."), key)["__interrupt__"][0].value for _delivery in range(2)]

    assert (asked, desk.made) == ([question, question], ["room"])


@pytest.mark.real_temporal
async def test_an_answer_gets_its_nodes_earlier_result_without_the_history(sagas: Countermand, desk: Desk) -> None:
    def travel(_state: object) -> Any:
        taxi = desk.book("taxi")
        desk.book(interrupt("Anything else?"))
        return {"messages": [f"taxi {taxi['number']}"]}

    chat = sagas.wrap(chain(travel, checkpointer=InMemorySaver()), on_interrupt="commit")
    first_turn = await sagas.areport(await chat.ainvoke(GO, THREAD))
    client = await sagas.client()
    await client.get_workflow_handle(first_turn.id).result()  # By then, the saga has stored its record.
    await delete_history(client, first_turn.id)

    answered = await chat.ainvoke(Command(resume="room"), THREAD)

    assert answered["messages"][-1].text == "taxi 0"
    assert desk.made == ["taxi", "room"]
    assert desk.booked == ["room", "taxi"]
