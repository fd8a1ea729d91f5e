import sys

import pytest

from tests.system.crash.cases import Disruption, all_cases, sample_cases
from tests.system.crash.journal import Journal
from tests.system.crash.matrix import run_cases
from tests.system.crash.testbed import CrashTestbed


def marks_of(disruption: Disruption) -> list[pytest.MarkDecorator]:
    """The gate kills a single worker in ``test_takeover.py``, and terminates sagas in the integration tier."""
    return [pytest.mark.gate] if disruption is Disruption.KILL_ALL else []


@pytest.mark.parametrize(
    "disruption", [pytest.param(one, id=one.name.lower(), marks=marks_of(one)) for one in Disruption]
)
async def test_a_disrupted_order_is_complete_or_undone(
    testbed: CrashTestbed, journal: Journal, disruption: Disruption, full: bool
) -> None:
    """With ``--full``, runs every case, and continues an interrupted run."""
    cases = [case for case in (all_cases() if full else sample_cases()) if case.disruption is disruption]

    async for case, verdict in run_cases(testbed, [case for case in cases if case not in journal]):
        said = (case.name, f"seed {verdict.seed}", verdict.end_state, f"{verdict.seconds} s", *verdict.violations)
        sys.stdout.write(", ".join(said) + "\n")
        journal.write(verdict)

    verdicts = [verdict for verdict in journal.verdicts if verdict.fault == disruption]
    assert len(verdicts) == len(cases)
    assert [verdict for verdict in verdicts if verdict.violations] == []
