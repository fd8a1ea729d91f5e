"""A guarantee is removed from a copy of the code, and the test of that guarantee must fail."""

import subprocess
from pathlib import Path

import pytest

from tests.support.changed_tree import copy_with, run_in
from tests.support.mutations import AGENTS, ALL, IMPATIENT, SAMPLE, Mutation


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "mutation" in metafunc.fixturenames:
        mutations = ALL if metafunc.config.getoption("--full") else SAMPLE
        metafunc.parametrize("mutation", list(mutations.values()), ids=list(mutations))


def run_tests(tree: Path, *tests: str) -> subprocess.CompletedProcess[str]:
    options = ("-q", "-x", "--tb=short", "--hypothesis-seed=0", f"--basetemp={tree / 'tmp'}")
    return run_in(tree, "pytest", *options, *tests)


def is_broken(output: str) -> bool:
    """Whether a mutant has only used a name that is gone."""
    return "AttributeError" in output


def test_the_same_tests_pass_without_a_mutation(tmp_path: Path, full: bool) -> None:
    copy_with([IMPATIENT], tmp_path)

    ran = run_tests(tmp_path, *sorted({mutation.test for mutation in (ALL if full else SAMPLE).values()}))

    assert ran.returncode == pytest.ExitCode.OK, ran.stdout + ran.stderr


@pytest.mark.sampled(every=6)
def test_a_removed_guarantee_fails_its_test(mutation: Mutation, tmp_path: Path) -> None:
    copy_with([IMPATIENT, *mutation.changes], tmp_path)

    ran = run_tests(tmp_path, mutation.test)

    assert f"FAILED {mutation.test}" in ran.stdout, ran.stdout + ran.stderr
    assert mutation.symptom in ran.stdout
    assert not is_broken(ran.stdout), ran.stdout


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("name", AGENTS)
def test_a_seed_of_the_gate_finds_a_mutation_of_agents(name: str, tmp_path: Path) -> None:
    """The gate itself shows that the seed passes without the mutation."""
    seed, change = AGENTS[name]
    copy_with([change], tmp_path)

    ran = run_in(tmp_path, "tests.integration.programs", "run", str(seed), str(seed + 1), "--keep", "seeds.jsonl")

    assert ran.stdout.startswith(f"{seed}: "), ran.stdout + ran.stderr
    assert not is_broken(ran.stdout), ran.stdout
