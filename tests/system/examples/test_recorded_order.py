"""``examples/order.json`` runs against the demo's graph, as the README shows it."""

import json
from pathlib import Path

import pytest

from tests.support.commands import Commands

BUNDLE = Path(__file__).parents[3] / "examples" / "order.json"


@pytest.fixture
def commands(tmp_path: Path) -> Commands:
    return Commands(tmp_path / "state")


async def test_the_order_is_the_same_as_recorded(commands: Commands) -> None:
    ran = await commands.run("replay", "run", str(BUNDLE), "--recorded", "*")

    assert ran.code == 0, ran
    assert "The saga ends as committed." in ran.out
    assert "PASSED no fault" in ran.out


async def test_a_refused_route_undoes_all_earlier_effects(commands: Commands) -> None:
    ran = await commands.run(
        "replay", "run", str(BUNDLE), "--recorded", "*", "--fault", "register_domain_route", "--json"
    )

    assert ran.code == 0, ran
    *earlier, last = json.loads(ran.out)["sagas"][0]["steps"]
    assert (last["tool"], last["outcome"]) == ("register_domain_route", "refused")
    assert [(step["tool"], step["outcome"], step["undo"]) for step in earlier] == [
        ("quote_order", "done", "none"),
        ("reserve_stock", "done", "done"),
        ("authorize_payment", "done", "done"),
        ("provision_cluster", "done", "done"),
        ("create_load_balancer", "done", "done"),
        ("create_load_balancer", "done", "done"),
    ]


async def test_the_model_that_was_recorded_need_not_be_installed(commands: Commands, tmp_path: Path) -> None:
    bundle = json.loads(BUNDLE.read_text("utf-8"))
    bundle["messages"][0]["context"]["model"] = "cohere:command-a"
    file = tmp_path / "order.json"
    file.write_text(json.dumps(bundle))

    ran = await commands.run("replay", "run", str(file), "--recorded", "*")

    assert ran.code == 0, ran
