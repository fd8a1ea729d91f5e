"""The simulation must fail if a rule is removed from a copy of the executor."""

from pathlib import Path

from tests.support.changed_tree import Change, run_failing_test
from tests.system.saga.execution.test_mutations import MUTATIONS

WITHOUT: dict[str, tuple[Change, ...]] = {
    "without the doubt about a refusal while an earlier attempt may run": (
        Change(
            "saga/execution/activities.py",
            "        if tool.effect is Effect.READ:\n",
            "        if True:\n",
        ),
    ),
    "without the wait for a provider that accepts late calls": (
        Change(
            "saga/execution/rollback.py",
            "        await workflow.sleep(step.tool.late_window)\n",
            "        pass\n",
        ),
    ),
    **{
        name: MUTATIONS[name].changes
        for name in (
            "without the write-ahead order",
            "without the shield",
            "without the probe",
            "without deriving calls from the plan",
            "without counting lost tasks",
            "with the undos in forward order",
        )
    },
}


def test_the_simulation_fails_without_a_rule(tmp_path: Path, full: bool) -> None:
    """One rule by default, each in turn with ``--full``."""
    for number, (name, changes) in enumerate(list(WITHOUT.items())[: None if full else 1]):
        test = "tests/integration/simulation/test_simulation.py"
        output = run_failing_test(changes, tmp_path / str(number), test, "--hypothesis-seed=0")
        assert "repeat it: pytest" in output, name
