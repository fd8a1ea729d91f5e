"""Concurrent calls of a workflow keep their order, although some wait for a price or an approval."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

import pytest
from temporalio import workflow
from temporalio.client import WorkflowHandle
from temporalio.worker import Worker

from countermand import Limit, Limits, Money, Policy
from countermand.saga import workflow_saga
from countermand.saga.history.load import read_report
from countermand.testing.servers import until
from tests.support.providers.bank import BANK, DECLINED, booked
from tests.support.sagas.entry_points import EntryPoints
from tests.support.sagas.histories import check_workflows

Calls = list[tuple[str, int]]
Start = Callable[[Calls], Awaitable[WorkflowHandle["Concurrent", None]]]

_PRICED = Limit(money=Money(amount=10_000, currency="eur"))
POLICY = Policy(limits=Limits(tools={"buy": _PRICED}), approvals={"debit": "above 500", "wire": "never"})


@workflow.defn(sandboxed=False)
class Concurrent:
    def __init__(self) -> None:
        self._calls: list[asyncio.Task[object]] = []

    @workflow.run
    async def run(self, calls: Calls) -> None:
        async with workflow_saga(policy=POLICY) as saga:
            self._calls = [
                asyncio.create_task(saga.run(BANK[name], {"account": saga.id, "amount": amount}))
                for name, amount in calls
            ]
            await asyncio.gather(*self._calls, return_exceptions=True)

    @workflow.signal
    def abandon_first(self) -> None:
        self._calls[0].cancel()


@pytest.fixture
async def start(entry_points: EntryPoints, account: str) -> AsyncGenerator[Start]:
    client = entry_points.client
    async with Worker(client, task_queue=account, workflows=[Concurrent]):
        yield lambda calls: client.start_workflow(Concurrent.run, calls, id=account, task_queue=account)
    await check_workflows(client, [account], [Concurrent])


@pytest.mark.parametrize(
    ("calls", "effects"),
    [
        ([("buy", DECLINED), ("wire", 2)], []),
        ([("wire", 2), ("buy", DECLINED)], []),
        ([("wire", 3), ("buy", 1), ("deliver", 2), ("wire", 4)], [1, 2, 3, 4]),
    ],
)
async def test_no_call_overtakes_a_payment_that_waits_for_its_price(
    start: Start, account: str, calls: Calls, effects: list[int]
) -> None:
    await (await start(calls)).result()

    assert [*booked[account].values()] == effects


async def test_an_effect_waits_for_an_earlier_one_until_that_is_abandoned(
    start: Start, entry_points: EntryPoints, account: str
) -> None:
    saga = await start([("debit", 900), ("debit", 50), ("get_voucher", 0)])

    async def read_is_done() -> bool:
        report = await read_report(entry_points.client, account)
        return report is not None and [step.outcome for step in report.steps[2:]] == ["done"]

    await until(read_is_done)
    assert not booked[account]

    await saga.signal(Concurrent.abandon_first)
    await saga.result()
    assert [*booked[account].values()] == [50]
