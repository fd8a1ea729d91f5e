"""Locks in the user's own graph."""

import asyncio
from datetime import timedelta

import pytest

from countermand import Countermand, SagaRolledBack, ToolRefused
from tests.support.own_graphs import GO, Desk, chain


@pytest.mark.real_temporal
async def test_a_second_run_finds_the_key_busy(sagas: Countermand) -> None:
    desk = Desk(locks="thing:{args.what}", lock_timeout=timedelta())
    holding, tried = asyncio.Event(), asyncio.Event()

    async def hold(_state: object) -> None:
        await desk.book.ainvoke({"what": "map"})
        holding.set()
        await tried.wait()
        raise LookupError

    async def first() -> None:
        async with sagas.transaction():
            await sagas.wrap(chain(hold)).ainvoke(GO)

    running = asyncio.create_task(first())
    await holding.wait()
    async with sagas.transaction(rollback="on_error"):
        with pytest.raises(ToolRefused, match="busy"):
            await desk.book.ainvoke({"what": "map"})
    tried.set()

    with pytest.raises(SagaRolledBack):
        await running
    assert (desk.made, desk.booked) == (["map"], [])
