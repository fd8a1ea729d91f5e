"""A rollback does not wait for the database of the locks and the daily limits."""

import asyncio
import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from temporalio.testing import ActivityEnvironment

from countermand import Countermand, Limit, Limits, Money, Policy, Principal, SagaReport, StepContext, compensable
from countermand.operations import settled
from countermand.saga.locks.activities import request_locks
from countermand.saga.locks.messages import LockRequest
from countermand.saga.workflows.user_workflow import STATUS
from countermand.testing import until
from tests.support.own_graphs import GO, Scripted, simulated_settings

PER_DAY: dict[str, Any] = {
    "policy": Policy(limits=Limits(day=Limit(count=2))),
    "principal": Principal(user="ada", tenant="shop"),
}
PRICED: dict[str, Any] = {"price": lambda _: Money(amount=100, currency="eur")}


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
        self.note = compensable(**free)(note)
        self.buy = compensable(**free | options)(buy)


@contextmanager
def unresponsive(database: Path) -> Generator[None]:
    with closing(sqlite3.connect(database)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield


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
