"""Whatever LangGraph runs again gets the recorded result, and not a second effect."""

import asyncio
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta
from itertools import count
from typing import Any

import pytest
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.func import entrypoint, task
from langgraph.types import Command, RetryPolicy, interrupt

from countermand import Countermand, CountermandError, SagaRolledBack, SagaState, compensable, irreversible
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, chain

YES: Any = Command(resume="yes")
AT_ONCE = RetryPolicy(initial_interval=0, jitter=False)


@tool(description="Ask the user.")
def ask(what: str) -> str:
    return interrupt(what)


@pytest.mark.parametrize("between", ["nothing", "update", "fork"])
@pytest.mark.parametrize("nested", [False, True])
def test_a_node_that_is_resumed_repeats_no_effect(sagas: Countermand, desk: Desk, between: str, nested: bool) -> None:
    def node(_state: object) -> None:
        assert [desk.book("seat"), desk.book("seat")] == [{"number": 0}, {"number": 1}]
        interrupt("more?")
        desk.book("seat")

    graph = sagas.wrap(chain(chain(node) if nested else node, checkpointer=InMemorySaver()), on_interrupt="hold")
    with sagas.transaction() as first:
        graph.invoke(GO, THREAD)
    if between != "nothing":
        config = graph.update_state(THREAD, GO) if between == "update" else graph.get_state(THREAD).config
        with sagas.transaction():
            graph.invoke(None, config)
    with sagas.transaction() as last:
        graph.invoke(YES, THREAD)

    assert first.paused
    assert last.report is not None
    assert (last.id, last.report.state, desk.booked) == (first.id, SagaState.COMMITTED, ["seat"] * 3)


async def test_a_stream_that_is_left_at_its_interrupt_stays_open(sagas: Countermand, desk: Desk) -> None:
    async with AsyncSqliteSaver.from_conn_string(":memory:") as saver:
        agent = sagas.wrap(
            desk.agent("book:seat", "ask:ok", "book:car", tools=[ask], checkpointer=saver), on_interrupt="hold"
        )
        stream = agent.astream(GO, THREAD, stream_mode="updates")
        while "__interrupt__" not in await anext(stream):
            pass
        await stream.aclose()
        assert desk.booked == ["seat"]

        with pytest.raises(SagaRolledBack, match="no cars"):
            await agent.ainvoke(YES, THREAD)

    assert desk.cancelled == [0]


@pytest.mark.parametrize("where", ["tool", "static", "outer graph"])
def test_other_interrupts_keep_the_saga(sagas: Countermand, desk: Desk, where: str) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True, **RAISES)
    def confirm(what: str) -> dict[str, int]:
        if where != "static":
            interrupt(what)
        return desk.reserve(what)

    options: dict[str, Any] = {"interrupt_before": ["tools"]} if where == "static" else {}
    agent = sagas.wrap(desk.agent("book:seat", "confirm:room", "book:car", tools=[confirm], **options))
    graph = (sagas.wrap(chain(agent)) if where == "outer graph" else agent).copy({"checkpointer": InMemorySaver()})
    graph.invoke(GO, THREAD)
    with suppress(SagaRolledBack):
        while graph.get_state(THREAD).next:
            graph.invoke(None if where == "static" else YES, THREAD)

    assert (desk.made, desk.booked) == (["seat", "room"], [])


@pytest.mark.smoke
@pytest.mark.parametrize(("second", "booked"), [("seat", ["seat"]), ("another", [])])
@pytest.mark.parametrize("nested", [False, True])
def test_a_retried_node_never_leaves_two(
    sagas: Countermand, desk: Desk, second: str, booked: list[str], nested: bool
) -> None:
    attempts = count()

    def node(_state: object) -> None:
        if next(attempts) == 0:
            raise ConnectionError(desk.book("seat"))
        desk.book(second)

    with suppress(SagaRolledBack), sagas.transaction():
        sagas.wrap(chain(chain(node) if nested else node, retry_policy=AT_ONCE)).invoke(GO)

    assert desk.booked == booked


def test_a_block_in_a_node_is_resumed_and_retried(sagas: Countermand, desk: Desk) -> None:
    attempts = count()

    def node(_state: object) -> None:
        with sagas.transaction():
            desk.book("seat")
            interrupt("sure?")
        if next(attempts) == 0:
            raise ConnectionError

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE), on_interrupt="hold")
    for given in (GO, YES):
        graph.invoke(given, THREAD)

    assert desk.made == desk.booked == ["seat"]


