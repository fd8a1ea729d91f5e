"""A conversation of several messages is one test, and the generated tests catch bugs in tools, undos and routing."""

import asyncio
import runpy
import uuid
from contextlib import closing
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_config
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import get_runtime
from langgraph.types import Command, interrupt

from countermand import (
    Countermand,
    CountermandError,
    Policy,
    Principal,
    ToolRefused,
    compensable,
    irreversible,
    read_only,
)
from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.runtime.databases import open_checkpoints
from countermand.saga.policy.approvals import decide_approval, pending_approvals
from countermand.testing import InjectedFault, ScriptedModel, ScriptStep, check, until, writes_in
from countermand.testing.replay.bundle import load_bundle
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.applications import Hotel, Model, Shop
from tests.integration.testing.replay.recording import ALL, THREAD, recorded, saved
from tests.support.own_graphs import chain


def run_generated_tests(graph: Any, path: Path, hotel: Hotel) -> None:
    def replay(_name: str, bundle: Path, **options: Any) -> None:
        replay_bundle(graph, bundle, **options)

    tests = runpy.run_path(str(path.with_suffix(".py")))
    tests["test_conversation"](replay, hotel.state)
    for write in writes_in(path):
        tests["test_rollback_after"](replay, hotel.state, write)


BUGS = {
    "forgets to save": r"message 2: 'book:suite'\nthe providers' state differs after book\(item='suite'\)",
    "takes two rooms": r"-state.rooms: changed by -1\n  \+state.rooms: changed by -2",
    "saves another price": r'\+state.rows: added=\["suite", 81',
    "an early undo does nothing": r"the undo of book\(item='suite'\) has not restored",
    "loses its tool": r"book\(item='suite'\) is not called; .*book is not a valid tool",
    "routes wrongly": r"message 1: 'greet:Ada'\n(?s:.*)-desk/model(?s:.*)\+complaints/model",
}


@pytest.mark.nightly
async def test_the_generated_tests_catch_each_bug(sagas: Countermand) -> None:
    hotel = Hotel()
    graph = sagas.wrap(hotel.agent())
    path = await recorded(sagas, graph, "greet:Ada", "book:suite", "book:single book:attic", "book:double")
    rows = hotel.rows.copy()

    run_generated_tests(graph, path, hotel)
    assert (writes_in(path), hotel.rows) == (["1-book", "2-book", "4-book"], rows)

    for bug, failure in BUGS.items():
        broken = Hotel(bug)
        with pytest.raises(AssertionError, match=failure):
            run_generated_tests(Countermand(name="hotel").wrap(broken.agent()), path, broken)


async def test_no_real_tool_runs_without_a_state(sagas: Countermand) -> None:
    hotel = Hotel()
    graph = sagas.wrap(hotel.agent())
    path = await recorded(sagas, graph, "book:suite")

    for record in (False, True):
        with pytest.raises(CountermandError, match="no tool has run"):
            replay_bundle(graph, path, record=record)
    replay_bundle(graph, path, recorded=ALL, record=True)

    assert hotel.made == ["suite"]


async def test_a_model_that_fails_replaces_no_bundle(sagas: Countermand) -> None:
    hotel = Hotel()
    path = await recorded(sagas, sagas.wrap(hotel.agent()), "book:suite")
    before = path.read_text()
    unauthorized = sagas.wrap(create_agent(ScriptedModel(steps=(ScriptStep(error=401),)), []))

    with pytest.raises(AssertionError, match="was not recorded"):
        replay_bundle(unauthorized, path, state=hotel.state, record=True)

    assert path.read_text() == before


def decided(kind: str, **fields: object) -> Command[Any]:
    return Command(resume={"decisions": [{"type": kind, **fields}]})


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("form", ["structured", "text", "LangChain's"])
async def test_each_decision_goes_to_its_own_call(sagas: Countermand, form: Any) -> None:
    hotel = Hotel()
    edit = decided("edit", edited_action={"name": "book", "args": {"item": "twin"}})
    answers: list[Any] = [decided("reject"), decided("approve")]
    if form == "LangChain's":
        graph = sagas.wrap(hotel.agent(HumanInTheLoopMiddleware({"book": True})))
    else:
        graph = sagas.wrap(hotel.agent(approval="always"), approvals=form)
    if form == "text":
        answers = [Command(resume=text) for text in ("no", "what does it cost?", "yes")]
    path = await recorded(sagas, graph, "book:suite book:single", *answers, "book:double", edit, "book:unanswered")

    replay_bundle(graph, path, state=hotel.state)
    assert hotel.made == ["single", "twin"] * 2

    with pytest.raises(AssertionError, match=r"book\(item='suite'\) is called, and is not recorded"):
        replay_bundle(Countermand(name="hotel").wrap(hotel.agent()), path, state=hotel.state)


