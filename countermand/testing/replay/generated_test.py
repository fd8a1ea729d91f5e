"""The test that ``countermand replay record --pytest`` writes."""

import json
import re
import textwrap
from pathlib import Path

from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import CallOutcome
from countermand.testing.replay.bundle import ReplayBundle

NOT_TESTED = "Not tested: the code of the tools and of their undos, since the bundle answers for them."

_TO_TEST_UNDOS = (
    'To test that the undos remove the effects, connect the tools to a test system, and pass real=["*"] and state=, '
    "a function that returns what is in effect there."
)


def source_of_test(bundle: ReplayBundle, file: Path) -> str:
    """Generate a test that replays the bundle in ``file``. If the saga hit a bug, the test fails until it is fixed."""
    arguments = [json.dumps(bundle.graph), json.dumps(file.name)]
    reason = f": {bundle.message:.200}" if bundle.message else "."
    notes = [f"The recorded saga ended as {bundle.state}{reason}"]

    if ending := _ending_after_repair(bundle):
        arguments.append(f'ending="{ending}"')
        notes.append("This test fails until it ends as 'ending' says. Without that argument, it must end as recorded.")
    if real := sorted({*bundle.runs.part_of_graph}):
        arguments.append(f"real={json.dumps(real)}")
        notes.append("The tools in 'real' run, since they steer the graph or call other tools.")
    notes += [NOT_TESTED, _TO_TEST_UNDOS]

    name = re.sub(r"[^a-z0-9_]", "_", file.stem.lower().removeprefix("test_"))
    lines = [
        '"""Replays a recorded saga with the current graph. It needs no model and no provider."""\n\n',
        f"def test_{name}(replay):",
        *map(_as_comment, notes),
        f"    replay({', '.join(arguments)})",
    ]
    return "\n".join(lines) + "\n"


def _ending_after_repair(bundle: ReplayBundle) -> SagaState | None:
    """How a saga that has hit a bug should have ended; None if it has hit none."""
    # If a node calls a tool itself and the call is refused, the run ends with the tool's error. That is no bug.
    was_refused = bool(bundle.steps) and bundle.steps[-1].outcome is CallOutcome.REFUSED
    if bundle.cause in {CauseKind.ERROR, CauseKind.BUG} and not was_refused:
        return SagaState.COMMITTED
    if bundle.state is SagaState.NEEDS_ATTENTION:
        # The rollback itself was right, but it has left an effect. So the bug is in an undo.
        return SagaState.COMPENSATED
    return None


def _as_comment(note: str) -> str:
    return textwrap.fill(" ".join(note.split()), width=110, initial_indent="    # ", subsequent_indent="    # ")
