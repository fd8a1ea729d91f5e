"""A turn of the demo's four agents outlives its worker (I16): another process continues it within seconds."""

import asyncio
import os
import signal
import sys
import time
import uuid
from collections.abc import AsyncGenerator
from pathlib import Path
from random import Random

import pytest

from countermand.agents.chat.turn_io import TurnResult
from countermand.saga.history.load import read_report
from countermand.saga.model.default_timeouts import SLOW_HEARTBEAT_TIMEOUT
from countermand.saga.model.reports import SagaState
from countermand.saga.policy.approvals import decide_approval
from countermand.testing.servers import until
from tests.support.commands import Commands
from tests.support.keys import is_of_saga
from tests.system.crash.cases import CAPTURE, MAIL, Case, Disruption, Moment, Order, Phase
from tests.system.crash.holding import DESK, Held, begin, start_order
from tests.system.crash.judge import violations
from tests.system.crash.testbed import CrashTestbed

WITHIN_S = SLOW_HEARTBEAT_TIMEOUT.total_seconds()
"""A takeover must follow the first missed heartbeat, and not this timeout or the two minutes of the cluster's call.

It takes about 6 s: Temporal notices the loss after 3 s and moves the workflow after 1 s more, and the next run waits
2 s. Alongside the gate's other tests it can take twice as long, so a closer bound would measure the machine.
"""

ASKING = DESK.model_copy(update={"policy": DESK.policy.model_copy(update={"approvals": {"capture_payment": "always"}})})


def order_at(step: int, phase: Phase = Phase.FORWARD, moment: Moment = Moment.BEFORE) -> Held:
    case = Case(plan=Order.TURN, step=step, phase=phase, moment=moment, disruption=Disruption.KILL_WORKER)
    return Held(case=case, seed=0, saga_id=f"crash-{uuid.uuid4().hex[:12]}", draw=Random(0))  # noqa: S311 - not a secret


@pytest.fixture
async def other_worker(testbed: CrashTestbed, tmp_path: Path) -> AsyncGenerator[int]:
    """The process id of a second worker on the same state folder. It is suspended, and gets no task until SIGCONT."""
    other = await Commands(tmp_path, testbed.worker.environment | {"COUNTERMAND_DRAIN_SECONDS": "20"}).start(
        "worker", "--no-project"
    )
    assert other.stdout is not None
    assert await other.stdout.readline()
    os.kill(other.pid, signal.SIGSTOP)
    # Ends the polls that it has already sent.
    testbed.to_temporal.cut()
    testbed.to_temporal.heal()
    yield other.pid
    other.kill()
    await other.communicate()
    if testbed.worker.process and testbed.worker.process.returncode is not None:
        await testbed.start(testbed.worker)


@pytest.mark.gate
async def test_another_worker_ends_every_order_as_the_killed_one_would_have(
    testbed: CrashTestbed, other_worker: int, tmp_path: Path
) -> None:
    await testbed.world.reset()
    in_models = {tmp_path / str(step - 1): order_at(step) for step in (2, CAPTURE, MAIL)}
    in_approval = order_at(CAPTURE)
    in_calls = [
        order_at(4, phase, moment) for phase in (Phase.UNDO, Phase.FORWARD) for moment in (Moment.BEFORE, Moment.AFTER)
    ]
    for file, order in in_models.items():
        await start_order(testbed, order, model=f"stub:{file}")
    await start_order(testbed, in_approval, graph=ASKING)

    async def approvals() -> list[str]:
        report = await read_report(testbed.client, in_approval.saga_id)
        return [approval.id for approval in report.approvals] if report else []

    async def all_wait() -> bool:
        return all(file.exists() for file in in_models) and bool(await approvals())

    async def have_fired(orders: list[Held]) -> bool:
        return all([order.fault and await testbed.world.fired(order.fault) for order in orders])

    await until(all_wait)
    (approval,) = await approvals()
    await asyncio.gather(*(begin(testbed, order) for order in in_calls))
    await until(lambda: have_fired(in_calls))
    await testbed.kill(testbed.worker)
    killed = time.time()
    await testbed.world.clear_faults()
    os.kill(other_worker, signal.SIGCONT)
    await decide_approval(testbed.client, approval, granted=True, by="grace")
    orders = [*in_models.values(), in_approval, *in_calls]
    handles = [testbed.client.get_workflow_handle(order.saga_id, result_type=TurnResult) for order in orders]
    turns: list[TurnResult] = [await handle.result() for handle in handles]

    world = await testbed.world.state()
    for order, turn in zip(orders, turns, strict=True):
        ends = SagaState.COMMITTED if order.case.phase is Phase.FORWARD else SagaState.COMPENSATED
        assert (turn.saga.state, await violations(testbed, order, ends, world)) == (ends, []), turn.text
        assert turn.text.startswith("Placed: ") is (ends is SagaState.COMMITTED), turn.text
        continued = min(one.at for one in world.ledger if one.at > killed and is_of_saga(one.key, order.saga_id))
        sys.stdout.write(f"{order.case.name}: {continued - killed:.1f} s\n")
        assert continued - killed < WITHIN_S, order.case.name


async def test_a_stopped_worker_finishes_its_call_and_another_continues(
    testbed: CrashTestbed, other_worker: int
) -> None:
    await testbed.world.reset()
    slow, order = await testbed.world.fault("dns.register", "slow", delay_s=5), order_at(CAPTURE)
    await testbed.kill(testbed.worker)
    os.kill(other_worker, signal.SIGCONT)
    await start_order(testbed, order)
    await until(lambda: testbed.world.fired(slow))

    os.kill(other_worker, signal.SIGTERM)
    await testbed.start(testbed.worker)

    turn = await testbed.client.get_workflow_handle(order.saga_id, result_type=TurnResult).result()
    assert (turn.saga.state, await testbed.world.fired(slow)) == (SagaState.COMMITTED, 1)
