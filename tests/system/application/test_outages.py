"""Temporal becomes unreachable in the middle of a run. What the caller learns is true, and the saga ends by itself."""

import asyncio
from datetime import timedelta
from itertools import product
from pathlib import Path

from temporalio.client import Client

from countermand import Countermand, SagaRolledBack, SagaState, compensable
from countermand.saga import TemporalUnreachable
from countermand.settings import Settings
from countermand.testing import until
from tests.support.own_graphs import Desk, settings_for
from tests.support.servers.tcp_proxy import tcp_proxy

_BRIEF = 4
"""Seconds: longer than an activity may be silent, shorter than a client retries."""


async def _book_through_outage(client: Client, settings: Settings, moment: str, *, brief: bool) -> None:
    """A long outage lasts until the caller has given up."""
    desk, moments = Desk(), {moment}

    def reach(now: str) -> None:
        if now in moments:
            moments.clear()
            proxy.cut()
            if brief:
                asyncio.get_running_loop().call_later(_BRIEF, proxy.heal)

    async def cancel(result: dict[str, int]) -> None:
        reach("undo")
        desk.cancel(result)

    @compensable(undo=cancel)
    async def book(what: str) -> dict[str, int]:
        reach(f"booking a {what}")
        return desk.reserve(what)

    async with tcp_proxy(int(settings.temporal_host.rpartition(":")[2])) as proxy:
        settings = settings.model_copy(update={"temporal_host": f"127.0.0.1:{proxy.port}"})
        async with Countermand(name=f"outage-{proxy.port}", lease=timedelta(seconds=15), settings=settings) as sagas:
            saga, learned = sagas.transaction(), SagaState.COMMITTED
            try:
                async with saga:
                    await book("seat")
                    reach("between calls")
                    await book("room")
                    reach("commit")
                    if moment == "undo":
                        await book("car")
            except SagaRolledBack as rolled_back:
                learned = rolled_back.report.state
            except TemporalUnreachable:
                learned = None
            proxy.heal()

            async def has_settled() -> bool:
                return (await sagas.areport(saga.id)).state in {SagaState.COMMITTED, SagaState.COMPENSATED}

            await client.get_workflow_handle(saga.id).result()
            await until(has_settled)
            committed = (await sagas.areport(saga.id)).state is SagaState.COMMITTED

    assert desk.booked == (["room", "seat"] if committed else []), moment
    assert len(desk.made) == len(set(desk.made)), moment
    assert (learned is SagaState.COMMITTED) == committed, moment
    assert brief or learned is None, moment


async def test_an_outage_at_any_moment(temporal_local: Client, tmp_path: Path, full: bool) -> None:
    settings = settings_for(temporal_local, tmp_path)
    moments = ("between calls", "booking a room", "commit", "undo")
    async with asyncio.TaskGroup() as runs:
        for moment, brief in product(moments, (False, True) if full else (False,)):
            runs.create_task(_book_through_outage(temporal_local, settings, moment, brief=brief))
