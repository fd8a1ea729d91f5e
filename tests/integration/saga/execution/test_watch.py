"""A call that is given up without an answer is watched for five minutes, which the time-skipping server lets pass."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import pytest
from temporalio import activity
from temporalio.testing import WorkflowEnvironment

from countermand import (
    Call,
    FrozenModel,
    SagaReport,
    SagaState,
    StepContext,
    Toolset,
    ToolUnavailable,
    UndoResult,
    compensable,
    irreversible,
)
from countermand.runtime.worker import build_worker
from countermand.saga.model.types import RETRANSMISSION_TIME
from countermand.saga.recovery.alerts import SLOW
from countermand.testing import servers
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep, PlansPlugin
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.histories import check_workflows
from tests.support.sagas.segments import newest_segment

NEVER = timedelta(days=1)


class Nothing(FrozenModel):
    pass


@dataclass
class Gateway:
    """Answers a payment with an error, and delivers it after ``delay``, by Temporal's clock.

    Its provider repeats its first answer to a refund's key, and pays again for each new key.
    """

    delay: timedelta
    lands_at: datetime | None = None
    refunded_after: list[timedelta] = field(default_factory=list[timedelta])
    answers: dict[str, bool] = field(default_factory=dict[str, bool])

    def send(self) -> Nothing:
        self.lands_at = activity.info().scheduled_time + self.delay
        raise ToolUnavailable("504 from the gateway")

    def has_landed(self) -> bool:
        return self.lands_at is not None and activity.info().scheduled_time >= self.lands_at

    def refund(self, key: str) -> UndoResult:
        if key not in self.answers:
            self.answers[key] = self.has_landed()
            if self.lands_at is not None and self.has_landed():
                self.refunded_after.append(activity.info().scheduled_time - self.lands_at)
        return UndoResult(effective=self.answers[key])

    def tools(self, *, optional: bool = False) -> Toolset:
        async def refund(call: Call) -> UndoResult:
            return self.refund(call.undo_key)

        async def find(_call: Call) -> Nothing | None:
            return Nothing() if self.has_landed() else None

        @compensable(undo=refund, undo_by="key", max_attempts=1, optional=optional, **RAISES)
        async def pay(idempotency_key: str) -> Nothing:  # noqa: ARG001 - its undo is by key
            """Pay."""
            return self.send()

        @irreversible(probe=find, approval="never")
        async def wire() -> Nothing:
            """Wire money."""
            return self.send()

        return Toolset(pay, wire)


@asynccontextmanager
async def skipping(tools: Toolset) -> AsyncGenerator[tuple[SagaEnv, WorkflowEnvironment]]:
    """A server of its own: it skips no more time once a child has outlived its parent (temporalio/sdk-java#1540)."""
    async with servers.temporal_skipping(PlansPlugin(tools)) as server:
        env = SagaEnv(
            client=server.client,
            task_queue="gateway",
            visibility=False,
            recovery_timeout=timedelta(),
            retransmission_time=RETRANSMISSION_TIME,
        )
        async with build_worker(env.client, task_queue=env.task_queue):
            yield env, server
        await check_workflows(env.client, env.started)


async def after_watch(server: WorkflowEnvironment, report: SagaReport) -> SagaReport:
    """Let the watch pass, and check that no operator was alerted to a slow rollback."""
    held = await newest_segment(server.client, report.id)
    time_passes = asyncio.create_task(server.sleep(timedelta(hours=1)))
    ended = await held.result()
    time_passes.cancel()
    assert SLOW not in str((await held.fetch_history()).events)
    return ended.saga


@pytest.mark.parametrize("seconds", [0, 25, 290])
async def test_a_late_payment_is_refunded_once_and_soon(seconds: int) -> None:
    gateway = Gateway(timedelta(seconds=seconds))
    async with skipping(gateway.tools()) as (env, server):
        report = await env.run_plan(PlannedStep(tool="pay"))
        ended = await after_watch(server, report)

    [residual] = report.for_customer().residuals
    assert (report.state, residual.status) == (SagaState.COMPENSATING, "watching")
    assert "still watching for a late request until" in residual.message
    assert ended.state is SagaState.COMPENSATED
    [refunded_after] = gateway.refunded_after
    assert refunded_after < timedelta(seconds=30)


async def test_a_request_that_its_client_has_sent_twice_is_undone_twice() -> None:
    arrivals: list[datetime] = []

    async def find(_call: Call) -> Nothing | None:
        return Nothing() if arrivals and arrivals[0] <= activity.info().scheduled_time else None

    async def close(call: Call[Nothing]) -> None:
        assert call.result == Nothing()
        del arrivals[0]

    @compensable(undo=close, probe=find, probe_by="key")
    async def open_ticket(call: StepContext) -> Nothing:  # noqa: ARG001 - its probe is by key
        """Open a ticket."""
        arrivals.extend(activity.info().scheduled_time + timedelta(seconds=delay) for delay in (3, 25))
        raise ToolUnavailable("504 from the gateway, twice")

    async with skipping(Toolset(open_ticket)) as (env, server):
        ended = await after_watch(server, await env.run_plan(PlannedStep(tool="open_ticket")))

    assert (ended.state, arrivals) == (SagaState.COMPENSATED, [])


async def test_a_saga_does_not_continue_past_a_call_that_may_still_land() -> None:
    gateway = Gateway(timedelta(minutes=2))
    async with skipping(gateway.tools(optional=True)) as (env, server):
        report = await env.run_plan(PlannedStep(tool="pay"))
        await after_watch(server, report)

    assert report.state is SagaState.COMPENSATING
    assert len(gateway.refunded_after) == 1


async def test_an_irreversible_call_has_no_effect_only_at_the_end_of_its_watch() -> None:
    async with skipping(Gateway(NEVER).tools()) as (env, server):
        began = await server.get_current_time()
        report = await env.run_plan(PlannedStep(tool="wire"))
        ended = await after_watch(server, report)
        closed = (await (await newest_segment(env.client, report.id)).describe()).close_time

    assert [residual.status for residual in report.residuals] == ["watching"]
    assert ended.state is SagaState.COMPENSATED
    assert closed is not None
    assert closed - began >= timedelta(minutes=5)
