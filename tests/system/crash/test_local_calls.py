"""Disrupt orders on the fast path within their local calls, of which Temporal has recorded nothing yet."""

import asyncio
import sys
import uuid
from collections.abc import Iterator
from itertools import cycle, islice
from random import Random

from temporalio.api.enums.v1 import PendingWorkflowTaskState

from countermand import Plan, PlannedSaga, SagaOptions
from countermand.testing.waiting import until
from tests.support.sagas.planned_orders import AUTHORIZE, BALANCER, BALANCER_2, CAPTURE, order_plan
from tests.system.crash.cases import SINGLE_ORDER, Case, Disruption, Moment, Order, Phase
from tests.system.crash.disruptions import disrupt_all, disrupt_one
from tests.system.crash.holding import TIME_OUT, Held, NotHeld, described
from tests.system.crash.judge import violations
from tests.system.crash.matrix import final_states
from tests.system.crash.testbed import CrashTestbed, elapse

LOCAL_STEPS = (AUTHORIZE, BALANCER, BALANCER_2, CAPTURE)
"""The steps with an effect that run as local activities: history has their arguments when their task starts."""

HELD_S = 0.8
"""How long a call is held; less than the time limit of a local call."""

SINGLE_ROUNDS = 5
"""A busy worker makes its calls in activities. If no local call was hit, orders then run one at a time."""

DISRUPTIONS = [one for one in Disruption if one is not Disruption.CUT_REDIS]
SAMPLE = [Disruption.KILL_WORKER, Disruption.RESET]


async def test_an_order_disrupted_in_a_local_call_is_complete_or_undone(testbed: CrashTestbed, full: bool) -> None:
    """Eight orders or more for each disruption of the sample; 32 for every disruption with ``--full``."""
    for disruption in DISRUPTIONS if full else SAMPLE:
        within = 0
        for number in range(4 if full else 1):
            within += await _run_round(testbed, list(_orders(disruption, number)), number)
        for number in range(SINGLE_ROUNDS):
            within = within or await _run_round(testbed, [next(_orders(disruption, number))], number)
        assert within > 0, f"{disruption}: no order was disrupted within a local call"


async def _run_round(testbed: CrashTestbed, held: list[Held], number: int) -> int:
    """Disrupt the orders and check them; returns how many were disrupted within a local call."""
    await testbed.world.reset()
    disruption = held[0].case.disruption
    await asyncio.gather(*(_begin(testbed, one) for one in held))
    if disruption in SINGLE_ORDER:
        within = sum(await asyncio.gather(*(_disrupt(testbed, one) for one in held)))
    else:
        trigger = held[number % len(held)]
        within = int(await _in_local_call(testbed, trigger))
        await disrupt_all(testbed, disruption, trigger.draw.uniform(0.5, 2.0))
    await testbed.world.clear_faults()

    ended = await final_states(testbed, held)
    # What was held may land after its saga has ended.
    await elapse(HELD_S)
    world = await testbed.world.state()

    assert ended.keys() == {one.saga_id for one in held}
    wrong = {one.case.name: await violations(testbed, one, ended[one.saga_id][0], world) for one in held}
    assert not any(wrong.values()), wrong
    sys.stdout.write(f"{disruption}: {len(held)} orders, {within} within a local call\n")
    return within


def _orders(disruption: Disruption, number: int) -> Iterator[Held]:
    """One order for each local step and moment."""
    moments = cycle((Moment.BEFORE, Moment.AFTER))
    for step in LOCAL_STEPS:
        for moment in islice(moments, 2):
            case = Case(plan=Order.PLAN, step=step, phase=Phase.FORWARD, moment=moment, disruption=disruption)
            seed = case.seed(number)
            yield Held(case=case, seed=seed, saga_id=f"local-{uuid.uuid4().hex[:12]}", draw=Random(seed))  # noqa: S311 - not a secret


async def _begin(testbed: CrashTestbed, held: Held) -> None:
    case = held.case
    key = f"{held.saga_id}:{case.step}"
    held.fault = await testbed.world.fault(case.operation, "slow", key=key, effect=case.moment, delay_s=HELD_S)
    await testbed.client.start_workflow(
        PlannedSaga.__name__,
        Plan(steps=order_plan(f"{held.saga_id}.example.dev"), options=SagaOptions(fast_path=True)),
        id=held.saga_id,
        task_queue=testbed.task_queue,
        run_timeout=TIME_OUT if case.disruption is Disruption.TIME_OUT else None,
    )


async def _disrupt(testbed: CrashTestbed, held: Held) -> bool:
    """Disrupt one order; returns whether it was within a local call."""
    within = await _in_local_call(testbed, held)
    try:
        await disrupt_one(testbed, held)
    except NotHeld:
        return False
    return within


async def _in_local_call(testbed: CrashTestbed, held: Held) -> bool:
    """Wait until an order's call is held; returns whether that is a local call."""
    fault = held.fault
    assert fault is not None

    async def arrived() -> bool:
        now = await described(testbed, held.saga_id)
        return bool(await testbed.world.fired(fault)) or (now is not None and now.close_time is not None)

    await until(arrived)
    now = await described(testbed, held.saga_id)
    assert now is not None
    task = now.raw_description.pending_workflow_task
    started = task.state == PendingWorkflowTaskState.PENDING_WORKFLOW_TASK_STATE_STARTED
    return started and held.case.activity not in {one.activity_id for one in now.raw_description.pending_activities}
