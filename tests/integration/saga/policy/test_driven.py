"""Transactions that a client drives, whose requests may overlap, repeat or stop."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from datetime import timedelta

import pytest

from countermand import Limit, Limits, Policy, Principal, SagaState
from countermand.saga.driven.client import DrivenTransaction
from countermand.saga.driven.messages import CallRequest, OpenTransaction
from tests.support.mcp.gateways import Gateway, call
from tests.support.providers.bank import booked
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.entry_points import EntryPoints
from tests.support.sagas.histories import check_workflows

Open = Callable[..., DrivenTransaction]


@pytest.fixture
async def opened(entry_points: EntryPoints, account: str) -> AsyncGenerator[Open]:
    def handle(**options: object) -> DrivenTransaction:
        start = OpenTransaction.model_validate({"lease": timedelta(minutes=5), **options})
        return DrivenTransaction(entry_points.client, account, start, task_queue=entry_points.queue)

    yield handle
    await check_workflows(entry_points.client, [account])


def debit(account: str, amount: int) -> CallRequest:
    return CallRequest(id=str(amount), tool="debit", args={"account": account, "amount": amount})


async def test_overlapping_undos_undo_each_step_once(opened: Open, account: str) -> None:
    driven = opened()
    for amount in (1, 2, 3):
        await driven.call(debit(account, amount))

    replies = await asyncio.gather(*map(driven.undo_to, (1, 2, 1)))
    kept = [*booked[account].values()]
    _, ended = await asyncio.gather(driven.undo_to(0), driven.end(commit=False))

    assert ([reply.error for reply in replies], kept, booked[account]) == (["", "", ""], [1], {})
    assert [(step.compensation, step.undo_no) for step in ended.report.steps] == [("done", 3), ("done", 2), ("done", 1)]


async def test_an_undo_to_an_unknown_step_is_refused_with_the_steps_that_exist(opened: Open, account: str) -> None:
    driven = opened()
    await driven.call(debit(account, 1))

    reply = await driven.undo_to(999)

    assert reply.error == "there is no step 999: name the last step to keep: 0 (none), 1 (debit)"
    assert (await driven.end(commit=True)).report.state is SagaState.COMMITTED


async def test_a_repeated_request_has_one_effect_and_an_ended_transaction_never_starts_again(
    opened: Open, account: str
) -> None:
    first, again = [await opened().call(debit(account, 1)) for _ in range(2)]
    await opened().end(commit=True)

    late = await opened().call(debit(account, 2))

    assert (first, late.error) == (again, "the transaction has ended")
    assert [*booked[account].values()] == [1]


async def test_a_transaction_is_rolled_back_when_its_lease_runs_out(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    driven = opened(lease=timedelta(milliseconds=200))
    reply = await driven.call(debit(account, 1))
    await driven.renew()

    await entry_points.client.get_workflow_handle(account).result()

    assert reply.result is not None
    assert ((await driven.end(commit=True)).report.state, booked[account]) == (SagaState.COMPENSATED, {})


async def test_a_user_cannot_approve_under_four_eyes_and_an_undo_withdraws_the_request(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    driven = opened(policy=Policy(four_eyes=True), principal=Principal(user="ada"))
    wiring = asyncio.create_task(
        driven.call(CallRequest(id="1", tool="wire", args={"account": account}, approved=True))
    )
    await wait_for_approvals(entry_points.client.get_workflow_handle(account))

    await driven.undo_to(0)

    assert (await wiring).error == "not run: the approval was withdrawn"
    await driven.end(commit=True)
    assert booked[account] == {}


async def test_the_single_calls_of_a_gateways_client_are_one_session(bank_gateway: Gateway, account: str) -> None:
    once = Policy(limits=Limits(session=Limit(count=1)))
    async with bank_gateway.with_policy(once, Principal()) as gateway, gateway.connect() as mcp:
        await call(mcp, "get_voucher", account=account)
        await asyncio.gather(*(call(mcp, "debit", account=account, amount=1, voucher="v1") for _ in range(3)))

    assert len(booked[account]) == 1