@pytest.mark.nightly
@pytest.mark.parametrize("four_eyes", [False, True])
@pytest.mark.parametrize("is_served", [False, True])
async def test_the_decisions_of_the_inbox_are_replayed(sagas: Countermand, is_served: bool, four_eyes: bool) -> None:
    hotel = Hotel()
    ada = Principal(user="ada")
    options: dict[str, Any] = {} if is_served else {"approvals": "inbox", "principal": ada}
    agent = hotel.agent(approval="always", alternatives=["item"])
    graph = sagas.wrap(agent, policy=Policy(four_eyes=four_eyes), **options)
    client = await sagas.client()

    async def talk() -> None:
        chat = sagas.chat(sagas.serve(graph, name="hotel"), session=name, principal=ada) if is_served else None
        for text in ("greet:Ada", "book:suite book:single"):
            await (
                chat.asay(text) if chat else graph.ainvoke({"messages": [text]}, {"configurable": {"thread_id": name}})
            )

    async def has_decided_all() -> bool:
        for request in (await pending_approvals(client)).requests:
            if request.tool == "book" and "item" in request.args:
                await decide_approval(client, request.id, granted=request.args["item"] == "single", by="olga")
        with closing(open_checkpoints(sagas.settings)) as store:
            return bool(hotel.made) and read_conversation(store, name)[-1].reply == "Done."

    name = uuid.uuid4().hex
    await asyncio.gather(talk(), until(has_decided_all))
    path = await saved(sagas, name)

    replay_bundle(graph, path, state=hotel.state)

    assert (len(load_bundle(path).messages), hotel.made) == (2, ["single", "single"])


@pytest.mark.nightly
async def test_a_chat_that_waits_in_an_interrupt_is_one_test(sagas: Countermand) -> None:
    hotel = Hotel()
    book = hotel.booking()
    question = ["Anything else?"]

    def act(state: MessagesState) -> None:
        book.invoke({"item": state["messages"][-1].text})

    def listen(_state: MessagesState) -> dict[str, Any]:
        return {"messages": [interrupt(question[0])]}

    builder: Any = StateGraph(MessagesState)
    builder.add_sequence([act, listen]).add_edge(START, "act").add_edge("listen", "act")
    chat = sagas.wrap(builder.compile(InMemorySaver()), on_interrupt="commit")
    path = await recorded(sagas, chat, "suite", Command(resume="single"))
    hotel.made.clear()

    report = check(chat, path, state=hotel.state, faults=[InjectedFault.ROLLBACK])
    assert hotel.made == ["suite", "single", "suite", "suite", "single"]
    assert not any(run.notes for run in report.runs)

    hotel.made.clear()
    question[0] = "Which room shall I cancel?"
    with pytest.raises(AssertionError, match=r"-Anything else\?\n  \+Which room"):
        replay_bundle(chat, path, state=hotel.state)
    assert hotel.made == ["suite"]


async def test_a_replay_gets_a_dict_in_the_config_and_answers_a_subgraph_without_checkpoints(
    sagas: Countermand,
) -> None:
    def ask(_state: MessagesState) -> dict[str, Any]:
        role = get_config().get("configurable", {})["user"]["role"]
        return {"messages": [("ai", f"{role} says {interrupt('Sure?')}")]}

    def delegate(state: MessagesState) -> object:
        return chain(ask, checkpointer=False).invoke(state)

    graph = sagas.wrap(chain(delegate, checkpointer=InMemorySaver()))
    config: Any = {"configurable": {"thread_id": "1", "user": {"role": "staff"}, "connection": {"to": object()}}}
    for given in ({"messages": ["Hello"]}, Command(resume="yes")):
        await graph.ainvoke(given, config)
    path = await saved(sagas, "1")

    replay_bundle(graph, path, recorded=ALL)

    last = load_bundle(path).messages[-1]
    assert (last.reply, "connection" in last.configurable) == ("staff says yes", False)


