"""Edited messages, regenerated answers and overlapping runs: a thread's branch stays true to the far side."""

import operator
import threading
import uuid
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Annotated, Any, TypedDict, override

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolCallLimitMiddleware, before_model
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.tools import ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command

from countermand import (
    Call,
    Countermand,
    CountermandError,
    KeepOpenMiddleware,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
)
from tests.support.chats import Chat
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, Scripted, chain

held: list[str] = []
released: list[str] = []
mailed: list[str] = []


def release(call: Call[str]) -> None:
    held.remove(call.result)
    released.append(call.result)


@compensable(undo=release, refusals=(ToolRefused,))
def keep(what: str) -> str:
    held.append(what)
    return what


@compensable(undo=release, approval="always", refusals=(ToolRefused,))
def keep_if_approved(what: str) -> str:
    held.append(what)
    return what


@irreversible(approval="never", refusals=(ToolRefused,))
def postcard(what: str) -> str:
    mailed.append(what)
    return "sent"


@pytest.fixture(autouse=True)
def empty_world() -> Generator[None]:
    yield
    for world in (held, released, mailed):
        world.clear()


def chat_of(sagas: Countermand, *middleware: Any, model: Any = None, **options: Any) -> Chat:
    tools = [keep, keep_if_approved, postcard]
    graph = create_agent(model or Obedient(script=()), tools, middleware=middleware, checkpointer=InMemorySaver())
    return Chat(sagas.wrap(graph, **options))


@pytest.mark.real_temporal
def test_an_edited_message_is_told_what_the_old_one_has_committed(sagas: Countermand) -> None:
    chat = chat_of(sagas)
    chat.say("keep:Rome")
    chat.edit("keep:Rome", "keep:Paris")
    chat.edit("keep:Paris", "keep:Oslo")
    assert held == ["Rome", "Paris", "Oslo"]
    assert [city in chat.notices for city in held] == [True, True, False]


