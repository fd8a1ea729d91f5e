"""``/fault`` at the prompt of ``chat``."""

import io

import pytest
from rich.console import Console

from countermand import CountermandError
from countermand.cli.commands.chat.slash_commands import run_command
from order_desk.simulator import WorldSimulator
from order_desk.testing import WorldUnderTest


async def test_faults_are_switched_on_once_and_off(world: WorldUnderTest) -> None:
    simulator, shown = WorldSimulator(world.url), io.StringIO()
    console = Console(file=shown)
    await world.call("inventory.reserve", "key", plan="small", quantity=1, reference="quote")

    for name in ("dns", "dns", "card", "lost", "undo"):
        await run_command(f"/fault {name}", simulator, console)
    assert len(await world.faults()) == 4
    assert "The providers hold: Stock reservations 1. Faults on: dns" in shown.getvalue()

    await run_command("/fault off", simulator, console)
    with pytest.raises(CountermandError, match="choose one of dns"):
        await run_command("/fault moon", simulator, console)
    assert await world.faults() == []