async def test_a_conversation_begins_with_its_thread_and_ends_with_the_named_saga(sagas: Countermand) -> None:
    book = Hotel().agent()
    await recorded(sagas, sagas.wrap(book), "greet:earlier")
    restarted = sagas.wrap(book.copy({"checkpointer": InMemorySaver()}))
    await recorded(sagas, restarted, "greet:Ada", "book:suite")
    report = await sagas.areport(restarted, THREAD)
    assert report is not None
    await recorded(sagas, restarted, "book:single")

    bundle = load_bundle(await saved(sagas, report.id))

    assert [message.title for message in bundle.messages] == ["'greet:Ada'", "'book:suite'"]


async def test_two_tenants_with_one_thread_id_have_separate_recordings(sagas: Countermand) -> None:
    agent = Hotel().agent()
    ada, bob = (
        sagas.wrap(agent.copy({"checkpointer": InMemorySaver()}), principal=Principal(tenant=name))
        for name in ("ada", "bob")
    )
    for graph, text in (ada, "greet:Ada"), (bob, "greet:Bob"), (ada, "book:suite"):
        await graph.ainvoke({"messages": [text]}, THREAD)
    report = await sagas.areport(ada, THREAD)
    assert report is not None

    bundle = load_bundle(await saved(sagas, report.id))

    assert [message.title for message in bundle.messages] == ["'greet:Ada'", "'book:suite'"]
    with pytest.raises(CountermandError, match="several conversations are named '1'"):
        await saved(sagas, "1")


@pytest.mark.nightly
async def test_an_earlier_irreversible_call_excuses_no_undo(sagas: Countermand) -> None:
    bank = {"balance": 100}

    def debit(item: str) -> None:
        """Debit the account."""
        bank["balance"] -= int(item)

    tools = [
        irreversible(approval="never", refusals=())(tool("pay")(debit)),
        compensable(undo=lambda _: None, refusals=())(tool("hold")(debit)),
    ]
    graph = sagas.wrap(create_agent(Model(shop=Shop()), tools, checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "pay:5", "hold:10")

    with pytest.raises(AssertionError, match="the undo of hold"):
        replay_bundle(graph, path, state=lambda: bank, fault="hold:rollback")


@pytest.mark.nightly
async def test_a_rejected_call_stays_rejected_if_the_model_rewords_it(sagas: Countermand) -> None:
    hotel = Hotel()
    book = hotel.booking(approval="always")

    def asking_for(item: str) -> Any:
        model = ScriptedModel.calling("book", {"item": item})
        return sagas.wrap(create_agent(model, [book], checkpointer=InMemorySaver()))

    path = await recorded(sagas, asking_for("suite"), "A room", decided("reject"))

    replay_bundle(asking_for("Suite"), path, state=hotel.state, record=True)

    assert "Suite" in path.read_text()
    assert hotel.made == []


async def test_no_iterator_is_consumed_before_the_graph_gets_it(sagas: Countermand) -> None:
    seen: list[str] = []

    def rows() -> Any:
        """Return a cursor."""
        return {"cursor": iter(["row"])}

    def cursor() -> Any:
        return iter(["row"])

    write = compensable(undo=lambda _: None, refusals=(ToolRefused,))
    tools: list[Any] = [tool("undeclared")(rows), read_only(tool("read")(rows)), write(rows), write(cursor)]

    def act(_state: MessagesState) -> None:
        runtime: Any = get_runtime()
        seen.extend(runtime.context["upload"])
        for each in tools:
            result = each.invoke({})
            seen.extend(result["cursor"] if isinstance(result, dict) else result)

    builder: Any = StateGraph(MessagesState)
    graph = sagas.wrap(builder.add_node(act).add_edge(START, "act").compile())
    await graph.ainvoke({"messages": []}, context={"upload": StringIO("line")})

    assert seen == ["line", "row", "row", "row", "row"]
