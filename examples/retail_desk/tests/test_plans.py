"""Runs every plan as an agent's saga: on success it makes exactly the expected changes, on failure none."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator

import pytest

from countermand import Countermand, SagaState, Team
from countermand.agents import ServedGraph, TurnResult
from countermand.saga import CompensationStatus
from countermand.testing import CheckFailed, InjectedFault, ScriptStep, check
from retail_desk.seed import fill, records
from retail_desk.tools import TOOLS

from .cases import ALL, SMALL_SET, Cases, Plan
from .conftest import Shop, by_row_name

MAX_CONCURRENT = 4
MESSAGE = "Please make the changes we discussed."

Script = Callable[..., str]
Play = Callable[..., Awaitable[list[TurnResult]]]

each_set = pytest.mark.parametrize("cases", ALL, ids=["small", "gold"][: len(ALL)])


def batches(plans: list[Plan]) -> Iterator[list[Plan]]:
    """Split the plans into batches that can run concurrently, with one plan per customer in each."""
    waiting = list(plans)
    while waiting:
        batch: dict[str, Plan] = {}
        for plan in waiting:
            if len(batch) < MAX_CONCURRENT:
                batch.setdefault(plan.user_id, plan)
        waiting = [plan for plan in waiting if plan not in batch.values()]
        yield list(batch.values())


@pytest.fixture
def play(sagas: Countermand, desk: ServedGraph, script: Script) -> Play:
    """Run the scripts concurrently, each as one saga."""

    async def play(*scripts: tuple[ScriptStep, ...]) -> list[TurnResult]:
        chats = [sagas.chat(desk, model=script(*steps)) for steps in scripts]
        return list(await asyncio.gather(*(chat.asay(MESSAGE, confirmed=True) for chat in chats)))

    return play


@each_set
async def test_a_committed_plan_makes_exactly_the_expected_changes(
    cases: Cases, play: Play, shop: Shop, full: bool
) -> None:
    for batch in list(batches(cases.plans))[: None if full else 1]:
        fill(cases.shop)

        results = await play(*(plan.script for plan in batch))

        assert {result.saga.state for result in results} == {SagaState.COMMITTED}, [turn.text for turn in results]
        assert await shop.snapshot() == by_row_name(records(cases.after(*batch)))


async def test_a_plan_that_fails_at_any_write_leaves_no_change(play: Play, shop: Shop, full: bool) -> None:
    for cases in ALL if full else [SMALL_SET]:
        fill(cases.shop)
        start = await shop.snapshot()
        for write in range(1, 1 + max(len(plan.actions) for plan in cases.plans)):
            # After the two steps that look up the customer.
            with shop.failing_at(2 + write):
                for batch in batches([plan for plan in cases.plans if write in plan.accepted]):
                    results = await play(*(plan.script for plan in batch))

                    ended = [
                        (
                            turn.saga.state,
                            sum(1 for step in turn.saga.steps if step.compensation is CompensationStatus.DONE),
                        )
                        for turn in results
                    ]
                    undone = [plan.accepted.index(write) for plan in batch]
                    assert ended == [(SagaState.COMPENSATED, many) for many in undone], [turn.text for turn in results]
                    assert await shop.snapshot() == start


@each_set
async def test_a_plan_that_fails_after_its_last_write_leaves_no_change(
    cases: Cases, play: Play, shop: Shop, full: bool
) -> None:
    fill(cases.shop)
    start = await shop.snapshot()

    for batch in list(batches(cases.plans))[: None if full else 1]:
        # The script ends before the answer, so the next request to the model fails.
        results = await play(*(plan.script[:-1] for plan in batch))

        assert {result.saga.state for result in results} == {SagaState.COMPENSATED}, [turn.text for turn in results]
        assert await shop.snapshot() == start


@each_set
async def test_a_failed_plan_does_not_affect_concurrent_plans(cases: Cases, play: Play, shop: Shop) -> None:
    fill(cases.shop)
    batch = next(batches(cases.plans))
    complete, failing = batch[::2], batch[1::2]

    results = await play(*(plan.script for plan in complete), *(plan.script[:-1] for plan in failing))

    assert [result.saga.state for result in results] == (
        [SagaState.COMMITTED] * len(complete) + [SagaState.COMPENSATED] * len(failing)
    )
    assert await shop.snapshot() == by_row_name(records(cases.after(*complete)))


def test_a_plan_is_undone_at_every_fault_point(team: Team, script: Script, shop: Shop, full: bool) -> None:
    sagas, faults = Countermand(TOOLS, name="retail"), [*InjectedFault] if full else [InjectedFault.LOST_RESPONSE]
    for plan in [plan for cases in ALL for plan in cases.plans] if full else [SMALL_SET.plans[1]]:
        fill(plan.cases.shop)

        def converse(plan: Plan = plan) -> None:
            served = sagas.serve(team.build(sagas), name="desk")
            sagas.chat(served, model=script(*plan.script)).say(MESSAGE, confirmed=True)

        try:
            report = check(sagas, converse, state=shop.snapshot, faults=faults)
        except CheckFailed as failed:
            report = failed.report

        # tau2's plan 110 sets an address to what it is already, so no state can verify that write's undo.
        gaps = {trial.fix.partition(",")[0] for trial in report.trials if trial.fix} | {*report.undeclared}
        assert gaps == ({"modify_user_address: nothing shows its effect"} if plan.id == "110" else set()), str(report)
        # The answer of a write that the shop refuses can be lost too.
        assert sum(trial.fault is InjectedFault.LOST_RESPONSE for trial in report.trials) == len(plan.actions)
