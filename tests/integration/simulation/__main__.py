"""Simulate a range of seeds, and print how often each kind of provider needs a person.

python -m tests.integration.simulation 0 100000 --keep seeds.jsonl
python -m tests.integration.simulation 0 20000 --keep shop.jsonl --shop
python -m tests.integration.simulation 0 5000 --keep answers.jsonl --answers

Seeds that the file has are skipped, so a run can be stopped and resumed, and processes can share the file.
"""

import gc
import logging
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import cyclopts

from countermand import SagaState
from countermand.saga.model.types import FrozenModel
from tests.integration.simulation.answers.judge import Rejection
from tests.integration.simulation.answers.run import simulate_answers
from tests.integration.simulation.run import left_to_a_person, simulate
from tests.integration.simulation.shop.run import simulate_shop
from tests.integration.simulation.tools import kind_of


class Result(FrozenModel):
    """One seed: the kinds of providers that its saga called, and those that needed a person."""

    seed: int
    called: frozenset[str] = frozenset()
    needed_person: frozenset[str] = frozenset()
    violation: str = ""


def _result(seed: int, *, shop: bool, answers: bool) -> Result:
    try:
        if answers:
            return _result_of_answers(seed)
        return _result_of_shop(seed) if shop else _result_of_plan(seed)
    except Exception as error:  # noqa: BLE001 - it is reported with its seed
        return Result(seed=seed, violation=repr(error)[:300])


def _result_of_plan(seed: int) -> Result:
    report = simulate(seed)
    called = frozenset(kind_of(step.tool) for step in report.steps)
    return Result(seed=seed, called=called, needed_person=frozenset(map(kind_of, left_to_a_person(report))))


def _result_of_shop(seed: int) -> Result:
    outcome = simulate_shop(seed)
    declared = outcome.scenario.declaration
    kind = frozenset(["key" if declared.key else f"no key, probe: {declared.probe}"])
    needs_person = any(ending.final.state is SagaState.NEEDS_ATTENTION for ending in outcome.endings)
    return Result(seed=seed, called=kind, needed_person=kind if needs_person else frozenset())


def _result_of_answers(seed: int) -> Result:
    outcome = simulate_answers(seed)
    if isinstance(outcome, Rejection):
        return Result(seed=seed, called=frozenset(["rejected"]))
    kind = frozenset([f"lookup: {outcome.scenario.declaration.lookup}"])
    needs_person = outcome.ending.final.state is SagaState.NEEDS_ATTENTION
    return Result(seed=seed, called=kind, needed_person=kind if needs_person else frozenset())


def _read(file: Path) -> dict[int, Result]:
    return {result.seed: result for result in map(Result.model_validate_json, file.read_text().splitlines())}


def main(first: int, end: int, *, keep: Path, shop: bool = False, answers: bool = False) -> int:
    """Simulate the seeds from FIRST to before END; the table covers all results in the file KEEP.

    With SHOP, a seed has concurrent sagas with equal orders instead of one saga with many kinds of tools. With
    ANSWERS, it has one saga whose provider reports its failures in its answers.
    """
    logging.disable()
    gc.freeze()
    with keep.open("a", buffering=1) as file, suppress(KeyboardInterrupt):
        for seed in sorted(set(range(first, end)) - _read(keep).keys()):
            file.write(_result(seed, shop=shop, answers=answers).model_dump_json() + "\n")
    results = _read(keep).values()
    called = Counter(kind for result in results for kind in result.called)
    needed = Counter(kind for result in results for kind in result.needed_person)
    violations = [f"seed {result.seed}: {result.violation}" for result in results if result.violation]
    lines = [
        "| provider | seeds | need a person because of it |",
        "| --- | ---: | ---: |",
        *(f"| {kind} | {n:,} | {needed[kind]:,} ({needed[kind] / n:.1%}) |" for kind, n in sorted(called.items())),
        f"{len(results):,} seeds, {len(violations)} violations",
        *violations,
    ]
    sys.stdout.write("\n".join(lines) + "\n")
    return int(bool(violations))


if __name__ == "__main__":
    cyclopts.run(main)
