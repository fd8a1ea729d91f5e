"""A rollback does not wait for the database of the locks and the daily limits."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from sqlalchemy import func, select
from temporalio.testing import ActivityEnvironment

from countermand import (
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaReport,
    SagaRolledBack,
    StepContext,
    compensable,
    irreversible,
)
from countermand.operations import settled
from countermand.saga.audit.database import LockRow
from countermand.saga.locks.activities import request_locks
from countermand.saga.locks.messages import LockRequest
from countermand.saga.records.shared_database import database_of
from countermand.saga.workflows.user_workflow import STATUS
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Scripted, simulated_settings

PER_DAY: dict[str, Any] = {
    "policy": Policy(limits=Limits(day=Limit(count=2))),
    "principal": Principal(user="ada", tenant="shop"),
}
PRICED: dict[str, Any] = {"price": lambda _: Money(amount=100, currency="eur")}
BY_VALUES: dict[str, Any] = {"probe": lambda _: None, "probe_by": "values", "visible_within": timedelta(seconds=0.1)}


class Shop:
    """``note`` needs no row of the database, and ``buy`` does."""

    def __init__(self, **options: Any) -> None:
        self.effects: list[str] = []
        self.saga_id = ""

        def add(what: str, step: StepContext) -> dict[str, str]:
            self.saga_id = step.saga_id
            self.effects.append(what)
            return {"what": what}

        async def note(what: str, step: StepContext) -> dict[str, str]:
            return add(what, step)

        async def buy(what: str, step: StepContext) -> dict[str, str]:
            return add(what, step)

        free: dict[str, Any] = {"undo": lambda call: self.effects.remove(call.args["what"]), "price": "free"}
        self.note = compensable(**RAISES | free)(note)
        self.buy = compensable(**RAISES | free | options)(buy)


@contextmanager
def unresponsive(database: Path) -> Generator[None]:
    with closing(sqlite3.connect(database)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield


@contextmanager
def failing(database: Path) -> Generator[None]:
    """Each request for a lock fails at once, as when a server refuses connections."""
    with closing(sqlite3.connect(database, timeout=30)) as other:
        other.execute(f"ALTER TABLE {LockRow.__tablename__} RENAME TO away")
        try:
            yield
        finally:
            other.execute(f"ALTER TABLE away RENAME TO {LockRow.__tablename__}")


@pytest.mark.parametrize("options", [{"locks": "item:{args.what}"}, {"once_per": "{args.what}"}, PRICED], ids=min)
async def test_a_cancelled_run_is_undone_while_its_call_waits(tmp_path: Path, options: dict[str, Any]) -> None:
    shop = Shop(**options)
    settings = simulated_settings(tmp_path).model_copy(update={"recovery_seconds": 600})

    async with Countermand(shop.note, shop.buy, name="shop", settings=settings) as sagas:

        async def is_waiting() -> bool:
            saga = (await sagas.client()).get_workflow_handle(shop.saga_id)
            return bool(shop.saga_id) and len((await saga.query(STATUS, result_type=SagaReport)).steps) > 1

        async def is_undone() -> bool:
            return not shop.effects

        await sagas.client()
        agent = sagas.wrap(create_agent(Scripted(script=["note:a", "buy:b"]), [shop.note, shop.buy]), **PER_DAY)
        with unresponsive(tmp_path / "audit.db"):
            run = asyncio.create_task(agent.ainvoke(GO))
            await until(is_waiting)
            run.cancel()
            await asyncio.wait_for(until(is_undone), 20)
        await asyncio.wait([run])
        report = await settled(await sagas.client(), await sagas.areport(shop.saga_id))

    assert (report.state, shop.effects) == ("compensated", [])


def impatient(shop: Shop, folder: Path) -> Countermand:
    settings = simulated_settings(folder).model_copy(update={"recovery_seconds": 0.2})
    return Countermand(shop.note, shop.buy, name="shop", settings=settings)


async def order(sagas: Countermand, shop: Shop) -> None:
    async with sagas.transaction():
        await shop.note.ainvoke({"what": "note"})
        await shop.buy.ainvoke({"what": "lamp"})


async def assert_gives_up(ordering: Awaitable[None]) -> None:
    with pytest.raises(SagaRolledBack, match="the database of the locks is not available"):
        await asyncio.wait_for(ordering, 100)


async def lock_rows(sagas: Countermand) -> int:
    query = select(func.count()).select_from(LockRow)
    return await database_of(await sagas.client()).write(lambda connection: connection.execute(query).scalar_one())


@pytest.mark.parametrize("outage", [failing, pytest.param(unresponsive, marks=pytest.mark.nightly)])
async def test_a_probe_by_values_waits_for_the_database_until_the_recovery_deadline(
    tmp_path: Path, outage: Callable[[Path], AbstractContextManager[None]]
) -> None:
    shop = Shop(**BY_VALUES)

    async with impatient(shop, tmp_path) as sagas:

        async def is_released() -> bool:
            return not await lock_rows(sagas)

        assert await lock_rows(sagas) == 0
        with outage(tmp_path / "audit.db"):
            await assert_gives_up(order(sagas, shop))
            assert shop.effects == []
        # A request that hung is granted now.
        await until(is_released)
        await order(sagas, shop)

    assert shop.effects == ["note", "lamp"]


async def test_an_outage_also_ends_the_wait_behind_an_equal_call(tmp_path: Path) -> None:
    has_lock, may_call = asyncio.Event(), asyncio.Event()

    async def slow_probe(_call: object) -> None:
        has_lock.set()
        await may_call.wait()

    shop = Shop(**BY_VALUES | {"probe": slow_probe})

    async with impatient(shop, tmp_path) as sagas:

        async def is_waiting() -> bool:
            return await lock_rows(sagas) > 1

        holder = asyncio.create_task(order(sagas, shop))
        await has_lock.wait()
        waiter = asyncio.create_task(order(sagas, shop))
        await until(is_waiting)
        with failing(tmp_path / "audit.db"):
            await assert_gives_up(waiter)
        may_call.set()
        await holder

    assert shop.effects == ["note", "lamp"]


async def test_past_its_pivot_a_probe_by_values_outlasts_the_outage(tmp_path: Path) -> None:
    shop = Shop(**BY_VALUES)
    is_sent = asyncio.Event()

    @irreversible(price="free", refusals=(), approval="never")
    async def send(what: str) -> str:
        """Send a letter."""
        is_sent.set()
        return what

    async with impatient(shop, tmp_path) as sagas:
        assert await lock_rows(sagas) == 0
        model = Scripted(script=["send:letter", "buy:rug"])
        agent = sagas.wrap(create_agent(model, [send, shop.buy], checkpointer=InMemorySaver()))
        with failing(tmp_path / "audit.db"):
            run = asyncio.create_task(agent.ainvoke(GO, THREAD))
            await asyncio.wait_for(is_sent.wait(), 60)
            # Two other sagas reach their deadlines meanwhile.
            await assert_gives_up(order(sagas, shop))
            await assert_gives_up(order(sagas, shop))
        await run

    assert shop.effects == ["rug"]


async def test_a_database_that_hangs_holds_up_only_one_workflow_task(tmp_path: Path) -> None:
    now = datetime.now(UTC)
    request = LockRequest(id="1", owner="1", workflow_id="1", user="", steps={"1": ("a",)}, at=now)

    async with Countermand(name="shop", settings=simulated_settings(tmp_path)) as sagas:
        regular = ActivityEnvironment(await sagas.client())
        local = ActivityEnvironment(await sagas.client())
        local.info = replace(local.info, is_local=True)
        with unresponsive(tmp_path / "audit.db"):
            first = await local.run(request_locks, request, now)
            second = await asyncio.wait_for(local.run(request_locks, request, now), 0.5)
        afterwards = [await each.run(request_locks, request, now) for each in (regular, local)]

    assert [response.state for response in (first, second, *afterwards)] == 2 * ["unanswered"] + 2 * ["granted"]
