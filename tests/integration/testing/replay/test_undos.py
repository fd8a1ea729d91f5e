"""A replay of cooperating agents tests their undos and takes faults. The agency's own rows are the judge."""

from pathlib import Path

import pytest
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Call, Countermand, CountermandError
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.agency import Agency, Bug, two_agents
from tests.integration.testing.replay.recording import recorded, saved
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

    replay_bundle(graph, path)
    replay_bundle(graph, path, fault="2", ending="compensated")
    assert (agency.requests, len(booked)) == (2, 2)

    replay_bundle(graph, path, real=["book"], state=agency.state)
    assert (agency.requests, agency.rows) == (6, booked)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("kind", "sold_out", "bug", "problem"),
    [
        ("plain", "hotel", "raises", "the undo of book has failed"),
        ("plain", "hotel", "empty", "the undo of book has not restored the state: .* is flight"),
        ("worker", "hotel", "wrong key", "the undo of book has not restored the state: .* is flight"),
        ("worker", "nothing", "raises", "book could not be revoked"),
        ("plain", "nothing", "wrong key", "the undo of book has not restored the state: .* is hotel"),
    ],
)
async def test_a_broken_undo_fails_the_test(
    sagas: Countermand, kind: str, sold_out: str, bug: Bug, problem: str
) -> None:
    agency = Agency(sold_out=sold_out)
    graph = two_agents(sagas, agency.worker_tool() if kind == "worker" else agency.plain_tool())
    path = await recorded(sagas, graph, "A trip")
    agency.rows.clear()
    replay_bundle(graph, path, real=["book"], state=agency.state)
    assert agency.rows == {}

    agency.bug = bug
    with pytest.raises(AssertionError, match=problem):
        replay_bundle(graph, path, real=["book"], state=agency.state)

    assert "flight" in agency.rows.values()


async def test_a_state_that_shows_no_effect_verifies_no_undo(sagas: Countermand) -> None:
    graph = two_agents(sagas, Agency().plain_tool())
    path = await recorded(sagas, graph, "A trip")

    with pytest.raises(AssertionError, match="the state does not show the effect of book"):
        replay_bundle(graph, path, real=["book"], state=Agency().state)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["lost-response", "failing-undo"])
async def test_a_fault_reaches_the_provider_only_through_real_tools(sagas: Countermand, kind: str) -> None:
    agency = Agency()
    graph = two_agents(sagas, agency.worker_tool())
    path = await recorded(sagas, graph, "A trip")
    agency.rows.clear()

    replay_bundle(graph, path, fault=f"book:{kind}", ending="compensated")
    assert agency.requests == 2

    replay_bundle(graph, path, fault=f"book:{kind}", ending="compensated", real=["book"], state=agency.state)
    assert agency.requests > 2
    assert agency.rows == {}


@pytest.mark.nightly
async def test_a_lost_answer_needs_attention_if_only_the_result_identifies_the_effect(sagas: Countermand) -> None:
    desk = Desk()
    graph = sagas.wrap(desk.agent("book:flight", checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "A trip")

    replay_bundle(graph, path, fault="book:lost-response", ending="needs_attention")
    assert desk.booked == ["flight"]

    # The real tool ends the same way, and its second booking does remain.
    replay_bundle(graph, path, fault="book:lost-response", ending="needs_attention", real=["book"])
    assert desk.booked == ["flight", "flight"]


@pytest.mark.nightly
async def test_a_state_verifies_no_undo_if_no_effect_is_real(sagas: Countermand) -> None:
    agency = Agency()
    graph = two_agents(sagas, agency.plain_tool())
    path = await recorded(sagas, graph, "A trip")

    with pytest.raises(AssertionError, match="the state tests no undo, since none of book is real"):
        replay_bundle(graph, path, real=["transfer_to_hotels"], state=agency.state)


async def test_a_bundle_can_not_make_a_tool_run(sagas: Countermand, tmp_path: Path) -> None:
    agency = Agency()
    book = agency.plain_tool()
    path = await recorded(sagas, two_agents(sagas, book), "A trip")
    forged = tmp_path / "forged.json"
    forged.write_text(path.read_text().replace('"part_of_graph": [', '"part_of_graph": ["book", "*",'))

    with pytest.raises(CountermandError, match="no results for transfer_to_hotels"):
        replay_bundle(two_agents(sagas, book, reads=()), path)
    replay_bundle(two_agents(sagas, book, reads=("*",)), forged)

    assert agency.requests == 2


@pytest.mark.nightly
async def test_a_fault_does_not_hide_an_earlier_difference(sagas: Countermand) -> None:
    graph = two_agents(sagas, Agency().plain_tool())
    path = await recorded(sagas, graph, "A trip")
    # The first occurrence is that in the steps.
    path.write_text(path.read_text().replace('"item": "flight"', '"item": "train"', 1))

    with pytest.raises(AssertionError, match=r'step 1 differs:(?s:.*)"train"'):
        replay_bundle(graph, path, fault="book:kill", ending="compensated")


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

    replay_bundle(graph, path, fault="3" if last == "taxi" else "", ending=ending)

    assert asked == []
