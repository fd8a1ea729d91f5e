"""Whatever has happened to a saga is in its ledger, so no reset, restore, late result or reused id forgets it."""

import uuid
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio import workflow
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import (
    Call,
    Countermand,
    Failed,
    Pending,
    SagaReport,
    SagaRolledBack,
    SagaState,
    StepContext,
    ToolRefused,
    compensable,
    irreversible,
)
from countermand.operations import NoSuchResidual, ResidualAction, ResidualDecision, StepCompletion, complete, decide
from countermand.saga import workflow_saga
from countermand.saga.history.load import load
from countermand.saga.history.runs import read_closed
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaQuery
from countermand.saga.recovery.backup_restore import hold_everything
from countermand.saga.recovery.late_results import landed, reopen_step
from countermand.saga.recovery.reconcile import DiscrepancyKind, reconcile
from countermand.saga.recovery.saga_reader import SagaDetail, read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from countermand.tools import ListedEffect
from tests.support.own_graphs import REAL_TEMPORAL, simulated_settings
from tests.support.sagas.resetting import reset, reset_points
from tests.support.sagas.segments import newest_segment, segment_ended


@dataclass
class Provider:
    """Its rooms and charges, by their keys. It cancels a room only if ``cancels`` is set."""

    rooms: set[str] = field(default_factory=set[str])
    charges: set[str] = field(default_factory=set[str])
    cancels: bool = False
    cancellations: int = 0
    refunds: list[str] = field(default_factory=list[str])


provider = Provider()


async def _cancel(call: Call) -> None:
    provider.cancellations += 1
    if not provider.cancels:
        raise ToolRefused("call the hotel")
    provider.rooms.discard(call.step.step_key)


async def _list_rooms() -> list[ListedEffect]:
    return [ListedEffect(key=key, kind="room", id=key) for key in provider.rooms]


@compensable(undo=_cancel, list_effects=_list_rooms)
async def book(call: StepContext) -> None:
    """Book a room."""
    provider.rooms.add(call.step_key)


@compensable(undo=_cancel, list_effects=_list_rooms)
async def book_and_deny(call: StepContext) -> None:
    """Book a room, and say that none is free."""
    provider.rooms.add(call.step_key)
    raise ToolRefused("the hotel is full")


async def _refund(call: Call) -> None:
    provider.charges.discard(call.step.step_key)


@compensable(undo=_refund)
async def charge(call: StepContext) -> None:
    """Charge the card."""
    provider.charges.add(call.step_key)


async def _refund_slowly(call: Call) -> Pending | Failed | None:
    """The first refund is accepted, and fails later. One with another key succeeds."""
    is_poll = call.step.key in provider.refunds
    if not is_poll:
        provider.refunds.append(call.step.key)
    if call.step.key != provider.refunds[0]:
        return await _refund(call)
    return (
        Failed(reason="bounced")
        if is_poll
        else Pending(reference="re_1", deadline=timedelta(hours=1), poll_after=timedelta(milliseconds=10))
    )


@compensable(undo=_refund_slowly, undo_by="key")
async def debit(idempotency_key: str) -> None:
    """Debit the account."""
    provider.charges.add(idempotency_key)


@irreversible(approval="never")
async def mail() -> None:
    """Send a confirmation."""


TOOLS = {"book": book, "book_and_deny": book_and_deny, "charge": charge, "debit": debit, "mail": mail}


@workflow.defn(sandboxed=False)
class Trip:
    @workflow.run
    async def run(self, steps: list[str]) -> SagaReport:
        with suppress(SagaRolledBack):
            async with workflow_saga() as saga:
                for name in steps:
                    if name == "fail":
                        raise LookupError
                    await saga.run(TOOLS[name], {})
        return saga.report()


