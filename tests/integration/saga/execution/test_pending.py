"""Calls and undos that finish later, and completions that come twice, out of order, late or never."""

import asyncio
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from langchain_core.tools import tool
from temporalio import activity
from temporalio.client import WorkflowHandle

from countermand import (
    Call,
    Countermand,
    Pending,
    SagaReport,
    SagaState,
    StepContext,
    ToolRefused,
    Toolset,
    ToolUnavailable,
    compensable,
)
from countermand.operations import (
    InvalidCompletion,
    ResidualAction,
    ResidualDecision,
    StepCompletion,
    complete,
    decide,
    revoke,
    settled,
)
from countermand.saga import CauseKind
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.reports import PendingStep, can_go_forward
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.declarations import RAISES
from tests.support.keys import call_key
from tests.support.models.chat_orders import BYE, calls
from tests.support.models.desks import one_agent
from tests.support.plans import PlannedSaga, PlannedStep
from tests.support.providers.slow_bank import BOOKS, SLOW_BANK, Books, Paid, Transfer, awaited
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.segments import newest_segment, segment_ended


@compensable(undo=lambda _: None, **RAISES)
@tool(args_schema=Transfer)
async def hasty_transfer(
    call: StepContext, deadline: timedelta, poll_after: timedelta, **_unused: object
) -> Paid | Pending:
    """Reports back before it answers."""
    BOOKS[call.saga_id].transfer = await complete(activity.client(), StepCompletion(key=call.key, **PAID))
    return Pending(reference="tr_1", deadline=deadline, poll_after=poll_after)


@compensable(undo=lambda _: None, success=lambda call: call.result.receipt > 0)
@tool(args_schema=Transfer)
async def judged_transfer(deadline: timedelta, **_unused: object) -> Paid | Pending:
    """A declined transfer has the receipt 0."""
    return Pending(reference="tr_1", deadline=deadline)


def _refuse_refund(_call: Call) -> None:
    raise ToolRefused("the account is closed")


@compensable(undo=_refuse_refund, **RAISES)
async def stuck_transfer() -> Paid:
    """Its refund is refused."""
    return Paid(receipt=7)


SERVED = Toolset(SLOW_BANK, hasty_transfer, judged_transfer, stuck_transfer)
ROOM, CAR = (PlannedStep(tool="book_item", args={"what": what}) for what in ("room", "car"))
MAIL = PlannedStep(tool="mail_now", args={"what": "hello"})
PAID: dict[str, Any] = {"status": "done", "result": {"receipt": 7}}


@dataclass
class Order:
    env: SagaEnv
    handle: WorkflowHandle[PlannedSaga, SagaReport]

    @classmethod
    async def start(cls, env: SagaEnv, tool: str, *then: PlannedStep, **args: float) -> Order:
        return cls(env, await env.start_plan(ROOM, PlannedStep(tool=tool, args={**args}), *then))

    @property
    def books(self) -> Books:
        return BOOKS[self.handle.id]

    async def awaited(self) -> PendingStep:
        return await awaited(self.env.client, self.handle.id)

    async def report(self, key: str, **news: object) -> str:
        return await complete(self.env.client, StepCompletion.model_validate({"key": key, **news}))

    async def pay(self) -> None:
        key, self.books.transfer = (await self.awaited()).key, "paid"
        await self.report(key, **PAID)

    async def reaches(self, state: SagaState) -> None:
        async def is_reached() -> bool:
            return (await read_saga(self.env.client, self.handle.id)).state is state

        await until(is_reached)


@pytest.mark.parametrize(("answer", "booked"), [("paid", ["room"]), ("declined", [])])
@pytest.mark.parametrize("hinted", [False, True])
async def test_the_probe_ends_the_wait(saga_env: SagaEnv, answer: str, booked: list[str], *, hinted: bool) -> None:
    order = await Order.start(saga_env, "slow_transfer", poll_after=3600 if hinted else 0.1)
    awaited = await order.awaited()
    order.books.transfer = answer
    if hinted:
        await order.report(awaited.key, status="changed")

    assert awaited.url == "https://bank.example/confirm"
    assert (await order.handle.result()).state is (SagaState.COMMITTED if booked else SagaState.COMPENSATED)
    assert order.books == Books(transfer=answer, booked=booked)


@pytest.mark.smoke
async def test_only_the_first_valid_completion_counts_and_a_revoke_gets_its_result(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "blind_transfer")
    key = (await order.awaited()).key
    invalid: dict[str, dict[str, Any]] = {
        "not a result of blind_transfer": {"key": key, "status": "done", "result": {"receipt": "seven"}},
        "another reference": {"key": key, "reference": "tr_2", **PAID},
        "no saga has a step": {"key": call_key(order.handle.id, 2), **PAID},
        "not being undone": {"key": undo_key_of(key), "status": "done"},
    }
    for error, news in invalid.items():
        with pytest.raises(InvalidCompletion, match=error):
            await order.report(**news)

    assert await asyncio.gather(order.report(key, **PAID), order.report(key, **PAID)) == ["applied"] * 2
    assert (await order.handle.result()).state is SagaState.COMMITTED
    with pytest.raises(InvalidCompletion, match="was done"):
        await order.report(key, status="failed")
    await revoke(saga_env.client, order.handle.id, by="test", actor="user", reason="returned")
    assert order.books == Books(transfer="refunded", refunds=["receipt 7"])


