"""The crash matrix must fail if a safeguard of recovery is removed from a copy of the code."""

from pathlib import Path

from tests.support.changed_tree import Change, run_failing_test

SOON = Change("tests/system/crash/matrix.py", "BOUND_S = 90.0\n", "BOUND_S = 15.0\n")
LATE = Change(
    "tests/system/crash/holding.py", "    if held.draw.random() < 1 / 3:\n", "    if held.draw.random() < 1:\n"
)

MUTATIONS: dict[str, tuple[str, str, tuple[Change, ...]]] = {
    "without cancel handling": (
        "cancel",
        "it needs attention although all faults are removed",
        (
            Change(
                "saga/execution/uninterrupted.py",
                "            await asyncio.shield(task)\n",
                "            await task\n",
            ),
        ),
    ),
    "without the janitor": (
        "terminate",
        "I10: no end within",
        (
            SOON,
            Change(
                "saga/recovery/sweep.py",
                "            if await recover(client, saga_id, look.options):\n",
                "            if False:\n",
            ),
        ),
    ),
    "without the tombstone": (
        "terminate",
        "I2: compensated, but still in effect",
        (
            LATE,
            Change(
                "countermand/demo/world/idempotency.py", "    known = _known(call, body.original_key)\n", "    return\n"
            ),
        ),
    ),
}


def test_the_matrix_fails_without_a_safeguard(tmp_path: Path, full: bool) -> None:
    """One safeguard by default, each in turn with ``--full``."""
    for number, (name, mutation) in enumerate(list(MUTATIONS.items())[: None if full else 1]):
        disruption, wrong, changes = mutation
        test = f"tests/system/crash/test_matrix.py::test_a_disrupted_order_is_complete_or_undone[{disruption}]"
        assert wrong in run_failing_test(changes, tmp_path / str(number), test), name
