"""Run the crash matrix in batches of cases with the same disruption, each order held at a different point."""

import asyncio
import uuid
from collections import Counter
from collections.abc import AsyncGenerator, Iterable
from itertools import groupby
from random import Random

from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import FrozenModel
from tests.system.crash.cases import MAIL, SINGLE_ORDER, Case, Moment
from tests.system.crash.disruptions import disrupt_all, disrupt_one
from tests.system.crash.holding import Held, NotHeld, begin, check_held, wait_held
from tests.system.crash.judge import end_state, violations
from tests.system.crash.testbed import CrashTestbed, elapse

FIRST_BATCH = 4

ATTEMPTS_ALONE = 4
"""How often a case is tried without any other, which even a slow machine can hold."""

BOUND_S = 90.0
"""I10: seconds within which every saga of a batch must end once the faults are removed."""

MAIL_MAY_LAND_S = 300 + 120 + 10 + 10
"""Seconds for which an unanswered mail holds up the rollback of a saga that was stopped, since nothing fences it.

They are the tool's timeout, the wait for retransmissions, and its ``lands_within`` and ``visible_within``.
"""


class Verdict(FrozenModel):
    """The result of a case; ``seconds`` from the disruption to the end of the saga."""

    plan: str
    step: int
    point: str
    fault: str
    seed: int
    end_state: str
    seconds: float
    violations: tuple[str, ...] = ()


async def run_cases(testbed: CrashTestbed, cases: Iterable[Case]) -> AsyncGenerator[tuple[Case, Verdict]]:
    """Run each case until it counts: a case runs again if its order was not held when it was disrupted.

    Raises:
        AssertionError: A case did not count in any of its attempts.
    """
    attempts, alone = Counter[Case](), Counter[Case]()
    for _, alike in groupby(sorted(cases, key=_kind_of), key=_kind_of):
        left, size = list(alike), FIRST_BATCH
        while batch := left[:size]:
            counted = await _run_batch(testbed, batch, attempts)
            for case, verdict in counted.items():
                yield case, verdict
            left = [case for case in left if case not in counted]
            attempts.update(batch)
            if len(batch) == 1 and not counted:
                alone.update(batch)
                assert alone[batch[0]] < ATTEMPTS_ALONE, f"never held: {batch[0].name}"
            # All orders of a batch have to arrive within seconds. How many can depends on the machine and its load.
            size = len(batch) + 1 if len(counted) == len(batch) else max(1, len(batch) // 2)


def _kind_of(case: Case) -> tuple[str, str, float]:
    """What the cases of a batch have in common. It lasts as long as its slowest, so those share their wait."""
    return case.disruption, case.phase, _bound_of(case)


async def _run_batch(testbed: CrashTestbed, batch: list[Case], attempts: Counter[Case]) -> dict[Case, Verdict]:
    """Run a batch; returns the verdicts of the cases that count."""
    clock = asyncio.get_running_loop().time
    await testbed.world.reset()
    held = [_new(case, case.seed(attempts[case])) for case in batch]
    await asyncio.gather(*(begin(testbed, one) for one in held))
    await wait_held(testbed, held)
    disrupted = await _disrupt(testbed, held)
    await testbed.world.clear_faults()
    ends = await final_states(testbed, held)
    # A slow call may land after its saga has ended: the tombstone must reject it.
    await elapse(max(0.0, *(one.disrupted_at + one.late + 0.5 - clock() for one in held)))
    world = await testbed.world.state()
    verdicts: dict[Case, Verdict] = {}
    for one in disrupted:
        end, at = ends.get(one.saga_id, (None, clock()))
        too_late = f"I10: no end within {_bound_of(one.case):.0f} s"
        wrong = [too_late] if end is None else await violations(testbed, one, end, world)
        verdicts[one.case] = Verdict(
            plan=one.case.plan,
            step=one.case.step,
            point=one.case.point,
            fault=one.case.disruption,
            seed=one.seed,
            end_state=end or "no end",
            seconds=round(at - one.disrupted_at, 2),
            violations=tuple(wrong),
        )
    return verdicts


def _bound_of(case: Case) -> float:
    is_stopped_at_mail = case.step == MAIL and case.disruption in SINGLE_ORDER
    return BOUND_S + (MAIL_MAY_LAND_S if is_stopped_at_mail and case.moment is not Moment.AFTER else 0)


def _new(case: Case, seed: int) -> Held:
    # The seed determines the random choices; the id must be new, since saga ids can't be reused.
    return Held(case=case, seed=seed, saga_id=f"crash-{uuid.uuid4().hex[:12]}", draw=Random(seed))  # noqa: S311 - not a secret


async def _disrupt(testbed: CrashTestbed, held: list[Held]) -> list[Held]:
    """Disrupt the orders that are held; returns them."""
    disruption = held[0].case.disruption
    for one in held:
        one.disrupted_at = asyncio.get_running_loop().time()
    results = await asyncio.gather(*(_is_held(testbed, one, single=disruption in SINGLE_ORDER) for one in held))
    disrupted = [one for one, counts in zip(held, results, strict=True) if counts]
    if disruption not in SINGLE_ORDER and disrupted:
        try:
            await disrupt_all(testbed, disruption, held[0].draw.uniform(0.5, 2.0))
        except NotHeld:
            return []
    return disrupted


async def _is_held(testbed: CrashTestbed, held: Held, *, single: bool) -> bool:
    try:
        await check_held(testbed, held)
        if single:
            await disrupt_one(testbed, held)
    except NotHeld:
        return False
    return True


async def final_states(testbed: CrashTestbed, held: list[Held]) -> dict[str, tuple[SagaState, float]]:
    """Each saga's final state and when it was reached; without those that are still running after their bound."""
    clock = asyncio.get_running_loop().time
    started = clock()
    ends: dict[str, tuple[SagaState, float]] = {}

    while awaited := [one for one in held if one.saga_id not in ends and clock() - started < _bound_of(one.case)]:
        for one in awaited:
            if (state := await end_state(testbed, one.saga_id)) is not None:
                ends[one.saga_id] = (state, clock())
        await elapse(0.2)
    return ends
