"""A recorded saga of a graph is a test: it touches nothing, and fails at the first step that differs."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from langchain.agents import create_agent
from langchain_core.tools import ToolException, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt
from temporalio.client import Client

from countermand import Countermand, CountermandError, Limit, Limits, Money, Policy, compensable
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.applications import KEY, Model, Shop
from tests.integration.testing.replay.recording import ALL, recorded, saved
from tests.support.own_graphs import settings_for

LOOKED_UP: list[str] = []


@tool
def look_up(item: str) -> str:
    """An undeclared tool at the top level of a module."""
    LOOKED_UP.append(item)
    return item


@pytest.fixture
def shop() -> Shop:
    return Shop()


def agent_of(sagas: Countermand, shop: Shop, **options: Any) -> Any:
    agent = create_agent(Model(shop=shop), shop.tools(**options), checkpointer=InMemorySaver())
    return sagas.wrap(agent, policy=Policy(limits=Limits(saga=Limit(money=Money(amount=1_000, currency="eur")))))


def graph_of(sagas: Countermand, node: Callable[..., Any]) -> Any:
    return sagas.wrap(StateGraph(MessagesState).add_node("work", node).add_edge(START, "work").compile(InMemorySaver()))


async def test_a_replay_calls_no_model_no_tool_and_no_undo(sagas: Countermand, shop: Shop) -> None:
    agent = agent_of(sagas, shop)
    path = await recorded(sagas, agent, "hello:there", "search:a quote:a book:flight+book:hotel book:car")
    assert {"search", "quote", "price", "undo 41", "undo 42"} <= {*shop.log}
    shop.log.clear()

    replay_bundle(agent, path, recorded=ALL)

    assert shop.log == []
    assert "hello:there" in path.read_text()
    assert [secret for secret in (KEY, "letmein") if secret in path.read_text()] == []


async def test_a_replay_supplies_a_store_as_langgraphs_server_does(sagas: Countermand, shop: Shop) -> None:
    (book,) = (each for each in shop.tools() if each.name == "book")

    def remember_and_book(_state: object) -> None:
        get_store().put(("users",), "ada", {"likes": "flights"})
        book.invoke({"item": "flight"})

    graph = graph_of(sagas, remember_and_book)
    path = await recorded(sagas, graph.copy({"store": InMemoryStore()}), "go")
    shop.log.clear()

    replay_bundle(graph, path, recorded=ALL)

    assert shop.log == []


@pytest.mark.nightly
async def test_real_tools_get_their_own_ids_after_an_approval(sagas: Countermand, shop: Shop) -> None:
    agent, approve = agent_of(sagas, shop), Command(resume={"decisions": [{"type": "approve"}]})
    path = await recorded(sagas, agent, "book:flight mail:last", approve)
    shop.log.clear()

    replay_bundle(agent, path, recorded=ALL)
    replay_bundle(agent, path, recorded=["*", "!*"])

    assert [line for line in shop.log if line != "price"] == ["book flight", 'mail {"id": 42}', "undo 42"]


@pytest.mark.nightly
async def test_a_served_turn_is_replayed_without_its_worker(sagas: Countermand, shop: Shop) -> None:
    agent = agent_of(sagas, shop)
    turn = await sagas.chat(sagas.serve(agent, name="shop")).asay("book:flight book:car")
    path = await saved(sagas, turn.saga.id)
    shop.log.clear()

    replay_bundle(agent, path, recorded=ALL)

    assert (turn.saga.state, shop.log) == ("compensated", [])


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("status", "ending"), [(409, "compensated"), (503, "needs_attention")])
async def test_a_replay_judges_a_wrapped_error_by_its_cause(sagas: Countermand, status: int, ending: str) -> None:
    @compensable(undo=lambda _: None, refusals=(httpx.HTTPStatusError,))
    def book() -> None:
        request = httpx.Request("POST", "https://shop.example/hidden-by-the-wrapper")
        try:
            httpx.Response(status, request=request).raise_for_status()
        except httpx.HTTPStatusError:
            raise ToolException("not booked") from None

    def work(_state: object) -> None:
        with suppress(ToolException):
            book()

    graph = graph_of(sagas, work)
    path = await recorded(sagas, graph, "go")

    replay_bundle(graph, path, ending=ending, recorded=ALL)

    assert "hidden-by-the-wrapper" not in path.read_text()


@pytest.mark.nightly
async def test_an_incident_fails_its_test_until_it_is_repaired(sagas: Countermand, shop: Shop) -> None:
    broken, repaired = agent_of(sagas, shop, refusals=()), agent_of(sagas, shop)
    path = await recorded(sagas, broken, "book:flight book:car")
    assert 'ending="compensated"' in path.with_suffix(".py").read_text()

    with pytest.raises(AssertionError, match=r"-compensated\n *\+needs_attention"):
        replay_bundle(broken, path, ending="compensated", recorded=ALL)
    with pytest.raises(AssertionError, match=r"no further response(?s:.*)--record-again"):
        replay_bundle(repaired, path, ending="compensated", recorded=ALL)
    replay_bundle(repaired, path, ending="compensated", record=True, recorded=ALL)
    shop.log.clear()
    replay_bundle(repaired, path, ending="compensated", recorded=ALL)

    assert shop.log == []
    with pytest.raises(AssertionError, match=r"\+needs_attention"):
        replay_bundle(broken, path, ending="compensated", recorded=ALL)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("items", "difference"),
    [
        (["flight", "hostel"], r'is not called(?s:.*)-    "item": "hotel"\n  \+    "item": "hostel"'),
        (["hotel", "flight"], r"the steps differ(?s:.*)\+book\(item='hotel'\): done\n   book\(item='flight'"),
        (["flight"], r"message 2: 'yes'\nbook\(item='hotel'\) is not called"),
        (["flight", "hotel", "hotel"], r"the steps differ(?s:.*)\+book\(item='hotel'\): done"),
        (["flight", "hotel", "raise"], r"raises KeyError(?s:.*)\+book\(item='flight'\): done; undo: done"),
    ],
)
async def test_a_difference_is_shown_at_its_step(
    sagas: Countermand, shop: Shop, items: list[str], difference: str
) -> None:
    book, booked = shop.tools()[2], ["flight", "hotel"]

    def work(_state: MessagesState) -> None:
        interrupt("Go ahead?")
        for item in booked:
            book.invoke({"item": {"raise": {}}.get(item, {item: item})[item]})

    graph = graph_of(sagas, work)
    path = await recorded(sagas, graph, "A trip", Command(resume="yes"))
    booked[:] = items

    with pytest.raises(AssertionError, match=difference):
        replay_bundle(graph, path, recorded=ALL)


@pytest.mark.nightly
async def test_a_node_that_streams_and_calls_tools_itself_is_replayed(sagas: Countermand, shop: Shop) -> None:
    (search, _, book, _), model, searches = shop.tools(), Model(shop=shop, cache=False), ["flight", "hotel"]

    def work(state: MessagesState) -> None:
        found = [search.invoke({"item": item})[:12] for item in searches]
        book.invoke({"item": found[0] + "".join(chunk.text for chunk in model.stream(state["messages"]))})

    graph = graph_of(sagas, work)
    path = await recorded(sagas, graph, "book:flight")
    shop.log.clear()

    replay_bundle(graph, path, tools=[search], recorded=ALL)
    assert shop.log == []
    replay_bundle(graph, path, recorded=["*", "!search"])
    assert shop.log == ["search", "search"]
    searches.pop()
    with pytest.raises(AssertionError, match=r"search\(item='hotel'\) is not called"):
        replay_bundle(graph, path, tools=[search], recorded=ALL)
    with pytest.raises(CountermandError, match="recorded has '!bok'"):
        replay_bundle(graph, path, recorded=["*", "!bok"])
    with pytest.raises(CountermandError, match="not wrapped"):
        replay_bundle(create_agent(model, [book]), path, recorded=ALL)


async def test_an_undeclared_tool_that_a_replay_cannot_find_does_not_run(sagas: Countermand, shop: Shop) -> None:
    search, _, book, _ = shop.tools()
    namesake = shop.tools()[0]

    def work(_state: MessagesState) -> None:
        book.invoke({"item": look_up.invoke({"item": "flight"})})
        search.invoke({"item": "hotel"})

    graph = graph_of(sagas, work)
    path = await recorded(sagas, graph, "go")
    shop.log.clear()
    LOOKED_UP.clear()

    with pytest.raises(AssertionError, match=r"^test_it.json: search was not called: (?s:.*) tools=\[...\]"):
        replay_bundle(graph, path, tools=[look_up, namesake], recorded=ALL)
    replay_bundle(graph, path, tools=[look_up, search], recorded=ALL)

    assert (shop.log, LOOKED_UP) == ([], [])
    assert (search.metadata, look_up.invoke({"item": "car"}), LOOKED_UP) == (None, "car", ["car"])


async def test_nothing_is_recorded_without_the_setting(temporal_local: Client, tmp_path: Path, shop: Shop) -> None:
    async with Countermand(name="unrecorded", settings=settings_for(temporal_local, tmp_path)) as sagas:
        with pytest.raises(CountermandError, match="set COUNTERMAND_RECORD_RUNS=1"):
            await recorded(sagas, agent_of(sagas, shop), "book:flight")
