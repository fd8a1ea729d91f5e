"""The seeds of the gate: in process, as served graphs, and on Temporal's real server."""

from dataclasses import replace
from functools import partial

import pytest

from countermand import Countermand
from countermand.saga.workflows.messages import RollbackMode
from tests.integration.programs.case import Case, Kind, Trouble
from tests.integration.programs.generate import GATE_SEEDS, generate
from tests.integration.programs.judge import VIOLATIONS, Outcome, Verdict, judge
from tests.integration.programs.shrink import shrink

# LangGraph leaves the ``@task``s and streams of failed code to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:coroutine .* was never awaited")

PARTS = 6
QUICK_PARTS = 2
"""``make test`` runs these, and ``make programs`` runs all in parallel."""

_MISNUMBERED = "resumed, retried and resumed again"
"""The one needless rollback that is frequent. ``agents/langgraph/tracking/child_tasks.py`` says why it remains."""


def checked(
    seed: int, sagas: Countermand, *, is_served: bool = False, rollback: RollbackMode = "on_refusal"
) -> Verdict:
    """Run a seed, and fail with its smallest case if it ends wrongly."""
    case = generate(seed, is_served=is_served, rollback=rollback)
    verdict = judge(case, sagas)
    if verdict.outcome in VIOLATIONS or _always_rolls_back(case, verdict, sagas):
        case, verdict = shrink(case, verdict, partial(judge, sagas=sagas))
        command = f"python -m tests.integration.programs show {seed} --rollback {rollback}{' --served' * is_served}"
        pytest.fail(f"{case}\n\n{verdict}\n\nrepeat it: {command}", pytrace=False)
    return verdict


def _always_rolls_back(case: Case, verdict: Verdict, sagas: Countermand) -> bool:
    """A race between parallel branches may cost a rollback. Only the long run measures how often."""
    if verdict.outcome is not Outcome.NEEDLESS_ROLLBACK or _MISNUMBERED in verdict.why:
        return False
    return all(judge(case, sagas).outcome is Outcome.NEEDLESS_ROLLBACK for _ in range(3))


def seeds_of(part: int, count: int, config: pytest.Config) -> range:
    first = int(str(config.getoption("--hypothesis-seed")))
    return range(first + part * count // PARTS, first + (part + 1) * count // PARTS)


@pytest.mark.parametrize(
    "part", [pytest.param(part, marks=[pytest.mark.smoke] * (part < QUICK_PARTS)) for part in range(PARTS)]
)
def test_each_report_is_true(simulated: Countermand, part: int, full: bool, pytestconfig: pytest.Config) -> None:
    for seed in seeds_of(part, 20_000 if full else GATE_SEEDS, pytestconfig):
        checked(seed, simulated)


def test_so_is_each_report_of_a_served_graph_which_ends_as_it_does_in_process(
    simulated: Countermand, full: bool
) -> None:
    for seed in range(1_000 if full else 20):
        served = checked(seed, simulated, is_served=True)

        case = generate(seed, is_served=True)
        if not _has_race(case):
            in_process = judge(replace(case, user=replace(case.user, is_served=False)), simulated)
            assert served.outcome is in_process.outcome, f"seed {seed}: {case}\n\n{served}\n\n{in_process}"


@pytest.mark.parametrize("rollback", ["on_error", "on_request"])
def test_so_is_each_report_with_another_rollback(simulated: Countermand, rollback: RollbackMode, full: bool) -> None:
    for seed in range(2_000 if full else 40):
        checked(seed, simulated, rollback=rollback, is_served=seed % 10 == 0)


@pytest.mark.parametrize("is_served", [False, True])
def test_the_real_server_agrees(simulated: Countermand, real: Countermand, is_served: bool, full: bool) -> None:
    for seed in range((300 if full else 15) // (3 if is_served else 1)):
        outcomes = {checked(seed, sagas, is_served=is_served).outcome for sagas in (simulated, real)}

        assert len(outcomes) == 1 or _has_race(generate(seed, is_served=is_served)), f"seed {seed}: {outcomes}"


def _has_race(case: Case) -> bool:
    """Whether the outcome may depend on timing, as when a fault comes before or after a parallel e-mail."""
    parts = [part for part, _ in case.program.walk()]
    is_parallel = any(
        part.kind in {Kind.PARALLEL, Kind.SEND, Kind.GATHER} or (part.kind is Kind.TURN and len(part.body) > 1)
        for part in parts
    )
    troubles = {fault.trouble for fault in case.faults}
    return bool(troubles & {Trouble.CANCEL, Trouble.STALL, Trouble.CRASH}) or (is_parallel and bool(troubles))
