"""An agent or a block within something else: a larger graph, a thread pool, a web framework."""

from collections.abc import Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from threading import Event
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import ContextThreadPoolExecutor
from langchain_core.tools import tool
from langchain_core.tracers.run_collector import RunCollectorCallbackHandler
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, CountermandError, Principal, SagaRolledBack, compensable
from countermand.saga import NoTransaction
from tests.support.own_graphs import GO, THREAD, Desk, chain


@pytest.mark.real_temporal
@pytest.mark.parametrize("called", [False, True])
def test_a_graph_of_agents_is_one_saga(sagas: Countermand, desk: Desk, called: bool) -> None:
    agent = sagas.wrap(desk.agent("book:seat"))

    def call(state: object) -> object:
        return agent.invoke(state)

    def fail(_state: object) -> None:
        raise LookupError

    with pytest.raises(LookupError, match="Nothing of it remains"):
        sagas.wrap(chain(call if called else agent, fail)).invoke(GO)

    assert desk.cancelled == [0]


def test_an_outer_graph_that_lost_its_checkpoints_books_once(sagas: Countermand, desk: Desk) -> None:
    graph = chain(desk.agent(), sagas.wrap(desk.agent("", "book:seat")), checkpointer=InMemorySaver())
    graph = sagas.wrap(graph)
    graph.invoke(GO, THREAD)

    graph.invoke(None, list(graph.get_state_history(THREAD))[-1].config)

    assert desk.made == desk.booked == ["seat"]


def test_the_outermost_graph_has_to_be_wrapped(sagas: Countermand, desk: Desk) -> None:
    def node(state: object) -> None:
        sagas.wrap(desk.agent("book:seat")).invoke(state)

    with pytest.raises(NoTransaction, match=r"sagas\.wrap"):
        chain(node).invoke(GO)
    with pytest.raises(NoTransaction, match=r"sagas\.wrap"), sagas.transaction():
        desk.agent("book:seat").invoke(GO)
    assert desk.made == []
    sagas.wrap(chain(node)).invoke(GO)

    assert desk.booked == ["seat"]


@pytest.mark.parametrize("in_node", [False, True])
def test_a_thread_pool_works_for_the_saga_whose_context_it_gets(sagas: Countermand, desk: Desk, in_node: bool) -> None:
    agent = sagas.wrap(desk.agent("book:room"))

    def work(_state: object) -> None:
        pool.submit(copy_context().run, agent.invoke, GO).result()
        pool.submit(copy_context().run, desk.book, "seat").result()
        raise LookupError

    with ThreadPoolExecutor(1) as pool:
        with suppress(SagaRolledBack), sagas.transaction():
            (sagas.wrap(chain(work)).invoke if in_node else work)(GO)
        with pytest.raises(NoTransaction):
            pool.submit(desk.book, "bike").result()

    assert (desk.made, desk.booked) == (["room", "seat"], [])


async def test_a_sync_dependency_can_not_hold_a_block(sagas: Countermand, desk: Desk) -> None:
    def saga() -> Generator[None]:
        with sagas.transaction():
            yield

    def outside() -> None:
        desk.book("seat")

    def inside() -> None:
        with sagas.transaction():
            desk.book("room")

    app = FastAPI()
    app.get("/outside", dependencies=[Depends(saga)])(outside)
    app.get("/inside")(inside)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as client:
        await client.get("/inside")
        with pytest.raises(NoTransaction):
            await client.get("/outside")

    assert desk.made == ["room"]


@pytest.mark.parametrize("decorator", [tool, tool("reserve"), tool(description="Book.")])
def test_decorators_in_the_other_order_still_make_steps(sagas: Countermand, desk: Desk, decorator: Any) -> None:
    outer = decorator(desk.book)

    with pytest.raises(SagaRolledBack), sagas.transaction():
        raise LookupError(outer.invoke({"what": "seat"}))

    assert (desk.cancelled, "SagaTool" in outer.description) == ([0], False)


def test_agents_of_two_tenants_share_no_saga(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:seat"), principal=Principal(tenant="globex"))

    with pytest.raises(CountermandError, match="one principal"), sagas.transaction(principal=Principal(tenant="acme")):
        agent.invoke(GO)

    assert desk.made == []


@pytest.mark.parametrize("kind", ["block", "graph"])
def test_half_of_a_background_job_is_not_committed(sagas: Countermand, desk: Desk, kind: str) -> None:
    halfway, ended, jobs = Event(), Event(), list[Future[Any]]()

    def job(_state: object) -> None:
        desk.book("debit")
        halfway.set()
        ended.wait(60)

    def in_block(_state: object) -> None:
        with sagas.transaction():
            job(GO)

    def start(_state: object) -> None:
        jobs.append(pool.submit({"block": in_block, "graph": chain(job).invoke}[kind], GO))
        halfway.wait(60)

    with ContextThreadPoolExecutor(1) as pool:
        with suppress(SagaRolledBack), sagas.transaction():
            sagas.wrap(chain(start)).invoke(GO)
        ended.set()

    assert (desk.made, desk.booked) == (["debit"], [])
    assert isinstance(jobs[0].exception(), SagaRolledBack) == (kind == "block")


def test_an_agent_does_not_act_in_another_users_saga(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:room"), principal=lambda _: Principal(user="bob"))

    def book_as_ada() -> None:
        with ContextThreadPoolExecutor(1) as pool, sagas.transaction(principal=Principal(user="ada")):
            desk.book("seat")
            pool.submit(agent.invoke, GO).exception()

    with pytest.raises(SagaRolledBack, match="another principal"):
        book_as_ada()

    assert (desk.made, desk.booked) == (["seat"], [])


def test_a_job_that_outlives_its_tool_has_sagas_of_its_own(sagas: Countermand, desk: Desk) -> None:
    agent, ended = sagas.wrap(desk.agent("book:room")), Event()

    @compensable(undo=lambda _: None)
    def enqueue() -> None:
        pool.submit(lambda: ended.wait(60) and agent.invoke(GO))

    with ContextThreadPoolExecutor(1) as pool:
        with sagas.transaction():
            enqueue()
        ended.set()

    assert desk.booked == ["room"]


def test_a_run_keeps_the_config_that_its_graph_is_bound_to(sagas: Countermand, desk: Desk) -> None:
    seen: list[object] = []

    def node(_state: object, config: RunnableConfig) -> None:
        seen.extend([config.get("configurable", {}).get("shop"), config.get("metadata", {}).get("release")])
        desk.book("seat")

    collector = RunCollectorCallbackHandler()
    graph = sagas.wrap(chain(node)).with_config(
        configurable={"shop": "oslo"}, metadata={"release": 7}, callbacks=[collector]
    )

    with sagas.transaction():
        graph.invoke(GO)

    assert (seen, len(collector.traced_runs), desk.booked) == (["oslo", 7], 1, ["seat"])
