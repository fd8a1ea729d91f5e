"""A probe that finds nothing after an undo verifies it only if it found the effect before."""

from dataclasses import replace

import pytest

from countermand import ProbeResult, StepContext, UndoResult
from countermand.saga.execution.undo_verification import verified_undo
from countermand.saga.model.activity_inputs import UndoEvidence
from countermand.tools import ProbeAnswer
from tests.integration.simulation.tools import TOOLS, Given, Made

FOUND, NOTHING, UNKNOWN = ProbeAnswer.LANDED, ProbeAnswer.NOT_LANDED, ProbeAnswer.UNKNOWN


@pytest.mark.parametrize(
    ("answered", "effective", "answers", "evidence"),
    [
        (True, True, [FOUND, NOTHING], "verified"),
        (True, True, [UNKNOWN, NOTHING], "doubtful"),
        (True, True, [UNKNOWN, UNKNOWN], "returned"),
        (False, True, [NOTHING, NOTHING], "doubtful"),
        (False, False, [FOUND], "doubtful"),
        (False, False, [NOTHING], "doubtful"),
    ],
)
async def test_the_evidence_of_an_undo_without_a_fence(
    answered: bool, effective: bool, answers: list[ProbeAnswer], evidence: UndoEvidence
) -> None:
    left = iter(answers)

    async def probe(_call: StepContext, _args: Given) -> ProbeResult[Made]:
        return ProbeResult(next(left))

    async def undo() -> UndoResult:
        return UndoResult(effective=effective)

    tool, call = replace(TOOLS["sim_book"], probe=probe), StepContext(saga_id="saga", step_no=1, key="saga:0123abcd:1")

    undone = await verified_undo(tool, undo, call, Given(), answered=answered, last_recheck=False)

    assert undone.evidence == evidence
