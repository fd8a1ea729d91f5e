# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""``prove_rollback``, scripts and cassettes on a user's graph."""

import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent

from countermand import Countermand, Guarantees, compensable
from countermand.testing import Moment, Recording, ScriptCall, ScriptedModel, ScriptStep, load_model, prove_rollback
from tests.support.own_graphs import GO, Desk

STEPS = (ScriptStep(calls=(ScriptCall(tool="book", args={"what": "flight"}),)), ScriptStep(say="Booked."))


async def test_a_tool_with_a_probe_survives_every_fault(sagas: Countermand) -> None:
    booked: dict[str, str] = {}

    def cancel(what: str) -> None:
        booked.pop(what, None)

    def find(what: str) -> str | None:
        return booked.get(what)

    @compensable(undo=cancel, probe=find, guarantees=Guarantees(late_calls_within=timedelta(milliseconds=1)))
    def book(what: str) -> str:
        return booked.setdefault(what, "seat 1")

    agent = sagas.wrap(create_agent(ScriptedModel(steps=STEPS), [book]))

    points = await prove_rollback(sagas, lambda: agent.ainvoke(GO), stage=booked.clear, snapshot=lambda: booked)

    assert [point.moment for point in points] == [*Moment]


async def test_a_lost_response_without_a_probe_fails_the_proof(sagas: Countermand, desk: Desk) -> None:
    agent = sagas.wrap(desk.agent("book:flight"))

    with pytest.raises(AssertionError, match=r"failed after its effect: .*bookings was 1, is 2") as failure:
        await prove_rollback(
            sagas,
            lambda: agent.invoke(GO),
            snapshot=lambda: {"bookings": len(desk.booked)},
            moments=[Moment.AFTER, Moment.CANCEL],
        )

    assert Moment.CANCEL not in str(failure.value)
    assert desk.booked == ["flight", "flight"]
    assert "give its tool an idempotency_key" in str(failure.value)


def test_a_cassette_records_and_replays_an_agent(
    sagas: Countermand, script: Callable[..., str], tmp_path: Path
) -> None:
    name = f"cassette:{tmp_path / 'trip.jsonl'}"
    for model in (f"{name}?mode=once&model={script(*STEPS)}", name):
        desk = Desk()
        state = sagas.wrap(create_agent(load_model(model), [desk.book])).invoke(GO)

        assert (state["messages"][-1].text, desk.booked) == ("Booked.", ["flight"])


async def test_a_recorded_conversation_is_failed_at_the_write_of_each_message(sagas: Countermand, desk: Desk) -> None:
    recorded: list[dict[str, Any]] = []
    for what in ("flight", "hotel"):
        call = {"id": what, "type": "function", "function": {"name": "book", "arguments": json.dumps({"what": what})}}
        recorded += [{"role": "user", "content": what}, {"role": "assistant", "content": None, "tool_calls": [call]}]
    recording = Recording.from_messages(recorded)
    agent = sagas.wrap(create_agent(recording.model, [desk.book]))

    points = await prove_rollback(
        sagas, recording, graph=agent, snapshot=lambda: {"booked": desk.booked}, moments=[Moment.CANCEL]
    )

    assert [point.step_no for point in points] == [1, 2]
