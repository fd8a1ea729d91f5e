"""A replay of cooperating agents tests their undos and takes faults. The agency's own rows are the judge."""

from pathlib import Path

import pytest
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Call, Countermand, CountermandError, ToolRefused, compensable
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.agency import Agency, Bug, two_agents
from tests.integration.testing.replay.recording import ALL, recorded, saved
from tests.support.own_graphs import Desk


@pytest.mark.nightly
@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("kind", "served"), [("worker", False), ("worker", True), ("plain", True)])
async def test_agents_in_subgraphs_are_replayed(sagas: Countermand, kind: str, *, served: bool) -> None:
    agency = Agency()
    graph = two_agents(sagas, agency.worker_tool() if kind == "worker" else agency.plain_tool())
    if served:
        turn = await sagas.chat(sagas.serve(graph, name="agency")).asay("A trip")
        path = await saved(sagas, turn.saga.id)
    else:
        path = await recorded(sagas, graph, "A trip")
    booked = agency.rows.copy()

    replay_bundle(graph, path, recorded=ALL)
    replay_bundle(graph, path, fault="2", ending="compensated", recorded=ALL)
    assert (agency.requests, len(booked)) == (2, 2)

    replay_bundle(graph, path, state=agency.state)
    assert (agency.requests, agency.rows) == (6, booked)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("kind", "sold_out", "bug", "problem"),
    [
        ("plain", "hotel", "raises", "undo: failed"),
        ("plain", "hotel", "empty", "state(?s:.*)flight"),
        ("worker", "hotel", "wrong key", "state(?s:.*)flight"),
        ("worker", "nothing", "raises", "is left to a person: .*a typo"),
        ("plain", "nothing", "wrong key", "has not restored(?s:.*)hotel"),
    ],
)
async def test_a_broken_undo_fails_the_test(
    sagas: Countermand, kind: str, sold_out: str, bug: Bug, problem: str
) -> None:
    agency = Agency(sold_out=sold_out)
    graph = two_agents(sagas, agency.worker_tool() if kind == "worker" else agency.plain_tool())
    path = await recorded(sagas, graph, "A trip")
    agency.rows.clear()
    replay_bundle(graph, path, state=agency.state)
    assert agency.rows == {}

    agency.bug = bug
    with pytest.raises(AssertionError, match=problem):
        replay_bundle(graph, path, state=agency.state)

    assert "flight" in agency.rows.values()


@pytest.mark.parametrize("last", ["hotel", "car"], ids=["committed", "rolled back"])
async def test_an_undo_with_an_unclear_answer_fails_the_test(sagas: Countermand, last: str) -> None:
    rows: list[str] = []

    def cancel(call: Call) -> str:
        rows.remove(call.args["what"])
        return "Cancelled"

    @compensable(undo=cancel)
    def reserve(what: str) -> None:
        if what == "car":
            raise ToolRefused("no cars left")
        rows.append(what)

    graph = sagas.wrap(Desk().agent("reserve:flight", f"reserve:{last}", tools=[reserve], checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "A trip")
    rows.clear()

    with pytest.raises(AssertionError, match=r"(?s)is left to a person.*Cancelled.*Declare undo_success="):
        replay_bundle(graph, path, state=rows.copy)

    assert rows == []


async def test_a_state_that_shows_no_effect_verifies_no_undo(sagas: Countermand) -> None:
    graph = two_agents(sagas, Agency().plain_tool())
    path = await recorded(sagas, graph, "A trip")

    with pytest.raises(AssertionError, match="has reported success, and the providers' state has not changed"):
        replay_bundle(graph, path, state=Agency().state)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["lost-response", "failing-undo"])
async def test_a_fault_reaches_the_provider_only_through_real_tools(sagas: Countermand, kind: str) -> None:
    agency = Agency()
    graph = two_agents(sagas, agency.worker_tool())
    path = await recorded(sagas, graph, "A trip")
    agency.rows.clear()

    replay_bundle(graph, path, fault=f"book:{kind}", ending="compensated", recorded=ALL)
    assert agency.requests == 2

    replay_bundle(graph, path, fault=f"book:{kind}", ending="compensated", state=agency.state)
    assert agency.requests > 2
    assert agency.rows == {}


@pytest.mark.nightly
async def test_a_lost_answer_needs_attention_if_only_the_result_identifies_the_effect(sagas: Countermand) -> None:
    desk = Desk()
    graph = sagas.wrap(desk.agent("book:flight", checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "A trip")

    replay_bundle(graph, path, fault="book:lost-response", ending="needs_attention", recorded=ALL)
    assert desk.booked == ["flight"]

    # The real tool ends the same way. The test then cleans up, with the result that the saga has not seen.
    replay_bundle(graph, path, fault="book:lost-response", ending="needs_attention", recorded=["*", "!book"])
    assert (desk.made, desk.booked) == (["flight", "flight"], ["flight"])


@pytest.mark.nightly
async def test_a_state_verifies_no_undo_if_no_effect_is_real(sagas: Countermand) -> None:
    agency = Agency()
    graph = two_agents(sagas, agency.plain_tool())
    path = await recorded(sagas, graph, "A trip")

    report = replay_bundle(graph, path, recorded=["book"], state=agency.state)

    assert "Not tested: the code and the undos of book" in str(report)
    assert "state_changes" not in path.read_text()


async def test_a_bundle_can_not_make_a_tool_run(sagas: Countermand, tmp_path: Path) -> None:
    agency = Agency()
    book = agency.plain_tool()
    path = await recorded(sagas, two_agents(sagas, book), "A trip")
    forged = tmp_path / "forged.json"
    forged.write_text(path.read_text().replace('"part_of_graph": [', '"part_of_graph": ["book", "*",'))

    with pytest.raises(CountermandError, match="no results for transfer_to_hotels"):
        replay_bundle(two_agents(sagas, book, reads=()), path, recorded=ALL)
    replay_bundle(two_agents(sagas, book, reads=("*",)), forged, recorded=ALL)

    assert agency.requests == 2


@pytest.mark.parametrize(
    ("last", "answer", "ending"),
    [("car", True, "compensated"), ("car", False, "needs_attention"), ("taxi", False, "compensated")],
    ids=["yes", "no", "never asked"],
)
async def test_a_stubbed_tool_is_undoable_as_recorded(
    sagas: Countermand, last: str, ending: str, *, answer: bool
) -> None:
    asked: list[str] = []

    def undoable(call: Call) -> bool:
        asked.append(call.args["what"])
        return answer or call.args["what"] == "hotel"

    desk = Desk(undoable=undoable)
    graph = sagas.wrap(desk.agent("book:flight", "book:hotel", f"book:{last}", checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "A trip")
    asked.clear()

    replay_bundle(graph, path, fault="3" if last == "taxi" else "", ending=ending, recorded=ALL)

    assert asked == []
