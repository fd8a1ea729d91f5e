"""Locks in the user's own graph."""

import asyncio
from contextlib import suppress
from contextvars import Context

import pytest

from countermand import Countermand, CountermandError, Principal, SagaRolledBack, ToolRefused
from countermand.testing import until
from tests.support.own_graphs import GO, Desk, chain, with_deadline


@pytest.mark.real_temporal
async def test_a_second_run_finds_the_key_busy(sagas: Countermand) -> None:
    desk = Desk(locks="thing:{args.what}")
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
    async with with_deadline(sagas, 0.001) as impatient, impatient.transaction(rollback="on_error"):
        with pytest.raises(ToolRefused, match="busy"):
            await desk.book.ainvoke({"what": "map"})
    tried.set()

    with pytest.raises(SagaRolledBack):
        await running
    assert (desk.made, desk.booked) == (["map"], [])


async def test_sagas_take_turns_with_a_recovery_deadline_of_zero(sagas: Countermand) -> None:
    desk = Desk(locks="counter")
    waiter = asyncio.Future[str]()

    async def second() -> None:
        async with hasty.transaction() as saga:
            waiter.set_result(saga.id)
            await desk.book.ainvoke({"what": "second"})

    async def is_waiting() -> bool:
        with suppress(CountermandError):
            return bool((await hasty.areport(await waiter)).lock_waits)
        return False

    async with with_deadline(sagas, 0) as hasty:
        async with hasty.transaction():
            await desk.book.ainvoke({"what": "first"})
            running = asyncio.create_task(second(), context=Context())
            await until(is_waiting)
        await running

    assert desk.made == ["first", "second"]


async def test_only_the_runs_of_one_customer_take_turns_at_that_customers_cart(sagas: Countermand) -> None:
    desk = Desk(locks="cart:{principal.user}")
    saga_ids = {user: asyncio.Future[str]() for user in ("ada", "bob")}

    async def shop(user: str, what: str) -> None:
        async with sagas.transaction(principal=Principal(user=user)) as saga:
            saga_ids[user].set_result(saga.id)
            await desk.book.ainvoke({"what": what})

    async def is_waiting() -> bool:
        with suppress(CountermandError):
            return bool((await sagas.areport(await saga_ids["ada"])).lock_waits)
        return False

    async with sagas.transaction(principal=Principal(user="ada")):
        await desk.book.ainvoke({"what": "ada's lamp"})
        second_run = asyncio.create_task(shop("ada", "ada's rug"), context=Context())
        await until(is_waiting)
        await asyncio.create_task(shop("bob", "bob's vase"), context=Context())
        await desk.book.ainvoke({"what": "ada's checkout"})
    await second_run

    assert desk.made == ["ada's lamp", "bob's vase", "ada's checkout", "ada's rug"]
