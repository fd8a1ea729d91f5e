"""A read that is not a step still has its timeout and its retries."""

import asyncio
import sqlite3
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool

from countermand import Countermand, Settings, ToolRefused, ToolUnavailable, read_only
from tests.support.own_graphs import GO, Desk, Scripted

Run = Callable[[Any], Awaitable[Any]]


@pytest.fixture(params=["invoke", "ainvoke"])
def run(request: pytest.FixtureRequest) -> Run:
    async def run(graph: Any) -> Any:
        return await (asyncio.to_thread(graph.invoke, GO) if request.param == "invoke" else graph.ainvoke(GO))

    return run


def failing_read(errors: list[Exception], **options: Any) -> Any:
    @read_only(**options)
    @tool
    def weather() -> str:
        """Read the forecast."""
        if errors:
            raise errors.pop(0)
        return "sunny"

    return weather


@pytest.mark.parametrize("error", [ToolUnavailable("503"), ConnectionResetError()])
async def test_a_failed_read_is_retried_and_the_booking_stays(
    sagas: Countermand, desk: Desk, run: Run, error: Exception
) -> None:
    state = await run(sagas.wrap(desk.agent("book:flight", "weather:", tools=[failing_read([error])])))

    assert (desk.booked, state["messages"][-2].text) == (["flight"], "sunny")


async def test_the_graph_gets_the_exception_of_the_last_attempt(sagas: Countermand, desk: Desk, run: Run) -> None:
    errors: list[Exception] = [OSError("first"), OSError("second"), OSError("third")]
    weather = failing_read(errors, max_attempts=2)

    with pytest.raises(OSError, match="second"):
        await run(sagas.wrap(desk.agent("book:flight", "weather:", tools=[weather])))

    assert desk.booked == []


async def test_a_refusal_goes_to_the_model_without_a_retry(sagas: Countermand, desk: Desk, run: Run) -> None:
    weather = failing_read([ToolRefused("unknown city")])

    state = await run(sagas.wrap(desk.agent("book:flight", "weather:", tools=[weather])))

    assert (desk.booked, state["messages"][-2].text) == (["flight"], "unknown city")


@pytest.mark.parametrize("optional", [None, False], ids=["local", "step"])
async def test_a_blocked_read_is_abandoned_at_its_timeout(
    sagas: Countermand, desk: Desk, run: Run, optional: Any
) -> None:
    released = threading.Event()
    answers = iter(["late", "in time"])

    @read_only(timeout=timedelta(seconds=1), optional=optional)
    def search() -> str:
        answer = next(answers)
        if answer == "late":
            released.wait(60)
        return answer

    state = await run(sagas.wrap(desk.agent("search:", tools=[search])))
    released.set()

    assert state["messages"][-2].text == "in time"


async def test_a_read_that_has_called_an_effect_is_not_retried(sagas: Countermand, desk: Desk, run: Run) -> None:
    @read_only
    def delegate() -> str:
        desk.book("flight")
        raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        await run(sagas.wrap(desk.agent("delegate:", tools=[delegate])))

    assert (desk.made, desk.booked) == (["flight"], [])


async def test_a_retried_read_needs_no_server(run: Run, tmp_path: Path) -> None:
    offline = Countermand(name="offline", settings=Settings(temporal_host="127.0.0.1:1", state_folder=tmp_path))
    agent: Any = create_agent(Scripted(script=["weather:"]), [failing_read([ToolUnavailable("503")])])

    with closing(offline):
        state = await run(offline.wrap(agent))

    assert state["messages"][-2].text == "sunny"


def test_a_read_without_a_timeout_runs_in_the_thread_of_its_caller(sagas: Countermand) -> None:
    with closing(sqlite3.connect(":memory:")) as database:

        @read_only
        def count() -> int:
            return database.execute("SELECT 7").fetchone()[0]

        with sagas.transaction():
            assert count() == 7
