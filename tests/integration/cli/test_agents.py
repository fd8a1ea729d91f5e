"""The warnings of ``countermand agents show``."""

import json
from pathlib import Path

import pytest

from countermand.cli import main
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, StepContext
from countermand.tools.decorators import read_only

WITHOUT_LIMITS = "agents: [{name: clerk, instructions: Charge., tools: [quote_order, authorize_payment]}]\n"
WARNING = (
    "clerk can call authorize_payment, which costs money, without a limit: set one for the agent, the tool or the saga"
)


@pytest.mark.parametrize(
    ("team", "warnings"),
    [
        (WITHOUT_LIMITS, [WARNING]),
        (WITHOUT_LIMITS.replace("}]", ", limits: {authorize_payment: {count: 1}}}]"), []),
        (WITHOUT_LIMITS + "limits: {session: {count: 3}}\n", []),
    ],
    ids=["no limit", "a limit of the agent", "a limit of the team"],
)
def test_tools_that_cost_money_without_a_limit_cause_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], team: str, warnings: list[str]
) -> None:
    path = tmp_path / "team.yaml"
    path.write_text(team)

    assert main.run(["agents", "show", "--team", str(path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["warnings"] == warnings

    assert main.run(["agents", "show", "--team", str(path)]) == 0
    assert capsys.readouterr().err == "".join(f"warning: {one}\n" for one in warnings)


def test_the_demo_has_four_agents_and_causes_no_warning(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["agents", "show", "--json"]) == 0

    shown = json.loads(capsys.readouterr().out)
    assert [agent["name"] for agent in shown["agents"]] == ["concierge", "billing", "infrastructure", "fulfilment"]
    assert "concierge -.-> billing" in shown["diagram"]
    assert shown["warnings"] == []


class FeedAnimal(FrozenModel):
    """Feed an animal."""

    animal_id: int


class Animal(FrozenModel):
    """An animal."""

    id: int


@read_only
async def feed_animal(_call: StepContext, args: FeedAnimal) -> Animal:
    """Feed an animal."""
    return Animal(id=args.animal_id)


TOOLS = Toolset(feed_animal)


def test_an_argument_that_takes_any_id_causes_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COUNTERMAND_APP", f"{__name__}:TOOLS")
    path = tmp_path / "team.yaml"
    path.write_text("agents: [{name: keeper, instructions: Feed., tools: [feed_animal]}]\n")

    assert main.run(["agents", "show", "--team", str(path), "--json"]) == 0

    (warning,) = json.loads(capsys.readouterr().out)["warnings"]
    assert warning.startswith("agents can pass any animal_id to feed_animal, because no tool returns ids of that name")
