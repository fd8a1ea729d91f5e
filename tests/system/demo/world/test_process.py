"""The simulator as a process: it survives a kill, and stops on a signal."""

import asyncio
import signal
from contextlib import aclosing
from pathlib import Path

import httpx2
import pytest

from order_desk.simulator import WorldSimulator
from order_desk.testing import WorldUnderTest
from tests.support.providers.world_caller import Caller
from tests.support.servers.world_process import world_process


async def test_state_keys_tombstones_faults_and_clock_survive_a_kill(tmp_path: Path) -> None:
    db = tmp_path / "world.db"
    with world_process("--db", db) as (process, url):
        async with httpx2.AsyncClient(base_url=url) as http:
            world = Caller(http)
            first = await world.post("payments.authorize", "k", amount=1000, currency="usd")
            await world.post("inventory.release", "u", original_key="late")
            await world.set_fault("mail.send", "http_503", nth=3)
            await world.post("mail.send", "m", to=["a@example.com"], subject="s", body="b")
            await world.advance_clock(3600)
            before = await world.state()
            process.kill()
            process.wait()

    with world_process("--db", db) as (_, url):
        async with httpx2.AsyncClient(base_url=url) as http:
            world = Caller(http)
            assert await world.state() == before
            again = await world.post("payments.authorize", "k", amount=1000, currency="usd")
            assert again.content == first.content
            assert (await world.post("inventory.reserve", "late", plan="small")).status_code == 409
            mail = [await world.post("mail.send", f"m{n}", to=["a@example.com"], subject="s", body="b") for n in (2, 3)]
            assert [answer.status_code for answer in mail] == [200, 503]
            later = (await world.post("cloud.create_cluster", "c", plan="small", region="eu-west")).json()
            assert later["created_at"] >= before.ledger[0].at + 3600


async def test_a_call_interrupted_by_a_kill_is_executed_again(tmp_path: Path) -> None:
    db = tmp_path / "world.db"
    with world_process("--db", db) as (process, url):
        async with httpx2.AsyncClient(base_url=url) as http:
            world = Caller(http)
            await world.set_fault("inventory.reserve", "hang", nth=1)
            hanging = asyncio.create_task(world.post("inventory.reserve", "k", plan="small"))
            await world.until_in_flight("inventory", "k")
            process.kill()
            with pytest.raises(httpx2.TransportError):
                await hanging

    with world_process("--db", db) as (_, url):
        async with httpx2.AsyncClient(base_url=url) as http:
            world = Caller(http)
            assert (await world.probe("inventory", "k")).status == "not_landed"
            assert (await world.post("inventory.reserve", "k", plan="small")).status_code == 200


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGINT])
async def test_the_process_stops_cleanly_on_a_signal(signal_number: signal.Signals) -> None:
    with world_process() as (process, _):
        process.send_signal(signal_number)

        assert await asyncio.to_thread(process.wait, 10) == 0


async def test_a_switched_fault_does_not_survive_a_kill(tmp_path: Path) -> None:
    db = tmp_path / "world.db"
    with world_process("--db", db) as (process, url):
        async with aclosing(WorldSimulator(url)) as simulator:
            await simulator.switch("dns", on=True)
            process.kill()
            process.wait()

    with world_process("--db", db) as (_, url):
        assert await WorldUnderTest(url).faults() == []
