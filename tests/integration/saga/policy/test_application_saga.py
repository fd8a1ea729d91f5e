"""Transactions that a client drives, whose requests may overlap, repeat or stop."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import replace
from datetime import timedelta

import pytest

from countermand import Policy, Principal, SagaState
from countermand.saga.client.workflow_handle import SagaWorkflowHandle
from countermand.saga.workflows.application_saga import ApplicationSaga
from countermand.saga.workflows.messages import ApplicationSagaInput, ClientStateDelta, EndRequest
from countermand.testing.servers import until
from tests.support.providers.bank import UNANSWERED, booked, debit, wire
from tests.support.sagas.entry_points import EntryPoints
from tests.support.sagas.histories import check_workflows

Open = Callable[..., SagaWorkflowHandle]


@pytest.fixture
async def opened(entry_points: EntryPoints, account: str) -> AsyncGenerator[Open]:
    def handle(**options: object) -> SagaWorkflowHandle:
        start = ApplicationSagaInput.model_validate({"lease": timedelta(minutes=5), **options})
        return SagaWorkflowHandle(entry_points.client, account, start, task_queue=entry_points.queue)

    yield handle
    await check_workflows(entry_points.client, [account])


async def test_a_repeated_request_has_one_effect_and_an_ended_transaction_never_starts_again(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    request = entry_points.request(debit, {"account": account, "amount": 1})
    first, again = [await opened().call(request) for _ in range(2)]
    await opened().end(EndRequest(commit=True))

    late = await opened().call(entry_points.request(debit, {"account": account, "amount": 2}))

    assert (first, late.error) == (again, "the transaction has ended")
    assert [*booked[account].values()] == [1]


async def test_a_transaction_is_rolled_back_when_its_lease_runs_out(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    driven = opened(lease=timedelta(milliseconds=200))
    reply = await driven.call(entry_points.request(debit, {"account": account, "amount": 1}))
    await driven.renew()

    await entry_points.client.get_workflow_handle(account).result()

    assert reply.result is not None
    assert ((await driven.end(EndRequest(commit=True))).report.state, booked[account]) == (SagaState.COMPENSATED, {})


async def test_a_user_cannot_approve_under_four_eyes(opened: Open, entry_points: EntryPoints, account: str) -> None:
    driven = opened(policy=Policy(four_eyes=True), principal=Principal(user="ada"))

    reply = await driven.call(entry_points.request(wire, {"account": account}).model_copy(update={"approved": True}))
    await driven.end(EndRequest(commit=True))

    assert reply.approval is not None
    assert booked[account] == {}


async def test_a_cancelled_call_is_undone_and_the_transaction_stays_open(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    async def landed() -> bool:
        return UNANSWERED in booked[account].values()

    async def undone() -> bool:
        return not await landed()

    driven, unprobed = opened(), replace(debit, probe=None)
    await driven.call(entry_points.request(debit, {"account": account, "amount": 1}))
    call = asyncio.create_task(driven.call(entry_points.request(unprobed, {"account": account, "amount": UNANSWERED})))
    await until(landed)

    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await until(undone)

    assert (await driven.end(EndRequest(commit=True))).report.state is SagaState.COMMITTED
    assert [*booked[account].values()] == [1]


async def test_notes_that_arrive_late_do_not_replace_newer_ones(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    """A question that was lost in this way let its answer approve a parallel call."""
    driven = opened()
    for writer, number, note in (("a", 2, "new"), ("a", 1, "old"), ("b", 1, "resumed")):
        delta = ClientStateDelta(writer=writer, number=number, changes={writer: note})
        await driven.call(
            entry_points.request(debit, {"account": account, "amount": 1}).model_copy(update={"state_delta": delta})
        )
    await driven.end(EndRequest(commit=True))

    assert (await driven.handle.query(ApplicationSaga.progress)).client_state == {"a": "new", "b": "resumed"}


async def test_an_approved_call_is_made_beside_one_that_is_yet_to_be_approved(
    opened: Open, entry_points: EntryPoints, account: str
) -> None:
    driven = opened()
    await driven.begin()
    for _ in range(5):  # Most pairs arrive in one workflow task, and so overlap.
        first = entry_points.request(wire, {"account": account})
        question = (await driven.call(first)).approval
        assert question is not None
        approved = first.model_copy(update={"id": f"{first.id}-again", "approved": True, "question": question.id})
        made, asked = await asyncio.gather(
            *map(driven.call, (approved, entry_points.request(wire, {"account": account})))
        )
        assert (made.error, asked.approval is not None) == ("", True)
    await driven.end(EndRequest(commit=True))

    assert len(booked[account]) == 5
