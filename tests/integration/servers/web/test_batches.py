"""An operator's batch on the page places each line once, unless the line was revoked."""

import uuid

import pytest

from countermand import Countermand, TenantScope
from countermand.agents.batch import client as batches
from countermand.testing.servers import until
from tests.support.own_graphs import Desk, simulated_settings
from tests.support.servers.web_shop import Shop

TRIPS = "id,text\na,go\nb,go\n"


async def test_a_renamed_file_is_refused_and_only_the_revoked_line_runs_again(
    shop: Shop, tmp_path_factory: pytest.TempPathFactory
) -> None:
    desk = Desk()
    settings = simulated_settings(tmp_path_factory.mktemp("agency"))
    async with (
        Countermand(desk.book, name=uuid.uuid4().hex, settings=settings) as sagas,
        shop.serving(sagas, sagas.serve(desk.agent("book:flight"), name="travel")) as page,
    ):
        started = await page.post("/api/batches", {"name": "trips.csv", "content": TRIPS}, "operator-own")
        batch = started.json()["batch"]

        async def has_committed() -> bool:
            return (await batches.status(await sagas.client(), batch)).states == {"committed": 2}

        await until(has_committed)
        renamed = await page.post("/api/batches", {"name": "trips-2.csv", "content": TRIPS}, "operator-own")
        assert (renamed.status_code, f"batch {batch} also has 2 lines" in renamed.text) == (409, True)

        await sagas.arevoke(f"{batch}/a", by="grace", reason="a mistake", scope=TenantScope(tenant=shop.tenant))
        assert desk.booked == ["flight"]
        retried = await page.post("/api/batches/control", {"batch": batch, "action": "retry_revoked"}, "operator-own")
        retried.raise_for_status()
        await until(has_committed)

    assert (len(desk.made), len(desk.booked)) == (3, 2)
