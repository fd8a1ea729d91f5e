"""The examples in ``examples/own_graph`` leave no booking."""

import asyncio
import runpy
from pathlib import Path

import pytest
from temporalio.client import Client

from tests.support.own_graphs import settings_for

EXAMPLES = Path(__file__).parents[3] / "examples" / "own_graph"


@pytest.mark.parametrize("name", ["travel_agent", "support_graph", "fan_out", "functional_api", "deep_agent"])
async def test_an_example_is_rolled_back(
    temporal_local: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    name: str,
) -> None:
    for variable, value in settings_for(temporal_local, tmp_path).environment.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.syspath_prepend(EXAMPLES)

    example = await asyncio.to_thread(runpy.run_path, str(EXAMPLES / f"{name}.py"), run_name="__main__")
    example["sagas"].close()
    example["travel"]._bookings.clear()

    ending, *bookings = capsys.readouterr().out.splitlines()
    assert ending.startswith("compensated: ")
    # The advice for the developer follows in brackets.
    assert ending.partition(" (")[0].endswith("no cars left in Oslo")
    assert bookings == ["flight-Oslo cancelled", "hotel-Oslo cancelled"]
    if name == "deep_agent":
        state = example["agent"].get_state({"configurable": {"thread_id": "1"}})
        assert "Undone: book (flight); book (hotel)" in state.values["messages"][-1].text