async def test_a_completion_before_the_answer_is_kept(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "hasty_transfer")

    assert (await order.handle.result()).state is SagaState.COMMITTED
    assert order.books.transfer == "queued"


async def test_three_days_without_news_add_few_events_and_roll_back(skipping_env: SagaEnv) -> None:
    order = await Order.start(skipping_env, "slow_transfer", poll_after=1)
    report = await order.handle.result()

    assert report.cause is not None
    assert report.cause.kind is CauseKind.EXPIRED
    assert order.books == Books(transfer="stopped")
    assert len((await order.handle.fetch_history()).events) < 1000


@pytest.mark.parametrize("terminated", [False, True])
async def test_a_stopped_saga_recalls_its_pending_call(saga_env: SagaEnv, *, terminated: bool) -> None:
    order = await Order.start(saga_env, "slow_transfer")
    await order.awaited()
    await (order.handle.terminate() if terminated else order.handle.cancel())
    await recover(saga_env.client, order.handle.id)

    await order.reaches(SagaState.COMPENSATED)
    assert order.books == Books(transfer="stopped")


async def test_a_call_that_cannot_be_stopped_is_undone_when_it_lands(skipping_env: SagaEnv) -> None:
    order = await Order.start(skipping_env, "slow_transfer", deadline=1, can_stop=False)
    report = await order.handle.result()
    assert report.state is SagaState.COMPENSATING
    order.books.transfer = "paid"

    await segment_ended(skipping_env.client, report.id)
    assert order.books == Books(transfer="refunded", refunds=["receipt 7"])


@pytest.mark.parametrize(("news", "refunds"), [(PAID, ["receipt 7"]), ({"status": "failed"}, [])])
async def test_a_completion_after_the_deadline_ends_the_doubt(
    saga_env: SagaEnv, news: dict[str, Any], refunds: list[str]
) -> None:
    order = await Order.start(saga_env, "blind_transfer", deadline=0.1)
    report = await order.handle.result()
    assert report.state is SagaState.NEEDS_ATTENTION

    assert await order.report(report.steps[1].key, **news) == "reopened"
    await order.reaches(SagaState.COMPENSATED)
    assert await order.report(report.steps[1].key, by="another", **news) == "ignored"
    assert (order.books.refunds, order.books.booked) == (refunds, [])


async def test_earlier_undos_wait_for_a_pending_one(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "slow_transfer", CAR, refund_within=600, poll_after=0.1)
    await order.pay()
    report = await order.handle.result()
    assert [residual.status for residual in report.residuals] == ["waiting", "pending"]
    order.books.transfer = "refunded"

    assert (await settled(saga_env.client, report)).state is SagaState.COMPENSATED
    assert order.books == Books(transfer="refunded", refunds=["receipt 7"])


async def test_an_undo_is_sent_once_may_finish_late_and_may_fail_afterwards(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "blind_transfer", CAR, refund_within=0.5, poll_after=0.1)
    await order.pay()
    key = (await order.handle.result()).pending[0].key
    await order.reaches(SagaState.NEEDS_ATTENTION)

    assert await order.report(key, status="done") == "applied"
    await order.reaches(SagaState.COMPENSATED)
    assert await order.report(key, status="failed", reason="the account is closed") == "reopened"
    assert await order.report(key, status="done", by="another") == "ignored"
    await order.reaches(SagaState.NEEDS_ATTENTION)
    assert (order.books.refunds, order.books.booked) == (["receipt 7"], [])


async def test_a_script_continues_after_its_pending_call(saga_env: SagaEnv, script: Callable[..., str]) -> None:
    text = "book_item(what='seat')\nblind_transfer()\nbook_item(what='room')"
    desk = one_agent("blind_transfer", "book_item", "run_plan_script", of=SERVED)
    turn = await saga_env.start_turn("Go.", model=script(calls(("run_plan_script", {"script": text})), BYE), graph=desk)
    await complete(saga_env.client, StepCompletion(key=(await awaited(saga_env.client, turn.id)).key, **PAID))

    assert ((await turn.result()).ending, BOOKS[turn.id].booked) == ("committed", ["seat", "room"])


async def test_a_completion_with_a_declined_result_commits_nothing(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "judged_transfer")
    key = (await order.awaited()).key

    with pytest.raises(InvalidCompletion, match="report the call as failed"):
        await order.report(key, status="done", result={"receipt": 0})
    await order.report(key, status="failed")
    await order.handle.result()

    assert order.books.booked == []


async def test_a_declined_result_is_rejected_during_the_rollback_too(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "judged_transfer", deadline=0.1)
    rolled_back = await order.handle.result()

    # The undo would get this result, and pay back what was never paid.
    with pytest.raises(InvalidCompletion, match="report the call as failed"):
        await order.report(rolled_back.steps[1].key, status="done", result={"receipt": 0})