@dataclass
class Agency:
    client: Client
    task_queue: str
    id: str = field(default_factory=lambda: uuid.uuid4().hex)

    async def run(self, *steps: str) -> SagaReport:
        return await self.client.execute_workflow(Trip.run, [*steps], id=self.id, task_queue=self.task_queue)

    async def decide(self, step_no: int, choice: ResidualAction, saga_id: str = "") -> None:
        decision = ResidualDecision(step_no=step_no, choice=choice, by="grace", reason="I have called them")
        await decide(self.client, saga_id or self.id, decision)

    async def cancel_by_hand(self, report: SagaReport, step_no: int) -> None:
        provider.rooms.discard(report.steps[step_no - 1].key)
        await self.decide(step_no, ResidualAction.DONE_BY_HAND)

    async def show(self, saga_id: str = "") -> SagaDetail:
        """The saga as it is read without a worker."""
        return await read_saga(self.client, saga_id or self.id, queries=False)

    async def reaches(self, state: SagaState) -> None:
        async def is_reached() -> bool:
            return (await self.show()).state is state

        await until(is_reached)

    async def bounce_refund(self, report: SagaReport, step_no: int) -> None:
        key = report.steps[step_no - 1].key
        provider.charges.add(key)
        bounce = StepCompletion(key=undo_key_of(key), status="failed", reason="bounced", saga_id=self.id)
        assert await complete(self.client, bounce) == "reopened"

    async def reset(self) -> None:
        points, run_id = await reset_points(self.client, self.id)
        await reset(self.client, self.id, run_id, points[0])


