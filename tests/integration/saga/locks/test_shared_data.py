"""Locks and SQL tools in the user's own graph."""

import asyncio
from datetime import timedelta

import pytest

from countermand import Countermand, Execution, SagaRolledBack, ToolRefused
from tests.integration.tools.sql.conftest import other, url
from tests.support.own_graphs import GO, Desk, chain
from tests.support.sql.bank import SCHEMA, set_balance_now
from tests.support.sql.calls import OtherProgram

__all__ = ["other", "url"]


@pytest.mark.real_temporal
async def test_a_second_run_finds_the_key_and_the_row_busy(sagas: Countermand, other: OtherProgram) -> None:
    other.run(SCHEMA)
    other.run("INSERT INTO accounts VALUES (1, 100)")
    desk = Desk(locks="thing:{what}", execution=Execution(lock_timeout=timedelta()))
    calls = [(desk.book, {"what": "map"}), (set_balance_now, {"account": 1, "amount": 5})]
    holding, tried = asyncio.Event(), asyncio.Event()

    async def hold(_state: object) -> None:
        for tool, args in calls:
            await tool.ainvoke(args)
        holding.set()
        await tried.wait()
        raise LookupError

    async def first() -> None:
        async with sagas.transaction():
            await sagas.wrap(chain(hold)).ainvoke(GO)

    running = asyncio.create_task(first())
    await holding.wait()
    async with sagas.transaction(rollback="on_error"):
        for tool, args in calls:
            with pytest.raises(ToolRefused, match="busy"):
                await tool.ainvoke(args)
    tried.set()

    with pytest.raises(SagaRolledBack):
        await running
    assert (desk.made, desk.booked, other.column("SELECT balance FROM accounts")) == (["map"], [], [100])
