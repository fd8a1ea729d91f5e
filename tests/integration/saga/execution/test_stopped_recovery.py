"""A run stops while a call has no answer: it pauses and is resumed, or its rollback needs the call's result."""

import asyncio
import time
import uuid
from collections.abc import AsyncGenerator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from temporalio import workflow
from temporalio.api.enums.v1 import EventType
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from countermand import Countermand, SagaRolledBack, SagaState, StepContext, Toolset, compensable, irreversible
from countermand.saga import served_tools, workflow_saga
from countermand.saga.history.load import all_steps
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.protocol.history import check_history
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, with_deadline
from tests.support.sagas.segments import rolled_back

BRIEF = timedelta(milliseconds=100)


class Bank:
    """Loses every response until the rollback has begun, and then ``losses`` more."""

    def __init__(
        self, *, losses: int = 1, error: type[Exception] = TimeoutError, hangs: bool = False, **options: Any
    ) -> None:
        self.charges: dict[str, str] = {}
        self.calls: list[StepContext] = []
        options = {"undo": lambda call: self.refund(call.result["payment"])} | options

        @compensable(lands_within=BRIEF, visible_within=BRIEF, **RAISES | options)
        async def charge(what: str, idempotency_key: str, call: StepContext) -> dict[str, str]:
            self.calls.append(call)
            if error is TimeoutError:
                self.charges.setdefault(idempotency_key, "paid")
            if hangs and not call.for_undo:
                await asyncio.Event().wait()
            if self.resends <= losses:
                raise error
            return {"payment": idempotency_key, "for": what}

        self.charge = charge

    @property
    def resends(self) -> int:
        return sum(call.for_undo for call in self.calls)

    def refund(self, payment: str) -> None:
        self.charges[payment] = "refunded"

    async def was_called(self) -> bool:
        return bool(self.calls)

    async def disconnect(self, sagas: Countermand, **options: Any) -> None:
        agent = sagas.wrap(create_agent(Scripted(script=["charge:a"]), [self.charge]), **options)
        run = asyncio.create_task(agent.ainvoke(GO))
        await until(self.was_called)
        run.cancel()
        await asyncio.wait([run])

    async def ending(self, sagas: Countermand) -> SagaState:
        """Wait for the saga's end."""
        saga_id = self.calls[0].saga_id

        async def has_ended() -> bool:
            return (await sagas.areport(saga_id)).state not in {SagaState.OPEN, SagaState.COMPENSATING}

        await until(has_ended)
        return (await sagas.areport(saga_id)).state


@pytest.fixture
async def app(sagas: Countermand) -> AsyncGenerator[Countermand]:
    async with with_deadline(sagas, 4) as app:
        yield app


@pytest.mark.parametrize("rollback", [pytest.param("on_refusal", marks=pytest.mark.real_temporal), "on_request"])
async def test_a_disconnect_refunds_a_charge_without_an_answer(app: Countermand, rollback: str) -> None:
    bank = Bank()

    await bank.disconnect(app, rollback=rollback)

    assert (await bank.ending(app), [*bank.charges.values()]) == (SagaState.COMPENSATED, ["refunded"])
    client = await app.client()
    history = await client.get_workflow_handle(bank.calls[0].saga_id).fetch_history()
    assert (await check_history(history.events, client.data_converter, Toolset(bank.charge))).message == ""
    assert (await all_steps(client, history.workflow_id))[0].result is not None


async def test_so_does_a_failed_sibling(app: Countermand) -> None:
    bank = Bank()

    @compensable(undo=lambda _: None, undo_by="fenced_key", max_attempts=1, refusals=())
    async def ship(what: str, idempotency_key: str) -> str:
        await until(bank.was_called)
        raise TimeoutError(what, idempotency_key)

    with pytest.raises(SagaRolledBack):
        await app.wrap(create_agent(Scripted(script=["charge:a ship:a"]), [bank.charge, ship])).ainvoke(GO)

    assert (await bank.ending(app), [*bank.charges.values()]) == (SagaState.COMPENSATED, ["refunded"])


@workflow.defn
class Payment:
    @workflow.run
    async def run(self) -> None:
        with suppress(SagaRolledBack):
            async with workflow_saga() as saga:
                await saga.run(served_tools()["charge"], {"what": "a"})


@pytest.mark.real_temporal
async def test_so_does_a_workflow_that_is_cancelled_during_the_attempt(sagas: Countermand) -> None:
    bank = Bank(hangs=True)
    async with Countermand(bank.charge, name=uuid.uuid4().hex, settings=sagas.settings) as app:
        client = await app.client()
        async with Worker(client, task_queue="pay", workflows=[Payment], workflow_runner=UnsandboxedWorkflowRunner()):
            payment = await client.start_workflow(Payment.run, id=uuid.uuid4().hex, task_queue="pay")
            await until(bank.was_called)
            await payment.cancel()
            await payment.result()
        history = await payment.fetch_history()

    assert [*bank.charges.values()] == ["refunded"]
    assert (await check_history(history.events, client.data_converter, Toolset(bank.charge))).message == ""