@pytest.fixture
async def agency(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncGenerator[Agency]:
    provider.__init__()
    if request.node.get_closest_marker("real_temporal"):
        monkeypatch.setenv(REAL_TEMPORAL, "1")
    async with Countermand(*TOOLS.values(), name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        client, task_queue = await sagas.client(), uuid.uuid4().hex
        async with Worker(client, task_queue=task_queue, workflows=[Trip]):
            yield Agency(client, task_queue)


async def test_a_saga_that_waits_for_a_person_is_read_in_full_without_a_worker(agency: Agency) -> None:
    report = await agency.run("book", "book", "fail")
    await agency.cancel_by_hand(report, 2)
    await agency.reaches(SagaState.NEEDS_ATTENTION)

    async def lists_the_first_room() -> bool:
        return [(left.step_no, left.status) for left in (await agency.show()).residuals] == [(1, "failed")]

    await until(lists_the_first_room)
    assert [step.vouched_by for step in (await agency.show()).steps] == ["", "grace"]


async def test_an_undo_by_hand_still_counts_when_another_step_is_reopened(agency: Agency) -> None:
    report = await agency.run("book", "charge", "fail")
    await agency.cancel_by_hand(report, 1)
    await segment_ended(agency.client, agency.id)

    await agency.bounce_refund(report, 2)

    await agency.reaches(SagaState.NEEDS_ATTENTION)
    room, payment = (await read_saga(agency.client, agency.id)).steps
    assert (room.compensation, room.vouched_by) == (CompensationStatus.DONE, "grace")
    assert payment.compensation is CompensationStatus.FAILED


async def test_a_step_that_was_given_up_can_be_reopened_and_undone(agency: Agency) -> None:
    await agency.run("book", "fail")
    await agency.decide(1, ResidualAction.GIVE_UP)
    await segment_ended(agency.client, agency.id)
    ledger = await load(agency.client, agency.id)
    assert ledger is not None
    provider.cancels = True

    await reopen_step(agency.client, landed(ledger.saga.steps[0], book.declaration, {"result": None}), "late")

    await agency.reaches(SagaState.COMPENSATED)
    assert provider.rooms == set()


async def test_the_retry_of_a_refund_that_a_poll_has_found_failed_refunds_again(agency: Agency) -> None:
    await agency.run("debit", "fail")
    await agency.reaches(SagaState.NEEDS_ATTENTION)

    await agency.decide(1, ResidualAction.RETRY)

    await agency.reaches(SagaState.COMPENSATED)
    assert (len(provider.refunds), provider.charges) == (2, set())


async def test_a_decision_outlasts_the_termination_of_its_segment(agency: Agency) -> None:
    report = await agency.run("book", "book", "book", "fail")
    await agency.cancel_by_hand(report, 3)
    await agency.decide(2, ResidualAction.GIVE_UP)
    await (await newest_segment(agency.client, agency.id)).terminate()
    provider.cancels = True

    assert await recover(agency.client, agency.id)
    await agency.decide(1, ResidualAction.RETRY)

    await segment_ended(agency.client, agency.id)
    assert provider.rooms == {report.steps[1].key}
    assert [left.step_no for left in (await agency.show()).residuals] == [2]


async def test_two_sagas_with_one_id_are_settled_apart(agency: Agency) -> None:
    first = await agency.run("book", "fail")
    earlier = f"{agency.id}:{(await agency.show()).steps[0].call.execution}"
    second = await agency.run("charge", "fail")

    await agency.bounce_refund(second, 1)
    await agency.decide(1, ResidualAction.RETRY)

    await agency.reaches(SagaState.COMPENSATED)
    assert (provider.charges, provider.rooms) == (set(), {first.steps[0].key})
    assert (await agency.show(earlier)).state is SagaState.NEEDS_ATTENTION

    await agency.run("charge")
    provider.cancels = True
    await agency.decide(1, ResidualAction.RETRY, earlier)

    async def are_listed() -> bool:
        states = {saga.name: saga.state for saga in await search_sagas(agency.client, None, SagaQuery(text=agency.id))}
        return (states.get(earlier), states.get(agency.id)) == (SagaState.COMPENSATED, SagaState.COMMITTED)

    await until(are_listed)
    assert (len(provider.charges), provider.rooms) == (1, set())


async def test_the_effect_of_a_refused_step_is_found_while_its_saga_needs_attention(agency: Agency) -> None:
    report = await agency.run("book", "book_and_deny")
    await agency.reaches(SagaState.NEEDS_ATTENTION)

    found = await reconcile(agency.client)

    orphans = [(one.kind, one.key) for one in found.findings if one.tool == "book_and_deny" and one.step_no == 2]
    assert orphans == [(DiscrepancyKind.ORPHAN, report.steps[1].key)]


@pytest.mark.real_temporal
async def test_a_reset_knows_of_an_undo_by_hand(agency: Agency) -> None:
    report = await agency.run("book", "book", "mail", "fail")
    await agency.cancel_by_hand(report, 2)

    await agency.reset()

    again = await agency.client.get_workflow_handle_for(Trip.run, agency.id).result()
    assert (again.state, again.steps[1].vouched_by, provider.cancellations) == (SagaState.NEEDS_ATTENTION, "grace", 0)
    with pytest.raises(NoSuchResidual, match="--accept needs"):
        await agency.decide(1, ResidualAction.ACCEPT)


@pytest.mark.real_temporal
async def test_a_committed_saga_stays_committed_if_its_reset_run_is_terminated(agency: Agency) -> None:
    async with Worker(agency.client, task_queue=(only_now := uuid.uuid4().hex), workflows=[Trip]):
        await Agency(agency.client, only_now, agency.id).run("charge")

    await agency.reset()
    await agency.client.get_workflow_handle(agency.id).terminate()

    assert not await recover(agency.client, agency.id)
    assert ((await agency.show()).state, len(provider.charges)) == (SagaState.COMMITTED, 1)


@pytest.mark.real_temporal
async def test_a_restore_holds_a_saga_that_only_the_database_knows(agency: Agency) -> None:
    async with Worker(agency.client, task_queue=(only_now := uuid.uuid4().hex), workflows=[Trip]):
        await Agency(agency.client, only_now, agency.id).run("charge")
    await until(lambda: read_closed(agency.client, agency.id))
    # Like an older backup of Temporal, this has the workflow from before its saga.
    await agency.reset()

    held = await hold_everything(agency.client)

    saga = await agency.show()
    assert (held.sagas, saga.state) == ((agency.id,), SagaState.NEEDS_ATTENTION)
    assert ([step.no for step in saga.steps], len(provider.charges)) == ([1, 999], 1)