@pytest.mark.smoke
def test_with_undo_the_old_branch_is_revoked_newest_first(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    for text in ("keep:Bonn", "keep:Rome keep:Pisa", "keep:Bari"):
        chat.say(text)
    chat.edit("keep:Rome keep:Pisa", "keep:Paris")
    assert (held, released, chat.notices) == (["Bonn", "Paris"], ["Bari", "Pisa", "Rome"], "")


@pytest.mark.parametrize("on_fork", ["tell", "undo"])
def test_the_open_saga_of_an_abandoned_branch_is_rolled_back(sagas: Countermand, on_fork: str) -> None:
    chat = chat_of(sagas, on_fork=on_fork)
    chat.say("keep:Bonn")
    before = chat.agent.get_state(chat.thread).config
    assert chat.say("keep:Rome keep_if_approved:Pisa")["__interrupt__"]
    chat.say("keep:Paris", before)
    assert held == ["Bonn", "Paris"]


@pytest.mark.parametrize("names_checkpoint", [True, False])
def test_an_update_of_an_older_checkpoint_is_a_fork(sagas: Countermand, *, names_checkpoint: bool) -> None:
    chat = chat_of(sagas, on_fork="undo")
    chat.say("keep:Rome")
    edited = HumanMessage("keep:Paris", id=chat.messages[0].id)
    fork = chat.agent.update_state(chat.before(chat.messages[1]), {"messages": [edited]})
    chat.agent.invoke(None, fork if names_checkpoint else chat.thread)
    assert held == ["Paris"]


@pytest.mark.parametrize(("on_fork", "left"), [("tell", ["Rome", "Roma"]), ("undo", ["Roma"])])
def test_a_regenerated_answer_may_word_its_call_differently(sagas: Countermand, on_fork: str, left: list[str]) -> None:
    model = Scripted(script=["keep:Rome"])
    chat = chat_of(sagas, model=model, on_fork=on_fork)
    chat.say("Rome, please")
    model.script = ["keep:Roma"]
    chat.regenerate(chat.messages[1])
    assert held == left
    assert ("keep (Rome)" in chat.messages[0].text) is (on_fork == "tell")


def test_a_fork_with_an_update_of_its_own_is_told_too(sagas: Countermand) -> None:
    model = Scripted(script=["keep:Rome"])
    chat = chat_of(sagas, model=model)
    chat.say("A city, please")
    model.script = []

    chat.agent.invoke(Command(update={"messages": ["But a small one"]}), chat.before(chat.messages[1]))

    assert "keep (Rome)" in chat.notices
    assert [message.text for message in chat.messages[1:]] == ["A city, please", "But a small one", "Done."]


def test_an_update_of_messages_without_a_reducer_replaces_the_notice_too(sagas: Countermand) -> None:
    class State(TypedDict):
        messages: list[Any]

    def node(state: State) -> None:
        keep(state["messages"][-1].text)

    builder: Any = StateGraph(State).add_node(node).add_edge(START, "node")
    graph = sagas.wrap(builder.compile(InMemorySaver()))
    graph.invoke({"messages": [HumanMessage("Rome")]}, THREAD)

    graph.invoke(Command(update={"messages": [HumanMessage("Pisa")]}), graph.get_state(THREAD).parent_config)

    assert held == ["Rome", "Pisa"]


def test_by_default_a_fork_gets_the_results_of_the_same_calls_in_the_last_saga(sagas: Countermand) -> None:
    model = Scripted(script=["keep:Rome"])
    chat = chat_of(sagas, model=model)
    chat.say("A city, please")
    start, model.script = chat.before(chat.messages[1]), ["keep:Pisa"]
    for _ in range(2):
        chat.agent.invoke(None, start)
    model.script = ["keep:Pisa", "keep:Bari"]
    chat.edit("A city, please", "Two cities, please")
    assert held == ["Rome", "Pisa", "Bari"]


def test_a_regenerated_answer_does_not_commit_without_a_call_that_a_limit_has_blocked(sagas: Countermand) -> None:
    model = Scripted(script=["keep:Rome"])
    limit = ToolCallLimitMiddleware(run_limit=1)
    agent = sagas.wrap(create_agent(model, [keep], middleware=[limit], checkpointer=InMemorySaver()))
    agent.invoke(GO, THREAD)
    *_, before_answer = (state.config for state in agent.get_state_history(THREAD) if state.next == ("model",))
    model.script = ["keep:Pisa", "keep:Bari"]

    with pytest.raises(SagaRolledBack, match="limit"):
        agent.invoke(None, before_answer)

    assert held == ["Rome"]


def test_a_regenerated_last_answer_keeps_the_calls_before_it(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    chat.say("keep:Rome keep:Pisa")
    chat.regenerate(chat.messages[-1])
    with pytest.raises(CountermandError, match="between the calls"):
        chat.regenerate(chat.messages[3])
    assert (held, released, chat.notices) == (["Rome", "Pisa"], [], "")


def test_a_fork_that_undoes_nothing_asks_for_no_approval(sagas: Countermand) -> None:
    chat = chat_of(sagas)
    chat.say("keep:Rome postcard:Rome")
    assert "__interrupt__" not in chat.edit("keep:Rome postcard:Rome", "keep:Paris postcard:Paris")
    assert (mailed, "Rome" in held, "postcard (Rome)" in chat.notices) == (["Rome", "Paris"], True, True)


def test_what_cannot_be_undone_is_named_and_not_done_again_unasked(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    chat.say("keep:Rome postcard:Rome")
    (question,) = chat.edit("keep:Rome postcard:Rome", "keep:Paris postcard:Paris")["__interrupt__"]
    assert (mailed, "postcard (Rome)" in chat.notices) == (["Rome"], True)
    assert "may still be in effect" in question.value["action_requests"][0]["description"]
    chat.agent.invoke(Command(resume={question.id: {"decisions": [{"type": "approve"}]}}), chat.thread)
    chat.say("postcard:again")
    assert (mailed, "Rome" in held) == (["Rome", "Paris", "again"], False)


def test_an_answer_that_is_sent_again_is_no_fork(sagas: Countermand) -> None:
    chat = chat_of(sagas, HumanInTheLoopMiddleware({"keep": True}), on_fork="undo")
    (question,) = chat.say("keep:Rome")["__interrupt__"]
    asked = chat.agent.get_state(chat.thread).config
    for _ in range(2):
        chat.agent.invoke(Command(resume={question.id: {"decisions": [{"type": "approve"}]}}), asked)
    assert (held, released) == (["Rome"], [])


@pytest.mark.parametrize("on_fork", ["tell", "undo"])
def test_a_regeneration_that_is_sent_twice_with_its_key_runs_once(sagas: Countermand, on_fork: str) -> None:
    model = Scripted(script=["keep:Rome"])
    chat = chat_of(sagas, model=model, on_fork=on_fork)
    chat.say("Rome, please")
    config = {"configurable": chat.before(chat.messages[1])["configurable"] | {"idempotency_key": on_fork}}
    model.script = ["keep:Roma"]
    assert chat.agent.invoke(None, config) == chat.agent.invoke(None, config)
    assert sorted([*held, *released]) == ["Roma", "Rome"]


def test_of_two_regenerations_at_once_one_remains(sagas: Countermand) -> None:
    both_running, cities = threading.Barrier(2), iter(["Rome", "Pisa", "Bari"])

    def node(_state: object) -> None:
        if (city := next(cities)) != "Rome":
            both_running.wait(60)
        keep(city)

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_fork="undo")
    graph.invoke(GO, THREAD)
    with ThreadPoolExecutor() as pool:
        list(pool.map(graph.invoke, [None] * 2, [graph.get_state(THREAD).parent_config] * 2))
    assert (len(held), sorted([*held, *released])) == (1, ["Bari", "Pisa", "Rome"])


def test_an_edited_confirmation_learns_that_the_saga_has_committed(sagas: Countermand) -> None:
    chat = chat_of(sagas, KeepOpenMiddleware(), keep_open=timedelta(minutes=5), on_fork="undo")
    for text in ("keep:Rome", "commit_transaction:"):
        chat.say(text)
    chat.edit("commit_transaction:", "")
    assert (held, "another version of this conversation" in chat.notices) == (["Rome"], True)


def test_the_later_calls_of_a_block_stay_with_its_turn(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    with sagas.transaction():
        chat.say("")
        keep("Bonn")
    start = chat.agent.get_state(chat.thread).config
    chat.say("keep:Rome")
    chat.say("keep:Paris", start)
    assert held == ["Bonn", "Paris"]


def test_a_fork_that_cannot_start_revokes_nothing(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    for text in ("keep:Bonn keep_if_approved:Pisa", "keep:Rome"):
        chat.say(text)
    with pytest.raises(SagaRolledBack):
        chat.regenerate(chat.messages[3])
    assert held == ["Rome"]


def test_a_deleted_checkpoint_does_not_make_the_past_another_branch(sagas: Countermand) -> None:
    chat = chat_of(sagas, on_fork="undo")
    for text in ("keep:Bonn", "", "keep:Rome"):
        chat.say(text)
    start, gap = chat.before(chat.said("keep:Rome")), chat.before(chat.said(""))
    del chat.agent.checkpointer.storage["1"][""][gap["configurable"]["checkpoint_id"]]
    chat.say("keep:Paris", start)
    assert held == ["Bonn", "Paris"]


def test_a_fork_does_not_undo_the_saga_of_another_principal(sagas: Countermand) -> None:
    users = ["ada"]
    chat = chat_of(sagas, on_fork="undo", principal=lambda _: Principal(user=users[-1]))
    chat.say("keep:Rome")
    users.append("eve")
    with pytest.raises(CountermandError, match="another principal"):
        chat.edit("keep:Rome", "keep:Paris")
    assert held == ["Rome"]


def test_a_fork_is_refused_if_an_undo_is_missing(sagas: Countermand, desk: Desk) -> None:
    # Under xdist, a test runs within a module's code, so its tools are listed. With two, the name is then ambiguous.
    book_locally, _ = (
        compensable(undo=lambda call: desk.cancel(call.result), refusals=(ToolRefused,))(
            tool("book_locally", description="-")(desk.reserve)
        )
        for _ in "12"
    )
    graph = desk.agent("book_locally:Rome", tools=[book_locally], checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, on_fork="undo")
    agent.invoke(GO, THREAD)
    *_, first = agent.get_state_history(THREAD)
    with pytest.raises(CountermandError, match="pass it to Countermand"):
        agent.invoke(GO, first.config)
    assert desk.made == desk.booked == ["Rome"]


def test_a_reducer_that_only_appends_gets_the_notice_at_the_end(sagas: Countermand) -> None:
    class State(TypedDict):
        messages: Annotated[list[Any], operator.add]

    def node(state: State) -> State:
        return {"messages": [AIMessage(keep(state["messages"][0].text))]}

    builder: Any = StateGraph(State).add_node(node).add_edge(START, "node")
    graph, thread = sagas.wrap(builder.compile(InMemorySaver())), {"configurable": {"thread_id": "1"}}
    graph.invoke({"messages": [HumanMessage("Rome")]}, thread)
    messages = graph.invoke(None, graph.get_state(thread).parent_config)["messages"]
    assert ([message.text[:13] for message in messages], held) == (["Rome", "A request was", "Rome"], ["Rome"])


@pytest.mark.parametrize(
    ("slow", "stops_at", "fast", "left"),
    [
        pytest.param("keep:flight", 3, "keep:taxi", ["taxi"], id="after its effect"),
        pytest.param("keep:flight", 1, "keep:taxi", ["taxi", "flight"], id="before its effect"),
        pytest.param("", 1, "keep:taxi", ["taxi"], id="without an effect"),
        pytest.param("keep_if_approved:flight", 1, "keep:taxi", ["taxi", "flight"], id="the slow one asks"),
        pytest.param("keep:flight", 1, "keep:taxi keep_if_approved:tip", ["flight"], id="the fast one asks"),
    ],
)
def test_overlapping_runs_lose_no_committed_effect(
    sagas: Countermand, slow: str, stops_at: int, fast: str, left: list[str]
) -> None:
    thinking, second_ended = threading.Event(), threading.Event()

    @before_model
    def think(state: Any, _runtime: object) -> None:
        if len(state["messages"]) == stops_at and not thinking.is_set():
            thinking.set()
            second_ended.wait(60)

    def first() -> None:
        with suppress(SagaRolledBack):
            chat.agent.invoke({"messages": [slow]}, chat.thread, durability="sync")

    chat = chat_of(sagas, think, on_fork="undo")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(first)
        thinking.wait(60)
        chat.say(fast)
        second_ended.set()
    running.result()
    if "approved" in slow:
        chat.act("approve", "", 0)
    assert (held, {*held} <= {message.text for message in chat.messages}) == (left, True)
    chat.say("keep:hotel")
    chat.edit("keep:hotel", "keep:inn")
    assert held == [*left, "inn"]


def test_a_saga_that_commits_after_an_overlapping_run_has_ended_adds_its_own_messages(sagas: Countermand) -> None:
    thinking, booked = threading.Event(), threading.Event()

    @before_model
    def think(_state: object, _runtime: object) -> None:
        if not thinking.is_set():
            thinking.set()
            booked.wait(60)

    chat = chat_of(sagas, think)
    with ThreadPoolExecutor() as pool:
        chatting = pool.submit(chat.agent.invoke, {"messages": [""]}, chat.thread, durability="exit")
        thinking.wait(60)
        with sagas.transaction():
            chat.say("keep:Rome")
            booked.set()
            chatting.result()
    assert "Rome" in [message.text for message in chat.messages]


def test_runs_that_do_not_overlap_list_no_checkpoints_and_their_marks_sort_first(sagas: Countermand) -> None:
    listed: list[object] = []

    class Saver(InMemorySaver):
        @override
        def list(self, config: Any, **options: Any) -> Any:
            if not config["configurable"].get("checkpoint_ns"):
                listed.append(config)
            return super().list(config, **options)

    saver = Saver()
    chat = Chat(sagas.wrap(create_agent(Obedient(script=()), [keep], checkpointer=saver)))
    for text in ("", "keep:Rome", "", "keep:Pisa", "keep:Bari"):
        chat.say(text)

    assert (held, listed) == (["Rome", "Pisa", "Bari"], [])
    (first,) = saver.list(chat.thread, limit=1)
    newest = max(saver.list(chat.thread), key=lambda saved: saved.checkpoint["id"])
    assert first.config == newest.config == chat.agent.get_state(chat.thread).config


def test_a_run_without_a_write_loads_its_checkpoint_once(sagas: Countermand) -> None:
    reads: list[dict[str, str]] = []

    class Saver(InMemorySaver):
        @override
        def get_tuple(self, config: Any) -> Any:
            reads.append(config["configurable"])
            return super().get_tuple(config)

    chat = Chat(sagas.wrap(create_agent(Obedient(script=()), [keep], checkpointer=Saver())))
    chat.say("keep:Rome")
    earlier = chat.messages
    reads.clear()

    result = chat.agent.invoke({"messages": [""]}, {"configurable": chat.thread["configurable"] | {"user": "ada"}})

    # A checkpointer may keep each user's threads apart.
    assert [read.get("user") for read in reads if not read.get("checkpoint_ns")] == ["ada"]
    assert result["messages"][:-2] == earlier


_TURN = st.lists(st.sampled_from(["keep", "keep", "keep_if_approved", "!"]), max_size=3)
_ACTION = st.tuples(st.sampled_from(["say", "say", "edit", "regenerate", "approve"]), _TURN, st.integers(0, 9))


def test_the_far_side_holds_exactly_the_effects_of_the_current_branch(
    sagas: Countermand, request: pytest.FixtureRequest
) -> None:
    examples = 150 if request.config.getoption("--full") else 6

    @settings(
        max_examples=examples, deadline=None, suppress_health_check=[HealthCheck.too_slow], phases=[Phase.generate]
    )
    @given(st.lists(_ACTION, min_size=4, max_size=7))
    def holds(actions: list[tuple[str, list[str], int]]) -> None:
        held.clear()
        chat = chat_of(sagas, on_fork="undo")
        for no, (action, calls, place) in enumerate(actions):
            text = " ".join(call if call == "!" else f"{call}:{no}.{index}" for index, call in enumerate(calls))
            with suppress(LookupError, SagaRolledBack):
                chat.act(action, text, place)
            assert sorted(held) == chat.known_effects

    holds()


def test_an_edit_under_a_daily_limit_undoes_nothing_before_a_shipped_order(sagas: Countermand) -> None:
    @compensable(
        undo=release,
        undoable=lambda call: call.result != "shipped",
        price=lambda _: Money(amount=1, currency="eur"),
        alternatives=[],
        refusals=(ToolRefused,),
    )
    def buy(what: str) -> str:
        held.append(what)
        return what

    graph = create_agent(Obedient(script=()), [buy], checkpointer=InMemorySaver())
    with Countermand(buy, name=uuid.uuid4().hex, settings=sagas.settings) as shop:
        chat = Chat(shop.wrap(graph, on_fork="undo", policy=Policy(limits=Limits(day=Limit(count=1000)))))
        for what in ("deposit", "shipped", "desk"):
            chat.say(f"buy:{what}")

        with pytest.raises(CountermandError, match="can no longer be undone"):
            chat.edit("buy:deposit", "buy:sofa")

    assert held == ["deposit", "shipped"]


def test_a_thread_of_plain_dicts_gets_its_notice_as_a_dict(sagas: Countermand, desk: Desk) -> None:
    class Plain(TypedDict):
        messages: Annotated[list[dict[str, str]], operator.add]

    def book(state: Plain) -> None:
        for what in state["messages"][-1]["content"].split():
            desk.book(what)

    agent = sagas.wrap(StateGraph(Plain).add_node(book).add_edge(START, "book").compile(InMemorySaver()))
    with pytest.raises(ToolException):
        agent.invoke({"messages": [{"role": "user", "content": "flight car"}]}, THREAD)

    state = agent.invoke({"messages": [{"role": "user", "content": "bus"}]}, THREAD)

    assert [message["role"] for message in state["messages"]] == ["user", "assistant", "user"]
    assert desk.booked == ["bus"]


@pytest.mark.parametrize(("decision", "made"), [("approve", ["table", "table"]), ("reject", ["table"])])
def test_an_edit_asks_before_a_call_that_a_later_message_may_have_cancelled(sagas, desk, decision, made):
    @compensable(undo=lambda call: desk.cancelled.remove(desk.made.index(call.args["what"])))
    def cancel(what: str) -> None:
        desk.cancelled.append(desk.made.index(what))

    agent = sagas.wrap(create_agent(Obedient(script=[]), [desk.book, cancel], checkpointer=InMemorySaver()))
    agent.invoke({"messages": [""]}, THREAD)
    before_booking = agent.get_state(THREAD).config
    agent.invoke({"messages": ["book:table"]}, THREAD)
    agent.invoke({"messages": ["cancel:table"]}, THREAD)

    (question,) = agent.invoke({"messages": ["book:table"]}, before_booking)["__interrupt__"]
    assert desk.booked == []
    agent.invoke(Command(resume={question.id: {"decisions": [{"type": decision}]}}), THREAD)

    assert desk.made == made
    assert desk.booked == made[1:]
