"""The seeds of the gate: in process, as served graphs, and on Temporal's real server."""

from dataclasses import replace
from functools import partial

import pytest

from countermand import Countermand
from countermand.saga.workflows.messages import RollbackMode
from tests.integration.programs.case import Case, Listener, Trouble
from tests.integration.programs.generate import GATE_SEEDS, generate, generate_agent, generate_chat
from tests.integration.programs.judge import VIOLATIONS, Outcome, Verdict, judge
from tests.integration.programs.shrink import shrink

# LangGraph leaves the ``@task``s and streams of failed code to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:coroutine .* was never awaited")

PARTS = 6
in_parts = pytest.mark.parametrize("part", [pytest.param(0, marks=pytest.mark.smoke), *range(1, PARTS)])
"""``make test`` runs the first, and ``make programs`` runs all in parallel."""

_MISNUMBERED = "resumed, retried and resumed again"
"""The one needless rollback that is frequent. ``agents/langgraph/tracking/child_tasks.py`` says why it remains."""


def checked(
    seed: int, sagas: Countermand, *, is_served: bool = False, rollback: RollbackMode = "on_refusal"
) -> Verdict:
    """Run a seed, and fail with its smallest case if it ends wrongly."""
    case = generate(seed, is_served=is_served, rollback=rollback)
    return _checked_case(case, sagas, f"{seed} --rollback {rollback}{' --served' * is_served}")


def _checked_case(case: Case, sagas: Countermand, arguments: str) -> Verdict:
    verdict = judge(case, sagas)
    if verdict.outcome in VIOLATIONS or _always_rolls_back(case, verdict, sagas):
        case, verdict = shrink(case, verdict, partial(judge, sagas=sagas))
        command = f"python -m tests.integration.programs show {arguments}"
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


@in_parts
def test_each_report_is_true(simulated: Countermand, part: int, full: bool, pytestconfig: pytest.Config) -> None:
    for seed in seeds_of(part, 20_000 if full else GATE_SEEDS, pytestconfig):
        checked(seed, simulated)


@in_parts
def test_a_chat_without_faults_equals_its_plain_run(simulated: Countermand, part: int, full: bool) -> None:
    for seed in range(part, 5_000 if full else 48, PARTS):
        verdict = _checked_case(generate_chat(seed, has_faults=False), simulated, f"{seed} --chats fault-free")

        assert verdict.outcome is Outcome.EQUALS_PLAIN, f"seed {seed}: {verdict}"


@pytest.mark.parametrize("listener", [each for each in Listener if each is not Listener.NONE])
def test_the_judge_fails_a_chat_whose_listener_holds(simulated: Countermand, listener: Listener) -> None:
    cases = (generate_chat(seed, has_faults=False) for seed in range(GATE_SEEDS))
    case, chat = next((case, case.chat) for case in cases if case.chat and case.chat.listener is listener)

    verdict = judge(replace(case, chat=replace(chat, declared="hold")), simulated)

    assert verdict.outcome is Outcome.LEFT_OPEN, f"{case}\n\n{verdict}"


def test_each_turn_of_a_chat_with_faults_is_all_or_nothing(simulated: Countermand, full: bool) -> None:
    for seed in range(2_000 if full else 30):
        _checked_case(generate_chat(seed, has_faults=True), simulated, f"{seed} --chats faulty")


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


@pytest.mark.parametrize("part", range(PARTS))
def test_answers_denials_and_results_reach_an_agent_as_they_were_given(
    simulated: Countermand, part: int, full: bool, pytestconfig: pytest.Config
) -> None:
    for seed in seeds_of(part, 2_000 if full else 60, pytestconfig):
        _checked_case(generate_agent(seed), simulated, f"{seed} --agents")


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(61, id="a refusal that is JSON is repeated after a pause"),
        pytest.param(270, id="a run is resumed after its pivot, and returns its notice again"),
        pytest.param(296, id="a kept run is resumed after a question"),
        pytest.param(326, id="a call that was held back is not blamed"),
        pytest.param(1172, id="a notice is returned although no saga has begun"),
        pytest.param(2019, id="a question is not the cause of a parallel call's rollback"),
    ],
)
def test_an_agent_that_once_ended_wrongly(simulated: Countermand, seed: int) -> None:
    _checked_case(generate_agent(seed), simulated, f"{seed} --agents")


def _has_race(case: Case) -> bool:
    """Whether the outcome may depend on timing, as when a fault comes before or after a parallel e-mail."""
    troubles = {fault.trouble for fault in case.faults}
    return bool(troubles & {Trouble.CANCEL, Trouble.STALL, Trouble.CRASH}) or (
        case.program.is_parallel and bool(troubles)
    )
