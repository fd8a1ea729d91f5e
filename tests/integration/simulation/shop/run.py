"""Plays a scenario, and plays it again with one more true declaration."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from random import Random

from countermand import SagaState
from countermand.saga import SagaOptions
from countermand.saga.model.toolset import Toolset
from countermand.saga.recovery.saga_reader import read_saga
from tests.integration.simulation.attempts import CONVERTER
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.run import returned_report
from tests.integration.simulation.shop.judge import Ending, Outcome
from tests.integration.simulation.shop.provider import Caller, Shop, shop
from tests.integration.simulation.shop.scenario import DECLINES, Saga, Scenario, random_scenario, with_one_more
from tests.integration.simulation.shop.tools import SAGA, tools_for
from tests.integration.simulation.worker import UnreliableCluster
from tests.protocol.history import check_history
from tests.support.plans import Plan, PlannedStep
from tests.support.temporal.clock import VirtualTimeLoop

HEAL_FOR = timedelta(minutes=20)
"""Much longer than any outage here. The default would only add a day of retries."""

_ENDS_WITHIN = 6 * 3600

_BEST_FIRST = (SagaState.COMMITTED, SagaState.COMPENSATED, SagaState.NEEDS_ATTENTION)


def simulate_shop(seed: int) -> Outcome:
    """Play and check the scenario of a seed."""
    scenario = random_scenario(seed)
    try:
        outcome = play(scenario)
        _check_further_declaration(outcome)
    except Exception as error:
        error.add_note(f"repeat it: pytest -x tests/integration/simulation/test_shop.py --hypothesis-seed={seed}")
        raise
    return outcome


def _check_further_declaration(first: Outcome) -> None:
    """I26: adding a true declaration makes no ending worse.

    The second run has the faults that the first has met, and none in its further requests. Runs are not comparable if
    their speed decides what a cancel, a lost worker or another call meets.
    """
    scenario = first.scenario
    saga = scenario.sagas[0]
    choices = [*with_one_more(scenario.declaration, scenario.shop)]
    if len(scenario.orders) > 1 or saga.cancelled_after is not None or scenario.lost_workers or not choices:
        return
    order = replace(saga.orders[0], faults=saga.orders[0].faults[: first.shop.requests[Caller(0, 1)]])
    declaration = Random(scenario.seed).choice(choices)  # noqa: S311 - not a secret
    skips_baseline = declaration.probe == "key" and scenario.declaration.probe in {"exists", "record", "matches"}
    if skips_baseline and scenario.lookup_fault == "hangs":
        # The first run has spent the outage waiting for its baseline, so its call has met fewer faults.
        return
    second = play(replace(scenario, declaration=declaration, sagas=(replace(saga, orders=(order,)),)))
    before, after = (outcome.endings[0].final.as_report().state for outcome in (first, second))
    if any(fault.kind in DECLINES for fault in order.faults):
        # A commit was luck: the call was resent because its decline went unnoticed.
        before = max(before, SagaState.COMPENSATED, key=_BEST_FIRST.index)
    assert _BEST_FIRST.index(after) <= _BEST_FIRST.index(before), (
        f"a true declaration makes an ending worse: {after}, not {before}\n{first}\n{second}"
    )


def play(scenario: Scenario) -> Outcome:
    """Run a scenario until nothing happens any more, and check its outcome."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        outcome = runner.run(_play(scenario))
    try:
        outcome.check()
    except AssertionError as error:
        error.add_note(str(outcome))
        raise
    return outcome


async def _play(scenario: Scenario) -> Outcome:
    shop.set(Shop(scenario))
    tools = tools_for(scenario.declaration, scenario.shop.rows)
    faults = Faults(Random(scenario.seed), workers=scenario.lost_workers, until=60)  # noqa: S311 - not a secret
    cluster = UnreliableCluster(tools, faults, workers=scenario.workers)

    async def run(no: int, saga: Saga) -> Ending:
        await asyncio.sleep(saga.starts_at)
        return await run_to_its_end(cluster, tools, no, _plan(saga, scenario), cancelled_after=saga.cancelled_after)

    try:
        endings = await asyncio.gather(*(run(no, saga) for no, saga in enumerate(scenario.sagas)))
    finally:
        cluster.stop()
    return Outcome(scenario, shop.get(), endings)


async def run_to_its_end(
    cluster: UnreliableCluster, tools: Toolset, no: int, plan: Plan, *, cancelled_after: float | None
) -> Ending:
    """Start the saga with this number, and read it once all its timers have run out."""
    started = cluster.start_saga(f"{SAGA}{no}", plan, cancelled_after=cancelled_after)
    await asyncio.sleep(_ENDS_WITHIN)
    returned = returned_report(started)
    checked = await check_history(started.history.events, CONVERTER, tools)
    return Ending(no, returned, await read_saga(cluster.client, returned.id), checked.message)


def _plan(saga: Saga, scenario: Scenario) -> Plan:
    orders = tuple(PlannedStep(tool="place_order", args={"item": order.item}) for order in saga.orders)
    steps = (orders,) if saga.parallel else orders
    options = SagaOptions(
        recovery_timeout=timedelta(seconds=scenario.deadline),
        retransmission_time=timedelta(seconds=scenario.shop.retransmission),
        heal_for=HEAL_FOR,
    )
    return Plan(steps=(*steps, PlannedStep(tool="confirm")) if saga.fails else steps, options=options)