@pytest.mark.parametrize(("before", "refunds"), [(ROOM, ["receipt 8"]), (MAIL, [])])
async def test_a_saga_does_not_commit_on_a_call_that_was_done_and_then_failed(
    saga_env: SagaEnv, before: PlannedStep, refunds: list[str]
) -> None:
    transfer = PlannedStep(tool="blind_transfer", args={})
    order = Order(saga_env, await saga_env.start_plan(before, transfer, transfer))
    first = (await order.awaited()).key
    await order.report(first, **PAID)
    second = (await order.awaited()).key

    await order.report(first, status="failed", reason="the transfer was returned")
    await order.report(second, status="done", result={"receipt": 8})
    report = await order.handle.result()

    assert (report.state, order.books.booked, order.books.refunds) == (SagaState.NEEDS_ATTENTION, [], refunds)
    assert [residual.key for residual in report.residuals if residual.status == "in_doubt"] == [first]
    assert not can_go_forward(report)


@pytest.mark.parametrize(("truth", "refunds"), [("paid", ["receipt 7"]), ("declined", [])])
async def test_the_probe_decides_between_two_completions(saga_env: SagaEnv, truth: str, refunds: list[str]) -> None:
    order = await Order.start(saga_env, "slow_transfer", PlannedStep(tool="blind_transfer", args={}))
    first = (await order.awaited()).key
    await order.pay()
    second = (await order.awaited()).key
    order.books.transfer = truth

    await order.report(first, status="failed")
    await order.report(second, status="failed")

    await order.reaches(SagaState.COMPENSATED)
    assert (order.books.booked, order.books.refunds) == ([], refunds)


async def test_operators_hear_of_a_queued_completion_that_is_rejected(
    saga_env: SagaEnv, caplog: pytest.LogCaptureFixture
) -> None:
    order = await Order.start(saga_env, "blind_transfer")
    key = (await order.awaited()).key

    # The delivery is the same whether or not its sender still waits for it.
    with pytest.raises(InvalidCompletion):
        await order.report(key, status="done", result={"receipt": "seven"})

    assert "not a result of blind_transfer" in caplog.text
    assert f"A completion for saga {order.handle.id} was rejected" in caplog.text
    await order.handle.cancel()


async def test_a_step_that_was_given_up_stays_listed_when_a_webhook_reports_another(saga_env: SagaEnv) -> None:
    stuck = PlannedStep(tool="stuck_transfer", args={})
    paid = PlannedStep(tool="blind_transfer", args={})
    order = Order(saga_env, await saga_env.start_plan(stuck, paid, CAR))
    key = (await order.awaited()).key
    await order.report(key, **PAID)
    await order.handle.result()
    await order.reaches(SagaState.NEEDS_ATTENTION)
    give_up = ResidualDecision(step_no=1, choice=ResidualAction.GIVE_UP, by="grace", reason="it may stay")
    await decide(saga_env.client, order.handle.id, give_up)
    residuals = await newest_segment(saga_env.client, order.handle.id)
    await residuals.result()

    async def listed() -> list[int]:
        return [residual.step_no for residual in (await read_saga(saga_env.client, order.handle.id)).residuals]

    assert await order.report(undo_key_of(key), status="failed") == "reopened"
    assert await listed() == [1, 2]
    await decide(saga_env.client, order.handle.id, ResidualDecision(step_no=2, choice=ResidualAction.RETRY, by="grace"))
    assert await listed() == [1]


async def test_a_recovery_knows_that_two_completions_contradict_each_other(saga_env: SagaEnv) -> None:
    order = await Order.start(saga_env, "slow_transfer", PlannedStep(tool="blind_transfer", args={}))
    first = (await order.awaited()).key
    await order.pay()
    await order.awaited()

    await order.report(first, status="failed", reason="an older webhook")

    assert (await read_saga(saga_env.client, order.handle.id)).steps[1].outcome == "unknown"
    await order.handle.cancel()


@pytest.mark.parametrize("error", [ToolUnavailable("no response", retry_after=timedelta(hours=1)), ToolRefused("no")])
async def test_a_failed_undo_whose_provider_confirms_the_failure_gets_a_new_key(
    sagas: Countermand, error: Exception
) -> None:
    keys: list[str] = []

    def refund(call: Call) -> None:
        keys.append(call.undo_key)
        if call.undo_key == keys[0]:
            raise error

    @compensable(undo=refund)
    def pay() -> None:
        """Pay."""

    async with Countermand(pay, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        client = await own.client()
        async with own.transaction() as saga:
            await pay.ainvoke({})
        await own.arevoke(saga.id, by="ada", reason="cancelled")
        delivery = await complete(client, StepCompletion(key=keys[0], status="failed", reason="the card is closed"))
        reported = await read_saga(client, saga.id)
        retry = await decide(client, saga.id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="ada"))

    assert (delivery, reported.state) == ("applied", "needs_attention")
    assert (retry.detail, len(set(keys))) == ("undone", 2)
