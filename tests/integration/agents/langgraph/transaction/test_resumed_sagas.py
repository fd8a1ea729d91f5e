"""A run that was kept, or has stopped after its pivot, stays one saga however often it is resumed."""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import interrupt

from countermand import Countermand, SagaRolledBack, irreversible
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.saga.history.runs import read_closed
from countermand.saga.history.temporal_queries import listed
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaQuery
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.deleted_histories import delete_history
from tests.support.own_graphs import GO, THREAD, Desk, chain
from tests.support.sagas.segments import rolled_back

pytestmark = pytest.mark.real_temporal


@pytest.fixture
def mail(desk: Desk) -> Any:
    @irreversible(approval="never", refusals=())
    def mail(what: str) -> dict[str, int]:
        return desk.reserve(what)

    return mail


@pytest.fixture
async def own(sagas: Countermand, desk: Desk, mail: Any) -> AsyncIterator[Countermand]:
    """An application that has the tools, as a revocation needs."""
    lease = timedelta(seconds=2)
    async with Countermand(desk.book, mail, settings=sagas.settings, name=uuid.uuid4().hex, lease=lease) as application:
        yield application


def failing_once(tool: Any, what: str) -> Callable[[object], None]:
    """A node that makes a call, and then fails the first time."""
    failures = [LookupError(what)]

    def node(_state: object) -> None:
        tool.invoke({"what": what})
        if failures:
            raise failures.pop()

    return node


async def stopped(own: Countermand, graph: Any, given: object) -> Any:
    with pytest.raises((SagaRolledBack, LookupError)):
        await graph.ainvoke(given, THREAD)
    return await own.areport(graph, THREAD)


async def until_listed(own: Countermand, saga_id: str, state: str) -> None:
    async def is_listed_once() -> bool:
        sagas = await search_sagas(await own.client(), None, SagaQuery())
        return [saga.state for saga in sagas if saga.id == saga_id] == [state]

    await until(is_listed_once)


async def test_a_run_is_resumed_after_its_pivot_as_often_as_it_fails(own: Countermand, desk: Desk, mail: Any) -> None:
    nodes = [failing_once(mail, "receipt"), failing_once(desk.book, "seat"), failing_once(desk.book, "room")]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()))

    stops = [await stopped(own, graph, given) for given in (GO, None, None)]
    report = (await graph.ainvoke(None, THREAD)).report

    assert [(stop.id, stop.state, len(stop.residuals)) for stop in stops] == [
        (report.id, "needs_attention", residuals) for residuals in (1, 2, 3)
    ]
    assert (report.state, [step.no for step in report.steps]) == ("committed", [1, 2, 3])
    assert await own.areport(report.id) == report
    assert desk.made == ["receipt", "seat", "room"]

    await until_listed(own, report.id, "committed")


async def test_a_resumed_run_is_listed_once_while_it_is_open(own: Countermand, desk: Desk) -> None:
    nodes = [failing_once(desk.book, "seat"), lambda _: desk.book("room") and None, lambda _: interrupt("sure?")]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()), rollback="on_request", on_interrupt="hold")
    kept = await stopped(own, graph, GO)

    await graph.ainvoke(None, THREAD)

    await until_listed(own, kept.id, "open")


@pytest.mark.parametrize("waits_for_lease", [False, True])
async def test_a_resume_that_is_lost_before_its_next_step_does_not_stop_the_next_one(
    own: Countermand, desk: Desk, mail: Any, *, waits_for_lease: bool
) -> None:
    nodes = [lambda _: mail("receipt") and None, failing_once(desk.book, "seat"), lambda _: None]
    graph = own.wrap(chain(*nodes, lambda _: desk.book("room") and None, checkpointer=InMemorySaver()))
    first = await stopped(own, graph, GO)
    lost = graph.astream(None, THREAD, durability="sync")
    for _ in range(2):
        await anext(lost)

    async def has_stopped_again() -> bool:
        return (await own.areport(first.id)).state == "needs_attention"

    if waits_for_lease:
        await until(has_stopped_again)
    report = (await graph.ainvoke(None, THREAD)).report
    with suppress(SagaRolledBack):
        await lost.aclose()

    assert (report.id, report.state, desk.made) == (first.id, "committed", ["receipt", "seat", "room"])