@pytest.mark.real_temporal
async def test_so_does_the_recovery_of_a_workflow_that_is_terminated_during_the_attempt(sagas: Countermand) -> None:
    bank = Bank(hangs=True)
    async with Countermand(bank.charge, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        client = await own.client()
        queue = uuid.uuid4().hex
        async with Worker(client, task_queue=queue, workflows=[Payment], workflow_runner=UnsandboxedWorkflowRunner()):
            payment = await client.start_workflow(Payment.run, id=uuid.uuid4().hex, task_queue=queue)
            await until(bank.was_called)
            await payment.terminate()
            await recover(client, payment.id)
            report = await rolled_back(client, payment.id)

    assert ([*bank.charges.values()], [left.status for left in report.residuals]) == (["refunded"], ["watching"])


@pytest.mark.real_temporal
async def test_a_call_that_is_cancelled_before_a_worker_takes_it_is_never_made(sagas: Countermand) -> None:
    bank = Bank()
    queue = uuid.uuid4().hex
    async with Countermand(bank.charge, name=uuid.uuid4().hex, settings=sagas.settings) as app:
        client = await app.client()
        worker = partial(
            Worker, client, task_queue=queue, workflows=[Payment], workflow_runner=UnsandboxedWorkflowRunner()
        )
        payment = await client.start_workflow(Payment.run, id=uuid.uuid4().hex, task_queue=queue)

        async def has_event(kind: EventType.ValueType) -> bool:
            return kind in [event.event_type async for event in payment.fetch_history_events()]

        async with worker(no_remote_activities=True, max_cached_workflows=0):
            await until(partial(has_event, EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED))
            await payment.cancel()
            await until(partial(has_event, EventType.EVENT_TYPE_ACTIVITY_TASK_CANCELED))
        async with worker():
            await payment.result()
        history = await payment.fetch_history()
        (step,) = await all_steps(client, payment.id)

    assert (bank.charges, step.in_effect) == ({}, False)
    assert (await check_history(history.events, client.data_converter, Toolset(bank.charge))).message == ""


async def test_a_charge_that_never_answers_needs_a_person(app: Countermand) -> None:
    bank = Bank(losses=1000)

    await bank.disconnect(app)

    assert (await bank.ending(app), [*bank.charges.values()]) == (SagaState.NEEDS_ATTENTION, ["paid"])


async def test_an_undo_by_key_needs_no_resend(app: Countermand) -> None:
    bank: Bank = Bank(undo=lambda call: bank.refund(call.key), undo_by="key")

    await bank.disconnect(app)

    assert (await bank.ending(app), [*bank.charges.values()], bank.resends) == (SagaState.COMPENSATED, ["refunded"], 0)


async def test_a_charge_that_was_turned_away_is_not_resent(app: Countermand) -> None:
    bank = Bank(error=BlockingIOError, classify=lambda _: "busy")

    await bank.disconnect(app)

    assert (await bank.ending(app), bank.resends) == (SagaState.COMPENSATED, 0)


@pytest.mark.parametrize("resumes", [True, False])
async def test_a_pending_run_has_resume_within(sagas: Countermand, desk: Desk, resumes: bool) -> None:
    attempts: list[float] = []
    window = lease = timedelta(seconds=2)

    @irreversible(approval="never", probe=lambda _: None, lands_within=window, visible_within=BRIEF, refusals=())
    def mail(what: str) -> str:
        attempts.append(time.monotonic())
        if len(attempts) == 1:
            raise TimeoutError
        return what

    async def has_outlasted_lease() -> bool:
        return time.monotonic() > attempts[0] + (window + 2 * lease).total_seconds()

    async def is_rolled_back() -> bool:
        return not desk.booked

    settings = sagas.settings.model_copy(update={"recovery_seconds": 1.2})
    within = timedelta(days=1) if resumes else lease
    async with Countermand(name=uuid.uuid4().hex, settings=settings, lease=lease, resume_within=within) as app:
        agent = app.wrap(desk.agent("book:a", "mail:a", tools=[mail], checkpointer=InMemorySaver()))
        assert "__interrupt__" in await agent.ainvoke(GO, THREAD)
        await until(has_outlasted_lease if resumes else is_rolled_back)
        if resumes:
            assert (await agent.ainvoke(None, THREAD)).report.state is SagaState.COMMITTED

    assert (desk.booked, len(attempts)) == ((["a"], 2) if resumes else ([], 1))
