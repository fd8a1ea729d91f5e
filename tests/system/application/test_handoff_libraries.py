"""Graphs of ``langgraph-swarm`` and ``langgraph-supervisor``, whose models make parallel calls, on a real server."""

import asyncio
from collections.abc import Generator
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from langgraph_supervisor import create_supervisor
from langgraph_swarm import create_handoff_tool, create_swarm
from temporalio.client import Client

from countermand import Countermand, SagaRolledBack, SagaState
from tests.support.models.agency import Diligent
from tests.support.own_graphs import GO, NO_REDIS, THREAD, Desk, Scripted, asks, says, settings_for

# The supervisor is built with ``create_react_agent``.
pytestmark = pytest.mark.filterwarnings("ignore::langgraph.warnings.LangGraphDeprecationWarning")


@pytest.fixture(scope="module")
def sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    settings = settings_for(temporal_local, tmp_path_factory.mktemp("state"))
    with Countermand(name="handoffs", settings=settings.model_copy(update={"redis_url": NO_REDIS})) as sagas:
        yield sagas


def member(name: str, tools: list[Any], *duties: str) -> Any:
    return create_agent(Diligent(duties=duties), tools, name=name)


def swarm(desk: Desk) -> Any:
    front = member("front", [desk.book, create_handoff_tool(agent_name="back")], "book:flight", "transfer_to_back")
    back = member("back", [desk.book], "book:flight", "book:hotel")
    return create_swarm([front, back], default_active_agent="front")


def supervisor_that_books(desk: Desk) -> Any:
    model = Diligent(duties=["book:flight", "transfer_to_back"])
    back = member("back", [desk.book], "book:hotel")
    return create_supervisor([back], model=model, tools=[desk.book], parallel_tool_calls=True)


def supervisor_of_two(desk: Desk) -> Any:
    model = Scripted(script=["transfer_to_front: transfer_to_back:", *[""] * 8])
    members = [member("front", [desk.book], "book:flight"), member("back", [desk.book], "book:hotel")]
    return create_supervisor(members, model=model, parallel_tool_calls=True)


def supervisor_that_forgets(desk: Desk) -> Any:
    """Parallel handoffs leave the supervisor's own messages out of the state, so it books again."""
    handoffs = [call for name in ("front", "back") for call in asks(f"transfer_to_{name}").tool_calls]
    model = says(asks("book", what="flight"), AIMessage("", tool_calls=handoffs), asks("book", what="flight"), "Done.")
    members = [member("front", []), member("back", [desk.book], "book:hotel")]
    return create_supervisor(members, model=model, tools=[desk.book], parallel_tool_calls=True)


TEAMS = [swarm, supervisor_that_books, supervisor_of_two]


async def test_a_supervisor_that_forgets_books_as_often_as_without_a_saga(sagas: Countermand) -> None:
    desk = Desk()

    await sagas.wrap(supervisor_that_forgets(desk).compile(), undeclared="refuse").ainvoke(GO)

    assert sorted(desk.made) == desk.booked == ["flight", "flight", "hotel"]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("approval", ["never", "always"])
@pytest.mark.parametrize("team", TEAMS)
async def test_each_item_is_booked_once(sagas: Countermand, team: Any, approval: str, is_async: bool) -> None:
    desk = Desk(approval=approval)
    graph = sagas.wrap(team(desk).compile(InMemorySaver()), undeclared="refuse")

    async def run(given: object) -> Any:
        return await (graph.ainvoke(given, THREAD) if is_async else asyncio.to_thread(graph.invoke, given, THREAD))

    result = await run(GO)
    while questions := result.get("__interrupt__"):
        result = await run(Command(resume={questions[0].id: {"decisions": [{"type": "approve"}]}}))

    assert result.report.state is SagaState.COMMITTED
    assert sorted(desk.made) == desk.booked == ["flight", "hotel"]


@pytest.mark.parametrize("team", TEAMS)
async def test_a_served_team_books_each_item_once(sagas: Countermand, team: Any) -> None:
    desk = Desk()

    await sagas.arun_batch(["A trip"], graph=sagas.serve(team(desk).compile(), name=team.__name__), again=True)

    assert sorted(desk.made) == desk.booked == ["flight", "hotel"]


@pytest.mark.parametrize("team", TEAMS)
async def test_a_rollback_lists_no_handoff_as_an_effect(sagas: Countermand, team: Any) -> None:
    desk = Desk()
    graph = sagas.wrap(team(desk).compile(), check=lambda _state, _report: False)

    with pytest.raises(SagaRolledBack) as raised:
        await graph.ainvoke(GO)

    assert raised.value.report.cause is not None
    assert (len(desk.made), desk.booked, raised.value.report.cause.undeclared) == (2, [], ())
