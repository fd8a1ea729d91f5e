"""A provider's rate limit holds over calls, reads and undos, and over all processes that share a Redis server."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Countermand, SagaRolledBack, SagaState, compensable, read_only
from countermand.saga.history.temporal_queries import if_found
from countermand.testing.servers import until
from tests.integration.cache.conftest import valkey
from tests.support.composed_undos import UNDOS
from tests.support.own_graphs import Desk, settings_for, simulated_settings
from tests.support.rollbacks import rolled_back_after
from tests.support.servers.redis_servers import RedisServer

__all__ = ["valkey"]


async def test_two_applications_share_the_rate(temporal_local: Client, valkey: RedisServer, tmp_path: Path) -> None:
    arrivals: list[float] = []

    def arrive() -> None:
        arrivals.append(time.monotonic())

    @compensable(undo=lambda _: arrive(), provider="bank")
    async def pay() -> None:
        arrive()

    @read_only(provider="bank")
    async def balance() -> None:
        arrive()

    async def order(sagas: Countermand) -> None:
        with suppress(SagaRolledBack):
            async with sagas.transaction():
                await balance()
                await pay()
                raise LookupError

    changes = {"provider_rates": "bank=2", "redis_url": valkey.url}
    settings = settings_for(temporal_local, tmp_path).model_copy(update=changes)
    async with (
        Countermand(name="first", settings=settings) as first,
        Countermand(name="second", settings=settings) as second,
    ):
        began = time.monotonic()
        await asyncio.gather(order(first), order(second), order(second))

    assert len(arrivals) == 9
    # A busy machine can only delay a request, so each has a lower bound.
    assert all(arrival - began > 0.5 * place - 0.1 for place, arrival in enumerate(arrivals))


async def test_a_call_without_a_key_is_not_in_doubt_while_it_waits(temporal_local: Client, tmp_path: Path) -> None:
    desk = Desk(provider="bank")
    settings = settings_for(temporal_local, tmp_path).model_copy(update={"provider_rates": "bank=0.001"})

    async with Countermand(name="waiting", settings=settings) as sagas:
        async with sagas.transaction():
            await desk.book.ainvoke({"what": "flight"})
        block = sagas.transaction()
        saga = (await sagas.client()).get_workflow_handle(block.id)

        async def book_hotel() -> None:
            async with block:
                await desk.book.ainvoke({"what": "hotel"})

        async def has_reserved_slot() -> bool:
            history = await if_found(saga.fetch_history())
            events = history.events if history else ()
            return any(event.HasField("activity_task_completed_event_attributes") for event in events)

        booking = asyncio.create_task(book_hotel())
        await until(has_reserved_slot)
        await saga.cancel()
        with pytest.raises(SagaRolledBack) as rolled_back:
            await booking

    assert (desk.made, rolled_back.value.report.state) == (["flight"], SagaState.COMPENSATED)


@pytest.mark.nightly
@pytest.mark.parametrize("undo", UNDOS)
def test_a_tool_keeps_to_its_rate_within_an_undo(undo: str, tmp_path: Path) -> None:
    arrivals: dict[str, float] = {}

    @compensable(undo=lambda _: None, provider="bank")
    def refund(who: str) -> None:
        arrivals[who] = time.monotonic()

    @compensable(undo=UNDOS[undo](refund))
    def sell(who: str) -> None:
        arrivals[f"sold to {who}"] = time.monotonic()

    settings = simulated_settings(tmp_path).model_copy(update={"provider_rates": "bank=0.5"})
    with Countermand(name="refunds", settings=settings) as sagas:
        rolled_back_after(sagas, lambda: sell("ada"), lambda: sell("bob"))

    assert arrivals["ada"] - arrivals["sold to bob"] > 1.9
