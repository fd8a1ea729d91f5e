"""The simulator's server: concurrent calls, its ledger, and resets."""

import asyncio
import sqlite3
from pathlib import Path

import httpx2
import pytest

from order_desk.world.server import serve_world
from tests.support.providers.world_caller import Caller, outcome


async def test_concurrent_calls_each_land_once(tmp_path: Path) -> None:
    limits = httpx2.Limits(max_connections=50)
    async with (
        serve_world(tmp_path / "world.db") as served,
        httpx2.AsyncClient(base_url=served.url, limits=limits, timeout=30) as http,
    ):
        world = Caller(http)
        await world.seed(stock={"small": 40})

        answers = await asyncio.gather(
            *(world.post("inventory.reserve", f"k{n % 50}", plan="small") for n in range(100))
        )

        assert {answer.status_code for answer in answers} <= {200, 409}
        assert await world.stock("small") == 0
        assert len(await world.effects()) == 40


async def test_the_ledger_is_append_only(tmp_path: Path) -> None:
    db = tmp_path / "world.db"
    async with serve_world(db) as served, httpx2.AsyncClient(base_url=served.url) as http:
        await Caller(http).post("inventory.reserve", "k", plan="small")

    connection = sqlite3.connect(db)
    for tampering in ("UPDATE ledger SET key = 'other'", "DELETE FROM ledger"):
        with pytest.raises(sqlite3.IntegrityError, match="append-only"):
            connection.execute(tampering)
    duplicate = (
        "INSERT INTO ledger SELECT 99, at, provider, operation, kind, id, key, direction, amount, currency FROM ledger"
    )
    with pytest.raises(sqlite3.IntegrityError, match="UNIQUE"):
        connection.execute(duplicate)
    connection.close()


async def test_a_reset_empties_everything_and_restores_the_catalogue(world: Caller) -> None:
    fresh = await world.state()
    await world.seed(stock={"small": 1}, provision_delay_s=60, cluster_quota=0)
    await world.post("inventory.reserve", "k", plan="small")
    await world.post("payments.void", "u", original_key="late")
    await world.set_fault("mail.send", "http_503")

    await world.http.post("/reset")

    assert await world.state() == fresh
    assert await world.fired() == []
    assert (await world.post("payments.authorize", "late", amount=1, currency="usd")).status_code == 200
    assert (await world.post("cloud.create_cluster", "c", plan="small", region="eu-west")).json()["status"] == "ready"


async def test_stock_of_an_unknown_plan_cannot_be_seeded(world: Caller) -> None:
    answer = await world.http.post("/seed", json={"stock": {"huge": 1}})

    assert answer.status_code == 422
    assert "stock" in answer.text


async def test_a_call_that_hangs_after_its_effect_can_be_undone(world: Caller) -> None:
    await world.set_fault("inventory.reserve", "hang", effect="after")
    hanging = asyncio.create_task(world.post("inventory.reserve", "k", plan="small"))
    await world.until_in_flight("inventory", "k")

    assert outcome(await world.post("inventory.release", "u", original_key="k")) == "done"

    assert await world.active_effects() == []
    hanging.cancel()
