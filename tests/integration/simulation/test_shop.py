"""Concurrent sagas with equal orders at a simulated shop. ``play`` checks every run against the shop's ledger."""

from typing import Literal

import pytest

from countermand import SagaState
from tests.integration.simulation.shop.run import play, simulate_shop
from tests.integration.simulation.shop.scenario import (
    Behaviour,
    Declaration,
    Fault,
    Order,
    Saga,
    Scenario,
    WriteFault,
)

PARTS = 4
"""``make simulate`` runs them in parallel."""


@pytest.mark.parametrize("part", range(PARTS))
def test_every_call_has_its_own_effect_once(part: int, full: bool, pytestconfig: pytest.Config) -> None:
    count = (20_000 if full else 100) // PARTS
    first = int(str(pytestconfig.getoption("--hypothesis-seed"))) + part * count
    for seed in range(first, first + count):
        simulate_shop(seed)


def saga(*faults: WriteFault, at: float = 0, fails: bool = False, cancelled_after: float | None = None) -> Saga:
    return Saga((Order(faults=tuple(map(Fault, faults))),), at, fails=fails, cancelled_after=cancelled_after)


def states(scenario: Scenario) -> list[SagaState | None]:
    return [ending.final.state for ending in play(scenario).endings]


@pytest.mark.parametrize("fault", ["cut off", "retransmitted"])
def test_a_resend_waits_for_every_part_of_the_sum(fault: WriteFault) -> None:
    declared = Declaration(probe="key", lands_within=20, visible_within=45, timeout=60)
    shop = Behaviour(delay=20, lag=45, retransmission=120 if fault == "retransmitted" else 0)

    assert states(Scenario(declared, (saga(fault),), shop)) == [SagaState.COMMITTED]


def test_a_call_without_a_fault_outwaits_the_recovery_of_an_equal_call() -> None:
    scenario = Scenario(
        Declaration(irreversible=True, probe="matches"), (saga("never arrives"), saga(at=2)), deadline=30
    )

    assert states(scenario) == [SagaState.COMMITTED, SagaState.COMMITTED]


def test_a_resend_after_the_undo_of_a_part_has_a_new_key() -> None:
    scenario = Scenario(Declaration(probe="key"), (saga("half", "half"),), Behaviour(rows=2, keys_first_row=True))

    assert states(scenario) == [SagaState.COMMITTED]


@pytest.mark.parametrize("fault", ["none", "half"])
def test_the_late_copy_of_an_undo_hits_no_later_order(fault: WriteFault) -> None:
    declared = Declaration(probe="key", undo_by_id=False, locks=True)
    # After "half", the undo of that part rules out a resend.
    sagas = (saga(fault, fails=fault == "none"), saga(at=2))

    assert states(Scenario(declared, sagas, Behaviour(rows=2), undo_faults=1)) == [
        SagaState.COMPENSATED,
        SagaState.COMMITTED,
    ]


def test_a_recheck_prefers_the_result_to_a_later_equal_order() -> None:
    sagas = (saga("never arrives", fails=True), saga(at=20))

    assert states(Scenario(Declaration(key=True, probe="record"), sagas)) == [
        SagaState.COMPENSATED,
        SagaState.COMMITTED,
    ]


@pytest.mark.parametrize("probe", [None, "matches"])
def test_a_keyed_call_is_undone_whenever_its_recovery_is_cancelled(probe: Literal["matches"] | None) -> None:
    """Some of these cancels arrive in the same workflow task as the end of an attempt, or of a probe."""
    declared = Declaration(key=True, probe=probe, lands_within=2, visible_within=3)
    for milliseconds in range(300, 900, 40):
        sagas = (saga("late", cancelled_after=milliseconds / 1000),)
        assert states(Scenario(declared, sagas, Behaviour(delay=2))) == [SagaState.COMPENSATED]


def test_a_later_equal_order_does_not_contradict_an_undo_by_key() -> None:
    declared = Declaration(key=True, undo_by_key=True, probe="record")
    sagas = (saga("never arrives", cancelled_after=2), saga(at=20))

    assert states(Scenario(declared, sagas)) == [SagaState.COMPENSATED, SagaState.COMMITTED]


def test_a_key_fetches_the_result_that_a_probe_lacks() -> None:
    assert states(Scenario(Declaration(key=True, probe="exists"), (saga("answer lost"),))) == [SagaState.COMMITTED]


@pytest.mark.parametrize("fault", ["429", "answer lost"])
def test_a_cancel_waits_for_a_lagging_lookup_while_it_has_the_lock(fault: WriteFault) -> None:
    sagas = (saga(fault, cancelled_after=2), saga(at=20))
    scenario = Scenario(Declaration(probe="matches"), sagas, Behaviour(lag=10))

    assert states(scenario) == [SagaState.COMPENSATED, SagaState.COMMITTED]


def test_a_failing_probe_leaves_a_declared_refusal_as_it_is() -> None:
    scenario = Scenario(
        Declaration(probe="matches"),
        (saga("declined"),),
        older=("paid",),
        lookup_fault="401",
        lookup_fault_during=(0, 70),
    )

    assert states(scenario) == [SagaState.COMPENSATED]


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(5766, id="a cancel arrives with the baseline"),
        pytest.param(6486, id="another's half order shows"),
        pytest.param(2965, id="a recheck lags behind an undo by values"),
    ],
)
def test_a_seed_that_has_found_a_fault(seed: int) -> None:
    simulate_shop(seed)