async def test_a_revocation_of_a_resumed_run_undoes_all_its_calls(own: Countermand, desk: Desk) -> None:
    nodes = [failing_once(desk.book, "seat"), failing_once(desk.book, "room")]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()), rollback="on_request")
    stops = [await stopped(own, graph, given) for given in (GO, None)]
    report = (await graph.ainvoke(None, THREAD)).report

    revoked = await own.arevoke(report.id, by="ada", reason="not wanted")

    assert [(stop.id, stop.state) for stop in stops] == [(report.id, "kept")] * 2
    assert (revoked.state, desk.made, desk.cancelled) == ("compensated", ["seat", "room"], [1, 0])


async def test_the_record_of_a_resumed_run_has_its_last_call_and_its_answer(own: Countermand, desk: Desk) -> None:
    nodes = [failing_once(desk.book, "seat"), lambda _: desk.book("room") and {"messages": [AIMessage("All booked.")]}]
    checkpointer = InMemorySaver()
    graph = own.wrap(chain(*nodes, checkpointer=checkpointer), rollback="on_request")
    keyed: Any = {"configurable": {"thread_id": "1", "idempotency_key": uuid.uuid4().hex}}
    with pytest.raises(LookupError):
        await graph.ainvoke(GO, keyed)
    saga_id = (await graph.ainvoke(None, THREAD)).report.id
    client = await own.client()

    async def is_recorded() -> bool:
        record = await read_closed(client, saga_id)
        return record is not None and record.state == "committed"

    await until(is_recorded)
    for run in await listed(client, f"WorkflowId = '{saga_id}'"):
        await delete_history(client, saga_id, run.run_id)
    checkpointer.delete_thread("1")

    repeated = await graph.ainvoke(GO, keyed)

    assert (repeated["messages"][-1].text, desk.made) == ("All booked.", ["seat", "room"])
    assert "room" in (await search_sagas(client, None, SagaQuery(id=saga_id)))[0].summary


async def test_a_kept_run_that_was_revoked_is_not_resumed(own: Countermand, desk: Desk) -> None:
    nodes = [lambda _: desk.book("seat") and None, failing_once(desk.book, "room")]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()), rollback="on_request")
    kept = await stopped(own, graph, GO)
    await own.arevoke(kept.id, by="ada", reason="not wanted")

    with pytest.raises(SagaRolledBack, match="not wanted"):
        await graph.ainvoke(None, THREAD)

    assert (desk.made, desk.booked) == (["seat", "room"], [])


async def test_a_run_whose_call_an_operator_has_undone_is_not_resumed(own: Countermand, desk: Desk, mail: Any) -> None:
    nodes = [lambda _: desk.book("seat") and None, failing_once(mail, "receipt"), lambda _: desk.book("room") and None]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()))
    stop = await stopped(own, graph, GO)
    await decide(await own.client(), stop.id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="ada"))

    with pytest.raises(SagaRolledBack):
        await graph.ainvoke(None, THREAD)

    assert desk.booked == ["receipt"]


async def test_a_resumed_run_that_is_terminated_is_undone_as_a_whole(own: Countermand, desk: Desk) -> None:
    nodes = [failing_once(desk.book, "seat"), lambda _: desk.book("room") and None, lambda _: interrupt("sure?")]
    graph = own.wrap(chain(*nodes, checkpointer=InMemorySaver()), rollback="on_request", on_interrupt="hold")
    kept = await stopped(own, graph, GO)
    await graph.ainvoke(None, THREAD)
    client = await own.client()

    await client.get_workflow_handle(kept.id).terminate()
    await recover(client, kept.id)
    await rolled_back(client, kept.id)

    assert ((await own.areport(kept.id)).state, desk.cancelled) == ("compensated", [1, 0])


async def test_a_resumed_run_does_not_repeat_its_own_business_action(sagas: Countermand) -> None:
    desk = Desk(once_per="{args.what}")
    graph = sagas.wrap(
        chain(failing_once(desk.book, "seat"), lambda _: desk.book("seat") and None, checkpointer=InMemorySaver()),
        rollback="on_request",
    )
    await stopped(sagas, graph, GO)

    report = (await graph.ainvoke(None, THREAD)).report

    assert (report.state, desk.made) == ("committed", ["seat"])
