"""A saga that is terminated after any event, or reset to any workflow task, ends net zero or committed once."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest
from temporalio.client import WorkflowExecutionStatus, WorkflowHandle
from temporalio.service import RPCError

from countermand import SagaReport, SagaState
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.settle import SettleSaga
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.keys import is_of_saga, key_pattern
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import AUTHORIZE, CAPTURE, EFFECTS, QUOTE, ROUTE, order_plan
from tests.support.sagas.resetting import reset, reset_points
from tests.support.sagas.segments import has_segment, newest_segment, rolled_back

Handle = WorkflowHandle[PlannedSaga, SagaReport]
Begin = Callable[[DemoEnv], Awaitable[Handle]]

RACED = 4
"""Sagas that are recovered concurrently."""

SLOW_CALL_S = 0.4
"""How long a slow call takes; its effect comes at the end of it."""


async def begin_committed(env: DemoEnv) -> Handle:
    saga_id = env.new_id("order")
    plan = Plan(steps=order_plan(f"{saga_id}.example.dev"))
    return await env.client.start_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=env.task_queue)


async def begin_compensated(env: DemoEnv) -> Handle:
    saga_id = env.new_id("order")
    await env.world.fault("payments.capture", "decline", key=key_pattern(saga_id, CAPTURE))
    plan = Plan(steps=order_plan(f"{saga_id}.example.dev"))
    return await env.client.start_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=env.task_queue)


async def begin_cancelled(env: DemoEnv) -> Handle:
    handle = await begin_committed(env)
    await events_reached(handle, 30)
    await handle.cancel()
    return handle


async def events_reached(handle: Handle, index: int) -> None:
    """Wait until the history has ``index`` events, or the workflow is closed."""
    async for event in handle.fetch_history_events(wait_new_event=True):
        if event.event_id >= index:
            return


async def final_state_of(env: DemoEnv, saga_id: str) -> SagaState:
    """Recover a saga if necessary; returns how it ended."""
    handle = env.client.get_workflow_handle_for(PlannedSaga.run, saga_id)
    if (await handle.describe()).status is WorkflowExecutionStatus.COMPLETED:
        return (await handle.result()).state
    if not await recover(env.client, saga_id):
        # The saga had not begun, so there is nothing to undo.
        return SagaState.COMPENSATED
    return (await rolled_back(env.client, saga_id)).state


async def terminated_after(env: DemoEnv, begin: Begin, index: int) -> tuple[str, SagaState]:
    handle = await begin(env)
    await events_reached(handle, index)
    try:
        await handle.terminate(f"after event {index}")
    except RPCError:
        # It had closed before: ``index`` is its last event.
        await handle.result()
    return handle.id, await final_state_of(env, handle.id)


async def _undone(env: DemoEnv, operation: str) -> bool:
    return operation in await env.world.operations()


async def assert_ledger_agrees(env: DemoEnv, ends: Iterable[tuple[str, SagaState]]) -> None:
    """Wait for late attempts; then compare the world's effects with how each saga ended."""
    after = asyncio.get_running_loop().time() + SLOW_CALL_S + 0.2

    async def late() -> bool:
        return asyncio.get_running_loop().time() > after

    await until(late)
    state = await env.world.state()
    for saga_id, end in ends:
        standing = sorted(effect.kind for effect in state.standing if is_of_saga(effect.key, saga_id))
        # A saga that is terminated after its mail, the pivot, keeps all of its effects and needs attention.
        assert standing == ([] if end is SagaState.COMPENSATED else sorted(EFFECTS)), (saga_id, end)
        assert end in {SagaState.COMMITTED, SagaState.COMPENSATED, SagaState.NEEDS_ATTENTION}
        keys = [entry.key for entry in state.ledger if entry.key and is_of_saga(entry.key, saga_id)]
        assert len(keys) == len(set(keys))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("begin", "first"),
    [
        (begin_committed, 1),
        (begin_compensated, 1),
        (begin_cancelled, 30),
    ],
    ids=["committed", "compensated", "cancelled"],
)
async def test_a_saga_terminated_after_any_event_ends_with_no_effects_or_all(
    saga_env: DemoEnv, begin: Begin, first: int, full: bool
) -> None:
    whole = await begin(saga_env)
    await whole.result()
    last = len((await whole.fetch_history()).events)
    # Some calls are slow, so that they are in flight when the workflow is terminated, and land afterwards.
    for number, operation in enumerate(("inventory.reserve", "payments.authorize", "dns.register", "payments.capture")):
        await saga_env.world.fault(operation, "slow", delay_s=SLOW_CALL_S, probability=0.4, seed=number)

    indexes = range(first, last + 1) if full else [(first + 2 * last) // 3]
    await assert_ledger_agrees(
        saga_env, await bounded_gather(partial(terminated_after, saga_env, begin), indexes, limit=6)
    )


async def test_residuals_are_held_wherever_the_workflow_is_terminated(saga_env: DemoEnv, full: bool) -> None:
    await saga_env.world.fault("payments.capture", "decline")
    await saga_env.world.fault("dns.unregister", "decline")
    whole = await begin_committed(saga_env)
    assert (await whole.result()).state is SagaState.NEEDS_ATTENTION
    last = len((await whole.fetch_history()).events)

    async def residuals_after(index: int) -> None:
        handle = await begin_committed(saga_env)
        await events_reached(handle, index)
        # It may have closed before.
        with suppress(RPCError):
            await handle.terminate(f"after event {index}")
        await recover(saga_env.client, handle.id)

        await until(lambda: has_segment(saga_env.client, handle.id))
        await rolled_back(saga_env.client, handle.id)
        residuals = await newest_segment(saga_env.client, handle.id)
        report = (await residuals.query(SettleSaga.report)).saga
        assert [residual.step_no for residual in report.residuals] == [2, 4, 5, 6, ROUTE]

    await asyncio.gather(*(residuals_after(index) for index in range(last - 12, last + 1, 1 if full else 8)))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("begin", "end"),
    [
        (begin_committed, SagaState.COMMITTED),
        (begin_compensated, SagaState.COMPENSATED),
        (begin_cancelled, SagaState.COMPENSATED),
    ],
    ids=["committed", "compensated", "cancelled"],
)
async def test_a_saga_reset_to_any_workflow_task_ends_as_before(
    saga_env: DemoEnv, begin: Begin, end: SagaState, full: bool
) -> None:
    handle = await begin(saga_env)
    assert (await handle.result()).state is end
    # The declined card would be accepted now; what was undone must not count as done.
    await saga_env.world.clear_faults()
    points, run_id = await reset_points(saga_env.client, handle.id)

    for point in points if full else [points[len(points) // 2]]:
        new = await reset(saga_env.client, handle.id, run_id, point)
        report = await saga_env.client.get_workflow_handle_for(PlannedSaga.run, handle.id, run_id=new).result()

        assert report.state is end, f"reset to event {point}"
        await assert_ledger_agrees(saga_env, [(handle.id, end)])


async def test_an_undo_in_flight_at_a_reset_is_not_overtaken(saga_env: DemoEnv) -> None:
    in_flight = await saga_env.world.fault("dns.unregister", "slow", delay_s=2, times=1)
    handle = await begin_compensated(saga_env)
    await until(lambda: saga_env.world.fired(in_flight))
    await saga_env.world.clear_faults()
    points, run_id = await reset_points(saga_env.client, handle.id)

    # To before the undo: the new run believes that the DNS record exists, and the card is no longer declined.
    new = await reset(saga_env.client, handle.id, run_id, points[-2])
    report = await saga_env.client.get_workflow_handle_for(PlannedSaga.run, handle.id, run_id=new).result()

    assert report.state is SagaState.COMPENSATED
    assert report.cause is not None
    assert "undone before the workflow was reset" in report.cause.message
    await until(lambda: _undone(saga_env, "dns.unregister"))
    await assert_ledger_agrees(saga_env, [(handle.id, report.state)])


async def test_the_closed_run_of_a_reset_saga_is_not_recovered_while_the_new_run_is_active(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("dns.register", "slow", delay_s=2, times=2)
    handle = await begin_committed(saga_env)
    await until(lambda: saga_env.world.fired(fault))
    points, run_id = await reset_points(saga_env.client, handle.id)
    new = await reset(saga_env.client, handle.id, run_id, points[-1])

    async def listed() -> bool:
        return (await sweep(saga_env.client, SweepInput(saga_id=handle.id))).examined > 0

    await until(listed)
    assert not await recover(saga_env.client, handle.id)

    report = await saga_env.client.get_workflow_handle_for(PlannedSaga.run, handle.id, run_id=new).result()
    assert report.state is SagaState.COMPENSATED
    await assert_ledger_agrees(saga_env, [(handle.id, report.state)])
    assert not await recover(saga_env.client, handle.id)


async def test_two_concurrent_janitors_refund_each_saga_once(saga_env: DemoEnv, full: bool) -> None:
    """Four sagas at a time; a thousand with ``--full``."""
    waves = 250 if full else 1
    await saga_env.world.seed(stock={"medium": waves * RACED})

    for _ in range(waves):
        await race(saga_env)

    assert (await saga_env.world.operations()).count("payments.refund") == waves * RACED
    assert await saga_env.world.active_effects() == []


async def race(env: DemoEnv) -> None:
    """Terminate the sagas once all have charged; two janitors sweep until all are recovered."""
    plan = (
        *order_plan()[:AUTHORIZE],
        PlannedStep(tool="capture_payment", results={"payment_id": (AUTHORIZE, "payment_id")}),
        PlannedStep(tool="provision_cluster", results={"quote_id": (QUOTE, "quote_id")}),
    )
    look = SweepInput(since=datetime.now(UTC))
    # The retry comes after an hour, so each saga waits here, charged.
    charged = await env.world.fault("cloud.create_cluster", "http_429", retry_after_s=3600)
    handles = [await env.patient().start_plan(*plan) for _ in range(RACED)]

    async def all_charged() -> bool:
        return await env.world.fired(charged) == RACED

    await until(all_charged)
    await asyncio.gather(*(handle.terminate("concurrently") for handle in handles))
    await env.world.clear_faults()
    terminated = {handle.id for handle in handles}
    started: list[str] = []

    async def swept() -> bool:
        for one in await asyncio.gather(*(sweep(env.client, look) for _ in range(2))):
            started.extend(terminated.intersection(one.recovered))
        return len(started) >= RACED

    await until(swept)
    assert sorted(started) == sorted(terminated)
    for saga_id in terminated:
        recovery = await newest_segment(env.client, saga_id)
        assert (await recovery.result()).saga.state is SagaState.COMPENSATED
