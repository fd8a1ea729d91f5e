"""Rollbacks outlast outages, in strict order, and people learn of those that don't."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import datetime, timedelta

import pytest
from temporalio import activity
from temporalio.client import Client
from temporalio.testing import WorkflowEnvironment

from countermand import Call, SagaState, StepContext, Toolset, ToolUnavailable, irreversible
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.runtime.worker import build_worker
from countermand.saga import SagaOptions
from countermand.saga.model.tool_options import ProbeBy
from countermand.saga.recovery.alerts import SLOW
from countermand.saga.recovery.settle import SettleSaga
from countermand.saga.recovery.stuck import read_backlog
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import servers
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.contexts import settled_context
from tests.support.models.chat_orders import BYE, calls
from tests.support.models.desks import one_agent
from tests.support.plans import Plan, PlannedSaga, PlannedStep, PlansPlugin
from tests.support.providers.bank_with_outage import TRANSFER, Bank
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.histories import check_workflows
from tests.support.sagas.segments import newest_segment, segment_ended
from tests.support.served_tools import served
from tests.support.servers.webhooks import webhook


@asynccontextmanager
async def skipping(bank: Bank, *urls: str) -> AsyncGenerator[tuple[SagaEnv, WorkflowEnvironment]]:
    """A server of its own: it skips no more time once a child has outlived its parent (temporalio/sdk-java#1540)."""
    async with servers.temporal_skipping(PlansPlugin(bank.tools, notify=urls)) as server:
        env = SagaEnv(client=server.client, task_queue="bank", visibility=False)
        async with build_worker(env.client, task_queue=env.task_queue):
            yield env, server
        await check_workflows(env.client, env.started)


@pytest.mark.parametrize("outage", [timedelta(seconds=10), timedelta(minutes=10), timedelta(hours=6)], ids=str)
async def test_a_rollback_outlasts_an_outage(outage: timedelta) -> None:
    bank = Bank(outage)
    async with skipping(bank) as (env, server):
        report = await env.run_plan(*TRANSFER)
        assert report.state is SagaState.COMPENSATING
        assert [left.status for left in report.residuals] == ["waiting", "retrying"]

        time_passes = asyncio.create_task(server.sleep(timedelta(days=1)))
        ended = await segment_ended(env.client, report.id)
        time_passes.cancel()

    assert ended.saga.state is SagaState.COMPENSATED
    assert bank.reversed == ["credit", "debit"]


@pytest.mark.parametrize(
    ("hours", "sent", "probe_by", "state", "left"),
    [
        (0.2, False, "values", SagaState.COMPENSATED, []),
        # By then, an equal statement may be another run's.
        (0.2, True, "values", SagaState.NEEDS_ATTENTION, ["waiting", "in_doubt"]),
        (0.2, True, "key", SagaState.NEEDS_ATTENTION, ["waiting", "in_effect"]),
        (9, False, "values", SagaState.NEEDS_ATTENTION, ["waiting", "in_doubt"]),
    ],
)
async def test_a_pivot_is_probed_until_its_provider_is_back(
    hours: float, sent: bool, probe_by: ProbeBy, state: SagaState, left: list[str]
) -> None:
    bank, probed = Bank(timedelta()), list[datetime]()
    called = asyncio.Event()

    async def find(_call: Call) -> str | None:
        if not called.is_set():
            # A probe by values is also asked before the call.
            return None
        probed.append(activity.info().scheduled_time)
        if probed[-1] - probed[0] < timedelta(hours=hours):
            raise ToolUnavailable("down")
        return "sent" if sent else None

    @irreversible(probe=find, probe_by=probe_by, approval="never", refusals=())
    async def send_statement(step: StepContext) -> str:  # noqa: ARG001 - for a probe by key
        """Send a statement."""
        called.set()
        raise ToolUnavailable("down")

    post = bank.tools["post"]
    bank.tools = Toolset(replace(post, independent_undo=True), send_statement)
    options = SagaOptions(visibility=False, heal_for=timedelta(minutes=20), recovery_timeout=timedelta())
    plan = Plan(steps=(TRANSFER[0], PlannedStep(tool="send_statement")), options=options)
    async with skipping(bank) as (env, server):
        report = await env.client.execute_workflow(PlannedSaga.run, plan, id="pivot", task_queue=env.task_queue)
        assert (report.state, bank.reversed) == (SagaState.COMPENSATING, [])

        time_passes = asyncio.create_task(server.sleep(timedelta(hours=1)))
        ended = await settled(env.client, report)
        time_passes.cancel()

    assert (ended.state, [residual.status for residual in ended.residuals]) == (state, left)
    assert bank.reversed == ([] if left else ["debit"])


async def test_only_an_undo_that_is_retried_is_slow() -> None:
    async with skipping(bank := Bank(timedelta(minutes=8))) as (env, server):
        bank.pending_debit = True
        held = await newest_segment(env.client, (await env.run_plan(*TRANSFER)).id)

        for minutes, slow in ((6, True), (20, False)):
            await server.sleep(timedelta(minutes=minutes))
            assert bool(await (await held.describe()).memo_value(SLOW, False)) is slow
        assert (await held.query(SettleSaga.report)).saga.pending


async def test_an_outage_of_25_hours_is_reported_to_every_receiver_once() -> None:
    bank = Bank(timedelta(hours=25))
    with webhook() as steady, webhook(rejects=2) as flaky:
        async with skipping(bank, steady.url, flaky.url) as (env, server):
            report = await env.run_plan(*TRANSFER)
            env.started.append((await newest_segment(env.client, report.id)).id)

            # A sleep is one request, which times out after 30 real seconds. A day of retries can take longer.
            for _ in range(25):
                await server.sleep(timedelta(hours=1))

            assert (await settled(env.client, report)).state is SagaState.NEEDS_ATTENTION
            await until(lambda: flaky.has("needs attention"))
    slow, attention = steady.received
    assert flaky.received == [slow, attention]
    assert "Rollbacks wait for" in slow
    assert f"step 2 (post) could not be undone. See: countermand saga show {report.id}" in attention
    assert "Ada" not in slow + attention
    assert bank.reversed == []


async def test_an_operator_can_settle_an_undo_that_is_retried(temporal_local: Client, world: WorldUnderTest) -> None:
    bank = Bank(timedelta.max)
    async with served(temporal_local, world, bank.tools) as env:
        report = await env.run_plan(*TRANSFER)

        async def is_counted() -> int:
            return (await read_backlog(env.client)).rolling_back

        await until(is_counted)
        assert not await recover(env.client, report.id)
        assert not (
            await decide(env.client, report.id, ResidualDecision(step_no=2, choice=ResidualAction.RETRY, by="grace"))
        ).settled
        await decide(
            env.client,
            report.id,
            ResidualDecision(step_no=2, choice=ResidualAction.DONE_BY_HAND, by="grace", reason="removed"),
        )

        assert (await settled(env.client, report)).state is SagaState.COMPENSATED
    assert bank.reversed == ["debit"]


async def test_a_rollback_heals_although_it_was_terminated(temporal_local: Client, world: WorldUnderTest) -> None:
    bank = Bank(timedelta.max)
    async with served(temporal_local, world, bank.tools) as env:
        report = await env.run_plan(*TRANSFER)
        await (await newest_segment(env.client, report.id)).terminate()
        assert await recover(env.client, report.id)
        bank.outage = timedelta()

        assert (await settled(env.client, report)).state is SagaState.COMPENSATED
    assert [*dict.fromkeys(bank.reversed)] == ["credit", "debit"]


async def test_the_conversation_learns_the_end(
    temporal_local: Client, world: WorldUnderTest, script: Callable[..., str]
) -> None:
    bank = Bank(timedelta.max)
    model = script(
        calls(("post", {"account": "credit"})), calls(("abort_transaction", {"reason": "wrong account"})), BYE
    )
    async with served(temporal_local, world, bank.tools) as env:
        talk = env.chat(model=model, graph=one_agent("post", of=bank.tools))
        assert "still working on the cancellation" in (await talk.say("credit it", confirmed=True)).text
        bank.outage = timedelta()

        async def is_told() -> bool:
            context = await settled_context(env.client, talk.chat.session)
            return "Nothing of it remains in effect" in str(context.messages[-1])

        await until(is_told)
