"""What a chat's terminal shows of a saga's steps."""

import io

from rich.console import Console

from countermand.cli.commands.chat.display import LiveStepDisplay
from countermand.saga.model.reports import (
    CompensationStatus,
    Residual,
    ResidualStatus,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.types import CallOutcome

UNANSWERED = StepReport(
    no=1, key="k", agent=None, tool="pay", outcome=CallOutcome.UNKNOWN, compensation=CompensationStatus.NOOP, undo_no=1
)


def shown(*residuals: Residual) -> str:
    output = io.StringIO()
    with LiveStepDisplay(Console(file=output, force_terminal=True, width=80)) as display:
        display.show(SagaReport(id="chat/t1", state=SagaState.COMPENSATING, steps=(UNANSWERED,), residuals=residuals))
    return output.getvalue()


def test_a_call_has_nothing_to_undo_only_once_it_can_no_longer_land() -> None:
    watched = shown(Residual(step_no=1, key="k", tool="pay", message="no response", status=ResidualStatus.WATCHING))

    assert "watching for a late request" in watched
    assert "nothing to undo" not in watched
    assert "nothing to undo" in shown()
