"""Plays a scenario."""

import asyncio
from datetime import timedelta
from random import Random

from countermand.saga import SagaOptions
from countermand.saga.model.errors import ToolDeclarationError
from tests.integration.simulation.answers.judge import Outcome, Rejection
from tests.integration.simulation.answers.provider import Warehouse, warehouse
from tests.integration.simulation.answers.scenario import Scenario, random_scenario
from tests.integration.simulation.answers.tools import tools_for
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.shop.run import HEAL_FOR, run_to_its_end
from tests.integration.simulation.worker import UnreliableCluster
from tests.support.plans import Plan, PlannedStep
from tests.support.temporal.clock import VirtualTimeLoop


def simulate_answers(seed: int) -> Outcome | Rejection:
    """Play and check the scenario of a seed."""
    try:
        return play(random_scenario(seed))
    except Exception as error:
        error.add_note(f"repeat it: python -m tests.integration.simulation.answers {seed}")
        raise


def play(scenario: Scenario) -> Outcome | Rejection:
    """Run a scenario until nothing happens any more, and check its outcome."""
    outcome = play_unchecked(scenario)
    try:
        outcome.check()
    except AssertionError as error:
        error.add_note(str(outcome))
        raise
    return outcome


def play_unchecked(scenario: Scenario) -> Outcome | Rejection:
    """Run a scenario until nothing happens any more."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(_play(scenario))


async def _play(scenario: Scenario) -> Outcome | Rejection:
    try:
        tools = tools_for(scenario.tool, scenario.declaration)
    except ToolDeclarationError as error:
        return Rejection(scenario, str(error))

    warehouse.set(Warehouse(scenario))
    cluster = UnreliableCluster(tools, Faults(Random(scenario.seed)))  # noqa: S311 - not a secret
    try:
        ending = await run_to_its_end(cluster, tools, 0, _plan(scenario), cancelled_after=None)
    finally:
        cluster.stop()
    return Outcome(scenario, warehouse.get(), ending)


def _plan(scenario: Scenario) -> Plan:
    steps = tuple(PlannedStep(tool="place_order", args={"item": order.item}) for order in scenario.orders)
    options = SagaOptions(
        recovery_timeout=timedelta(seconds=scenario.deadline), retransmission_time=timedelta(), heal_for=HEAL_FOR
    )
    return Plan(steps=(*steps, PlannedStep(tool="confirm")) if scenario.fails else steps, options=options)
