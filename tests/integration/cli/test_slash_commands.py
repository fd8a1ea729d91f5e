"""``/fault`` at the prompt of ``chat``."""

import io
from contextlib import aclosing

import httpx2
import pytest
from rich.console import Console

from countermand import CountermandError
from countermand.cli.commands.chat.repl import run_command
from countermand.testing import until
from order_desk.simulator import WorldSimulator
from order_desk.testing import WorldUnderTest


async def test_faults_are_switched_on_once_and_off(world: WorldUnderTest) -> None:
    simulator, shown = WorldSimulator(world.url), io.StringIO()
    console = Console(file=shown)
    await world.call("inventory.reserve", "key", plan="small", quantity=1, reference="quote")

    for name in ("dns", "dns", "card", "cloud", "undo", "lost"):
        await run_command(f"/fault {name}", simulator, console)
    assert len(await world.faults()) == 5
    assert "The providers hold: Stock reservations 1. Faults on: dns" in shown.getvalue()

    await run_command("/fault off", simulator, console)
    with pytest.raises(CountermandError, match="choose one of dns"):
        await run_command("/fault moon", simulator, console)
    assert await world.faults() == []


async def test_a_simulator_ends_only_its_own_faults(world: WorldUnderTest) -> None:
    async def remaining() -> list[str]:
        return [fault.operation for fault in await world.faults()]

    async with aclosing(WorldSimulator(world.url)) as second:
        async with aclosing(WorldSimulator(world.url)) as first:
            await first.switch("card", on=True)
            await world.clear_faults()
            await world.fault("mail.send", "http_503")  # it has the id of the cleared one
            for simulator in (first, second):
                await simulator.switch("dns", on=True)
            assert await remaining() == ["mail.send", "dns.register", "dns.register"]

        async def first_has_ended() -> bool:
            return await remaining() == ["mail.send", "dns.register"]

        await until(first_has_ended)

    async def both_have_ended() -> bool:
        return await remaining() == ["mail.send"]

    await until(both_have_ended)


async def test_only_the_embedded_servers_offer_to_kill_a_worker(world: WorldUnderTest) -> None:
    with pytest.raises(CountermandError, match=r"choose one of dns, card, cloud, undo, lost$"):
        await WorldSimulator(world.url).switch("kill", on=True)
    async with httpx2.AsyncClient(base_url=world.url) as http:
        response = await http.post("/faults", json={"operation": "payments.capture", "kind": "kill"})

    assert "kill needs the embedded servers" in response.text
    assert await world.faults() == []
