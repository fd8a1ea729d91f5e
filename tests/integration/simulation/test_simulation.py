"""Simulated sagas: the real executor, with simulated time, network, workers, providers and Temporal server.

A saga takes milliseconds, so this tries more faults at more moments than tests on real servers can, and a seed repeats
each of them exactly. Recovery and the janitor are not simulated, since they use Temporal's client.
"""

from datetime import timedelta
from random import Random

import pytest

from countermand import SagaState
from tests.integration.simulation.faults import Faults, RequestFault
from tests.integration.simulation.run import recovering_for, run, simulate
from tests.integration.simulation.tools import BEHIND_GATEWAYS, NOTIFY, PAGE, REVERSIBLE
from tests.support.plans import Plan, PlannedStep

PARTS = 8
"""``make simulate`` runs them in parallel."""


@pytest.mark.parametrize("part", range(PARTS))
def test_every_simulated_saga_ends_whole(part: int, full: bool, pytestconfig: pytest.Config) -> None:
    count = (100_000 if full else 160) // PARTS
    first = int(str(pytestconfig.getoption("--hypothesis-seed"))) + part * count
    for seed in range(first, first + count):
        simulate(seed)


@pytest.mark.nightly
def test_no_irreversible_step_is_called_after_a_cancel() -> None:
    """Also if the cancel arrives together with the end of the parallel step that it waits for."""
    plan = Plan(steps=((PlannedStep(tool=REVERSIBLE[1].name), PlannedStep(tool=NOTIFY.name)),))
    for milliseconds in range(0, 500, 2):
        run(plan, Faults(Random(0)), cancelled_after=milliseconds / 1000)  # noqa: S311 - not a secret


@pytest.mark.nightly
def test_no_request_that_lands_after_its_error_remains(full: bool) -> None:
    """With every kind of provider; among all faults, the sample rarely has enough late requests in a row."""
    for tool in (tool for tool in REVERSIBLE if tool.undo):
        plan = Plan(steps=(PlannedStep(tool=tool.name), *[PlannedStep(tool="sim_look_up")] * 3))
        for seed in range(12 if full else 4):
            run(plan, Faults(Random(seed), requests=0.6, kinds=("late",)), cancelled_after=None if seed % 2 else 5)  # noqa: S311 - not a secret


@pytest.mark.parametrize("tool", [tool.name for tool in BEHIND_GATEWAYS])
def test_no_request_that_lands_within_five_minutes_remains(tool: str) -> None:
    plan = Plan(steps=(PlannedStep(tool=tool), *[PlannedStep(tool="sim_look_up")] * 3))
    for seed in range(16):
        report = run(plan, Faults(Random(seed), first=("late",)), cancelled_after=0.1)  # noqa: S311 - not a secret
        assert report.state is SagaState.COMPENSATED


@pytest.mark.parametrize(
    ("fault", "state"), [("late", SagaState.NEEDS_ATTENTION), ("never arrives", SagaState.COMPENSATED)]
)
def test_nothing_is_undone_while_an_irreversible_call_can_land(fault: RequestFault, state: SagaState) -> None:
    plan = recovering_for(timedelta(), Plan(steps=(PlannedStep(tool="sim_reserve"), PlannedStep(tool=PAGE.name))))
    faults = [Faults(Random(seed), first=("none", fault)) for seed in range(12)]  # noqa: S311 - not a secret
    reports = [run(plan, each, cancelled_after=None) for each in faults]

    assert {report.state for report in reports} - {SagaState.COMMITTED} == {state}
    assert all(bool(report.steps[0].undo_no) == (state is SagaState.COMPENSATED) for report in reports)


@pytest.mark.nightly
def test_no_effect_remains_after_an_undo_that_only_returned() -> None:
    """The saga is cancelled right after its call, which its probe may not find yet."""
    for tool in (tool for tool in REVERSIBLE if tool.undo and tool.probe):
        plan = Plan(steps=(PlannedStep(tool=tool.name), *[PlannedStep(tool="sim_look_up")] * 6))
        for seed in range(8):
            run(plan, Faults(Random(seed), answers=0.6), cancelled_after=0.4)  # noqa: S311 - not a secret


def test_no_effect_of_a_call_that_is_partly_done_remains() -> None:
    plan = Plan(steps=(PlannedStep(tool="sim_book"),))
    for seed in range(60):
        run(plan, Faults(Random(seed), answers=0.8), cancelled_after=None)  # noqa: S311 - not a secret


def test_no_attempt_that_a_retry_overtook_remains() -> None:
    plan = Plan(steps=(PlannedStep(tool="sim_rent"), PlannedStep(tool="sim_look_up")))
    for seed in range(12):
        run(plan, Faults(Random(seed), first=("late", "none", "refused")), cancelled_after=None)  # noqa: S311 - not a secret


def test_a_refused_retry_does_not_hide_an_earlier_attempt() -> None:
    plan = Plan(steps=(PlannedStep(tool="sim_charge"),))
    for seed in range(6):
        faults = Faults(Random(seed), first=("late",), requests=1, kinds=("refused",), until=30)  # noqa: S311 - not a secret
        run(plan, faults, cancelled_after=None)


@pytest.mark.nightly
def test_a_lagging_probe_does_not_hide_an_attempt_that_has_just_ended() -> None:
    """The window for late calls begins when a paused attempt really ends, not when it is given up."""
    plan = Plan(steps=(PlannedStep(tool="sim_enrol"),))
    for seed in range(24):
        run(plan, Faults(Random(seed), first=("paused",)), cancelled_after=None)  # noqa: S311 - not a secret


@pytest.mark.nightly
def test_a_step_in_doubt_does_not_wait_for_a_pending_undo() -> None:
    plan = Plan(steps=((PlannedStep(tool="sim_write"), PlannedStep(tool="sim_build")),))
    for seed in range(24):
        run(plan, Faults(Random(seed), first=("no answer",)), cancelled_after=None)  # noqa: S311 - not a secret