def test_an_error_can_be_copied_as_a_checkpointer_or_a_task_queue_does(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(SagaRolledBack) as raised:
        sagas.wrap(desk.agent("book:seat", "book:car")).invoke(GO)

    copied = deepcopy(raised.value)

    assert (str(copied), copied.report) == (str(raised.value), raised.value.report)


def test_new_input_rolls_an_interrupted_run_back_for_good(sagas: Countermand, desk: Desk) -> None:
    options: dict[str, Any] = {"tools": [ask], "checkpointer": InMemorySaver()}
    agent = sagas.wrap(desk.agent("book:seat", "ask:ok book:meal", "book:room", **options), on_interrupt="hold")
    agent.invoke(GO, THREAD)
    older = agent.get_state(THREAD).config

    messages = sagas.wrap(desk.agent("book:bike", **options), on_interrupt="hold").invoke(GO, THREAD)["messages"]
    with pytest.raises(SagaRolledBack, match="new input"):
        agent.invoke(YES, older)

    assert desk.booked == ["bike"]
    assert [message.type for message in messages[3:8]] == ["ai", "tool", "tool", "ai", "human"]
    assert "Undone: book" in messages[6].text


async def test_two_resumes_at_once_book_once(sagas: Countermand, desk: Desk) -> None:
    middleware: list[Any] = [HumanInTheLoopMiddleware({"book": True})]
    agent = sagas.wrap(desk.agent("book:seat", middleware=middleware, checkpointer=InMemorySaver()))
    await agent.ainvoke(GO, THREAD)

    async def click() -> None:
        with suppress(CountermandError):
            await agent.ainvoke(Command(resume={"decisions": [{"type": "approve"}]}), THREAD)

    await asyncio.gather(click(), click())

    assert desk.made == desk.booked == ["seat"]


async def test_a_run_that_is_not_resumed_or_read_in_time_is_undone(sagas: Countermand, desk: Desk) -> None:
    async def undone() -> bool:
        return len(desk.cancelled) == 2

    soon = timedelta(seconds=2)
    async with Countermand(name="impatient", lease=soon, resume_within=soon, settings=sagas.settings) as impatient:
        agent = impatient.wrap(
            desk.agent("book:seat", "ask:ok", tools=[ask], checkpointer=InMemorySaver()), on_interrupt="hold"
        )
        unread = agent.astream(GO, {"configurable": {"thread_id": "2"}})
        while not desk.made:
            await anext(unread)
        await agent.ainvoke(GO, THREAD)
        await until(undone)
        await unread.aclose()

        with pytest.raises(SagaRolledBack):
            await agent.ainvoke(YES, THREAD)

    assert "Undone: book" in agent.get_state(THREAD).values["messages"][-1].text


def test_a_task_that_is_repeated_with_another_argument_has_no_second_final_effect(sagas: Countermand) -> None:
    references, sent = count(), list[int]()

    @irreversible(approval="never")
    def wire(reference: int) -> None:
        """Send money."""
        sent.append(reference)

    @task
    def pay() -> None:
        wire(next(references))

    def node(_state: object) -> None:
        pay().result()
        if sent == [0]:
            raise ConnectionError

    with pytest.raises(SagaRolledBack):
        sagas.wrap(chain(node, retry_policy=AT_ONCE)).invoke(GO)

    assert sent == [0]


async def test_a_task_that_a_failed_attempt_has_left_running_has_no_effect(sagas: Countermand, desk: Desk) -> None:
    attempts, started, booked = count(), asyncio.Event(), asyncio.Event()
    tasks: list[asyncio.Future[None]] = []

    @task
    async def book_seat(attempt: int) -> None:
        if attempt == 0:
            started.set()
            await booked.wait()
        await desk.book.ainvoke({"what": "seat"})
        booked.set()

    @entrypoint(retry_policy=AT_ONCE)
    async def trip(_given: object) -> None:
        tasks.append(asyncio.ensure_future(book_seat(attempt := next(attempts))))
        if attempt == 0:
            await started.wait()
            raise ConnectionError
        await asyncio.gather(*tasks, return_exceptions=True)

    await sagas.wrap(trip).ainvoke(GO)

    assert (desk.made, desk.booked) == (["seat"], ["seat"])
