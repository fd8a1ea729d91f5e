"""Chat, swarm and replay from the command line to the providers' ledger, on the servers of ``countermand up``."""

import json
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from countermand.agents.swarm.report import SwarmReport
from countermand.demo.testing import WorldUnderTest
from countermand.testing.waiting import until
from tests.support.commands import Commands
from tests.support.planned_orders import EFFECTS

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"


@pytest.fixture(scope="module")
def commands(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    return Commands(tmp_path_factory.mktemp("journeys") / "state")


@pytest.fixture(scope="module")
async def world_url(commands: Commands) -> AsyncGenerator[str]:
    async with commands.up() as running:
        yield running.endpoints.world_url


@pytest.fixture
async def world(world_url: str) -> WorldUnderTest:
    embedded = WorldUnderTest(world_url)
    await embedded.reset()
    return embedded


async def test_a_chat_places_an_order_that_is_shown_and_audited(commands: Commands, world: WorldUnderTest) -> None:
    chat = await commands.run("chat", "--json", "-m", ORDER, "-m", "yes")

    assert (chat.code, chat.err) == (0, "")
    assert sorted(effect.kind for effect in await world.active_effects()) == sorted(EFFECTS)
    saga_id = json.loads(chat.out.splitlines()[-1])["saga"]["id"]
    assert "capture_payment" in (await commands.run("saga", "show", saga_id, "--json")).out

    async def audited() -> bool:
        return "capture_payment" in (await commands.run("audit", "show", saga_id, "--json")).out

    await until(audited)
    assert (await commands.run("audit", "verify")).code == 0


async def test_a_failed_order_is_undone_and_its_recording_replays(
    commands: Commands, world: WorldUnderTest, tmp_path: Path
) -> None:
    await world.fault("cloud.create_cluster", "decline")
    bundle = str(tmp_path / "failed.json")

    chat = await commands.run("chat", "--json", "--yes", "-m", ORDER)
    recorded = await commands.run("replay", "record", json.loads(chat.out)["saga"]["id"], "--output", bundle)
    checked = await commands.run("replay", "check", bundle)

    assert (chat.code, recorded.code, checked.code) == (3, 0, 0), (chat, recorded, checked)
    assert await world.operations() == ["inventory.reserve", "payments.authorize", "payments.void", "inventory.release"]


async def test_a_swarm_charges_only_its_committed_lines(commands: Commands, world: WorldUnderTest) -> None:
    lines = [json.dumps({"id": card, "text": f"{ORDER}, card tok_{card}"}) for card in ("visa", "decline")]

    swarm = await commands.run("swarm", "run", "-", "--batch", "cards", piped="\n".join(lines))
    report = SwarmReport.model_validate_json((await commands.run("swarm", "report", "cards")).out)

    assert swarm.code == 3
    assert [line.state for line in report.lines] == ["committed", "compensated"]
    captured = [entry.amount for entry in await world.ledger() if entry.operation == "payments.capture"]
    assert captured == [report.total.taken["usd"]] == [18_500]
