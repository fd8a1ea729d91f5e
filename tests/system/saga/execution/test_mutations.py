"""Each guarantee of the executor is removed from a copy of the code, and a test must fail."""

from pathlib import Path
from typing import NamedTuple

from tests.support.changed_tree import Change, run_failing_test

TESTS = Path("tests/integration/saga/execution")


class Mutation(NamedTuple):
    """What removes a guarantee, and the test that fails without it."""

    test: str
    changes: tuple[Change, ...]


MUTATIONS = {
    "without the write-ahead order": Mutation(
        "test_cancel.py::test_a_cancelled_call_that_still_lands_is_undone",
        (
            Change("saga/execution/executor.py", "        self.steps.append(step)\n", ""),
            Change(
                "saga/execution/step_runner.py",
                "            step.outcome = Outcome.DONE\n",
                "            step.outcome = Outcome.DONE\n            self._ledger.steps.append(step)\n",
            ),
        ),
    ),
    "without the shield": Mutation(
        "test_cancel.py::test_a_cancel_does_not_interrupt_a_running_undo",
        (Change("saga/execution/uninterrupted.py", "await asyncio.shield(task)\n", "await task\n"),),
    ),
    "without the check for a swallowed cancel": Mutation(
        "test_cancel.py::test_a_cancel_during_undo_to_undoes_the_remaining_steps_too",
        (Change("saga/execution/executor.py", "            self._ledger.fail(cancelled)\n", "            pass\n"),),
    ),
    "without the probe": Mutation(
        "test_outcomes.py::test_an_unknown_outcome_that_landed_is_done",
        (
            Change(
                "saga/execution/activity_calls.py",
                "        return ProbeAnswer.UNKNOWN\n",
                "        return ProbeAnswer.UNKNOWN\n    return ProbeAnswer.NOT_LANDED\n",
            ),
        ),
    ),
    "without the tombstone": Mutation(
        "test_outcomes.py::test_a_call_that_arrives_after_its_undo_is_refused",
        (
            Change(
                "countermand/demo/world/idempotency.py",
                "    known = _known(call, body.original_key)\n",
                "    return\n",
            ),
        ),
    ),
    "without deriving calls from the plan": Mutation(
        "test_local_calls.py::test_calls_are_derived_from_the_plan_if_the_saga_is_terminated_before_they_are_recorded[2]",
        (Change("saga/history/steps.py", "    _add_unrecorded(steps, unrecorded)\n", ""),),
    ),
    "without counting lost tasks": Mutation(
        "test_local_calls.py::test_calls_of_a_task_that_a_cancel_discarded_are_undone",
        (Change("saga/execution/rollback.py", ' or ledger.local_calls.may_have_lost_task("rollback")\n', "\n"),),
    ),
    "with the undos in forward order": Mutation(
        "test_outcomes.py::test_steps_are_undone_in_reverse",
        (Change("saga/execution/rollback.py", "in reversed(later) if", "in later if"),),
    ),
}


def test_a_removed_guarantee_fails_a_test(tmp_path: Path, full: bool) -> None:
    """One guarantee by default, each in turn with ``--full``."""
    for number, (name, mutation) in enumerate(list(MUTATIONS.items())[: None if full else 1]):
        test = f"{TESTS.as_posix()}/{mutation.test}"
        assert f"FAILED {test}" in run_failing_test(mutation.changes, tmp_path / str(number), test), name
