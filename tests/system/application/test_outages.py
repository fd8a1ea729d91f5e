"""Temporal becomes unreachable in the middle of a run. The run waits for it, or its caller learns the truth."""

import asyncio
from datetime import timedelta
from itertools import product
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Call, Countermand, SagaRolledBack, SagaState, compensable
from countermand.saga import TemporalUnreachable
from countermand.settings import Settings
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Desk, chain, settings_for
from tests.support.servers.tcp_proxy import tcp_proxy


async def _book_through_outage(client: Client, settings: Settings, moment: str) -> None:
    """The outage lasts until the caller has given up."""
    desk, moments = Desk(), {moment}

    def reach(now: str) -> None:
        if now in moments:
            moments.clear()
            proxy.cut()

    async def cancel(call: Call[dict[str, int]]) -> None:
        reach("undo")
        desk.cancel(call.result)

    @compensable(undo=cancel, **RAISES)
    async def book(what: str) -> dict[str, int]:
        reach(f"booking a {what}")
        return desk.reserve(what)

    async with tcp_proxy(int(settings.temporal_host.rpartition(":")[2])) as proxy:
        settings = settings.model_copy(update={"temporal_host": f"127.0.0.1:{proxy.port}", "outage_seconds": 5})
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
    assert learned is None, moment


async def test_an_outage_that_outlasts_its_caller(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)
    async with asyncio.TaskGroup() as runs:
        for moment in ("between calls", "booking a room", "commit", "undo"):
            runs.create_task(_book_through_outage(temporal_local, settings, moment))


async def _finish_despite_outage(settings: Settings, moment: str, seconds: int, *, is_served: bool) -> None:
    desk = Desk()
    moments = {moment}
    loop = asyncio.get_running_loop()

    def reach(now: str) -> None:
        if now in moments:
            moments.clear()
            loop.call_soon_threadsafe(proxy.cut)
            loop.call_soon_threadsafe(loop.call_later, seconds, proxy.heal)

    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    async def book(what: str) -> dict[str, int]:
        reach(f"booking a {what}")
        return desk.reserve(what)

    async def order(_state: object) -> None:
        reach("first call")
        await book("seat")
        reach("between calls")
        await book("room")
        reach("commit")

    async with tcp_proxy(int(settings.temporal_host.rpartition(":")[2])) as proxy:
        settings = settings.model_copy(update={"temporal_host": f"127.0.0.1:{proxy.port}"})
        async with Countermand(name=f"outage-{proxy.port}", settings=settings) as sagas:
            if is_served:
                turn = await sagas.chat(await asyncio.to_thread(sagas.serve, chain(order), name="desk")).asay("go")
                assert turn.ending == "committed", (moment, seconds, turn.text)
            else:
                await sagas.wrap(chain(order)).ainvoke(GO)

    assert (desk.made, desk.cancelled) == (["seat", "room"], []), (moment, seconds)


@pytest.mark.parametrize("is_served", [False, True])
async def test_a_run_keeps_its_saga_through_an_outage_at_any_moment(
    temporal_local: Client, tmp_path: Path, is_served: bool
) -> None:
    """With the default lease of 30 seconds, and a tool that has neither a key nor a probe."""
    settings = settings_for(temporal_local, tmp_path)
    moments = ("first call", "between calls", "booking a room", "commit")
    async with asyncio.TaskGroup() as runs:
        for moment, seconds in product(moments, (15, 30, 50)):
            runs.create_task(_finish_despite_outage(settings, moment, seconds, is_served=is_served))


async def test_a_chat_that_gives_up_names_the_turn_that_goes_on(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)
    loop = asyncio.get_running_loop()

    def lose_temporal(_state: object) -> None:
        loop.call_soon_threadsafe(proxy.cut)

    async with tcp_proxy(int(settings.temporal_host.rpartition(":")[2])) as proxy:
        distant = settings.model_copy(update={"temporal_host": f"127.0.0.1:{proxy.port}", "outage_seconds": 1})
        async with (
            Countermand(name="chat-worker", settings=settings) as worker,
            Countermand(name="chat-client", settings=distant) as client,
        ):
            chat = client.chat(worker.serve(chain(lose_temporal), name="desk"))
            with pytest.raises(TemporalUnreachable, match=f"The turn goes on: .*{chat.session}/t1"):
                await chat.asay("go")
            proxy.heal()
