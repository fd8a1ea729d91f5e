"""A worker that exits finishes the calls that it has begun, however short its time for model calls is."""

import asyncio
import threading
import uuid
from typing import Any

import pytest
from langchain.agents import create_agent

from countermand import Call, Countermand, TenantScope, compensable
from countermand.application.engine import WorkerOptions
from countermand.testing import until
from tests.support.own_graphs import Scripted
from tests.support.sagas.segments import rolled_back

pytestmark = pytest.mark.real_temporal

SLOW = 3
"""Seconds that the bank takes to answer once the worker exits: longer than all other waits of that exit."""


class Bank:
    """Has no keys and no lookup. It books each request at once, and holds the response of the ``slow`` one."""

    def __init__(self, slow: str) -> None:
        self.requests: list[str] = []
        self.answers = threading.Event()
        self._slow = slow

        async def refund(_call: Call) -> None:
            await self._receive("refund")

        @compensable(undo=refund)
        async def charge_slowly() -> None:
            """Charge the card."""
            await self._receive("charge")

        self.charge = charge_slowly

    async def _receive(self, request: str) -> None:
        self.requests.append(request)
        if request == self._slow:
            await asyncio.to_thread(self.answers.wait)

    async def is_holding(self) -> bool:
        return self._slow in self.requests

    async def outlast_exit_of(self, worker: Countermand) -> None:
        asyncio.get_running_loop().call_later(SLOW, self.answers.set)
        await asyncio.to_thread(worker.close)
        assert self.answers.is_set()


def two_workers(sagas: Countermand, bank: Bank) -> list[Countermand]:
    name, settings = uuid.uuid4().hex, sagas.settings.model_copy(update={"drain_seconds": 0.1})
    workers = [Countermand(bank.charge, name=name, settings=settings) for _ in range(2)]
    for no, worker in enumerate(workers):
        # With equal options, the two would share their workers.
        worker.worker_options = WorkerOptions(is_worker=True, patience=no)
    return workers


async def test_a_served_turn_commits_on_the_next_worker(sagas: Countermand) -> None:
    bank = Bank(slow="charge")
    old, new = two_workers(sagas, bank)
    agent: Any = create_agent(Scripted(script=["charge_slowly:"]), [bank.charge])

    async with old, new:
        served = old.serve(agent, name="shop")
        turn = asyncio.create_task(new.chat(served).asay("Pay"))
        await until(bank.is_holding)
        new.serve(agent, name="shop")
        await bank.outlast_exit_of(old)

        assert ((await turn).ending, bank.requests) == ("committed", ["charge"])


async def test_an_undo_is_not_cut_off_and_repeated(sagas: Countermand) -> None:
    bank = Bank(slow="refund")
    old, new = two_workers(sagas, bank)
    client = await sagas.client()

    async with old:
        async with old.transaction() as saga:
            await bank.charge.ainvoke({})
        revoking = asyncio.create_task(
            old.arevoke(saga.id, by="grace", reason="a mistake", scope=TenantScope(tenant="default"))
        )
        await until(bank.is_holding)
        revoking.cancel()
        async with new:
            await bank.outlast_exit_of(old)
            report = await rolled_back(client, saga.id)

    assert (report.state, bank.requests) == ("compensated", ["charge", "refund"])


async def test_an_idle_worker_stops_at_once(sagas: Countermand) -> None:
    bank = Bank(slow="refund")
    agent: Any = create_agent(Scripted(script=["charge_slowly:"]), [bank.charge])
    settings = sagas.settings.model_copy(update={"drain_seconds": 600})

    async with asyncio.timeout(60), Countermand(name=uuid.uuid4().hex, settings=settings) as worker:
        await worker.chat(worker.serve(agent, name="shop")).asay("Pay")
