"""``countermand replay run`` shows what happens to a bundle, and rejects a malformed one in one line."""

import asyncio
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from countermand import Countermand
from countermand.cli import main
from tests.integration.testing.replay.agency import Agency, two_agents
from tests.integration.testing.replay.recording import recorded

PRICE: dict[str, object] = {"tool": "book", "kind": "price", "args": {}}
STEP = {"tool": "book", "args": {"item": "flight"}, "outcome": "done", "undo": "none"}
MODEL_CALL: dict[str, Any] = {"node": "model", "after": []}


def bundle_with(steps: object = (STEP,), lookups: object = (), graph: str = "", **fields: object) -> str:
    saga = {"state": "committed", "steps": steps, "lookups": lookups}
    message = {"input": {"messages": ["A trip"]}, "sagas": [saga], **fields}
    return json.dumps({"format": 2, "graph": graph, "messages": [message]})


def answering(answer: object) -> str:
    return bundle_with(model_calls=[MODEL_CALL | {"answer": answer}])


MALFORMED = {
    "empty": ("", "Invalid JSON"),
    "not JSON": ("steps: []", "Invalid JSON"),
    "truncated": (bundle_with()[:-9], "Invalid JSON"),
    "too deep": ("[" * 100_000, "Invalid JSON"),
    "a list": ("[]", "the file: Input should be an object"),
    "wrong shape": (bundle_with(steps=7), "steps: Input should be"),
    "no inputs": (bundle_with(input=None), "neither an input nor an answer"),
    "a part of format 1": ('{"saga": "trip", "state": "committed"}', "writes a bundle"),
    "huge result": (bundle_with(steps=[STEP | {"result": {"id": 10**400}}]), "steps.0.result: "),
    "infinite argument": (bundle_with(steps=[STEP | {"args": {"n": float("inf")}}]), "steps.0"),
    "huge price": (bundle_with(lookups=[PRICE | {"price": {"amount": 10**30, "currency": "eur"}}]), "lookups.0.price"),
    "no price": (bundle_with(lookups=[PRICE]), "neither a price"),
    "huge usage": (
        answering({"usage_metadata": {"input_tokens": 10**30, "output_tokens": 1, "total_tokens": 1}}),
        "messages.0.model_calls.0",
    ),
    "no answer": (answering(None), "messages.0.model_calls.0"),
    "call without arguments": (answering({"tool_calls": [{"name": "book"}]}), "messages.0.model_calls.0"),
    "message without content": (
        bundle_with(tool_calls=[{"tool": "a", "args": {}, "message": {"status": 7}}]),
        "messages.0.tool_calls.0",
    ),
}


@pytest.mark.parametrize(("text", "problem"), MALFORMED.values(), ids=MALFORMED)
def test_a_malformed_bundle_is_rejected_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, problem: str
) -> None:
    (path := tmp_path / "bundle.json").write_text(text)

    code = main.run(["replay", "run", str(path), "--graph", "app:agent"])

    (line,) = capsys.readouterr().err.splitlines()
    assert code == 1
    assert line.startswith(f"error: bundle {path}: ")
    assert problem in line


def test_the_graph_that_a_bundle_names_is_not_imported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "canary.py").write_text("agent = None")
    monkeypatch.syspath_prepend(tmp_path)
    (path := tmp_path / "bundle.json").write_text(bundle_with(graph="canary:agent"))

    code = main.run(["replay", "run", str(path), "--recorded", "*"])

    assert code in {1, 2}, capsys.readouterr()
    assert "canary" not in sys.modules


@pytest.fixture
def agency(sagas: Countermand, monkeypatch: pytest.MonkeyPatch) -> Agency:
    """An agency whose graph is ``travel:agent``, and whose state is ``travel:state``."""
    agency = Agency()
    module = ModuleType("travel")
    vars(module).update(agent=two_agents(sagas, agency.worker_tool()), state=agency.state)
    monkeypatch.setitem(sys.modules, "travel", module)
    return agency


async def run(path: Path, *options: str) -> int:
    return await asyncio.to_thread(main.run, ["replay", "run", str(path), "--graph", "travel:agent", *options])


@pytest.mark.nightly
async def test_the_command_shows_the_steps_and_what_is_not_tested(
    sagas: Countermand, agency: Agency, capsys: pytest.CaptureFixture[str]
) -> None:
    path = await recorded(sagas, sys.modules["travel"].agent, "A trip")

    assert await run(path, "--recorded", "*") == 0
    text = capsys.readouterr().out
    assert text.startswith("1 book(item='flight', ")
    assert "The saga ends as committed.\nPASSED no fault\n    Not tested: the code and the undos of book" in text

    assert await run(path, "--recorded", "*", "--fault", "2", "--json") == 0
    steps = json.loads(capsys.readouterr().out)["sagas"][0]["steps"]
    assert [(step["outcome"], step["undo"]) for step in steps] == [("done", "done"), ("refused", "none")]
    assert agency.requests == 2

    agency.bug = "empty"
    assert await run(path, "--state", "travel:state") == 1
    assert "has not restored the providers' state" in capsys.readouterr().out


@pytest.mark.usefixtures("agency")
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (("--recorded", "*", "--fault", "bok"), "they are 1-book"),
        (("--recorded", "*", "--fault", "book:fire"), "use one of rollback, refusal"),
        (("--recorded", "*", "--fault", "book:late-request"), "book can't be recorded"),
        ((), "no tool has run"),
        (("--recorded", "book"), "no tool has run"),
        (("--volatile", "("), "no regular expression"),
    ],
)
async def test_an_option_that_does_not_fit_is_a_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: tuple[str, ...], problem: str
) -> None:
    (path := tmp_path / "bundle.json").write_text(bundle_with())

    assert await run(path, *options) == 2
    assert problem in capsys.readouterr().err


@pytest.mark.usefixtures("agency")
async def test_an_input_that_the_graph_rejects_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (path := tmp_path / "bundle.json").write_text(bundle_with(input={"messages": [7]}))

    assert await run(path, "--recorded", "*") == 1
    assert "message 1: 7, which raises" in capsys.readouterr().out
