"""What happened in a replay."""

from typing_extensions import override

from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import FrozenModel
from countermand.testing.replay.bundle import BundledStep


class ReplayReport(FrozenModel):
    """The result of running a bundle; ``replay run`` prints its text, or its JSON.

    Attributes:
        state: How the saga has ended; None if the run made no step.
        cause: Why it did not commit, with the ``message``.
        steps: Its calls, each with its outcome and its undo.
        residuals: The effects that the saga does not know to be gone.
        difference: The first difference from the bundle; empty if there is none.
        gaps: What is wrong with the undos, such as an effect that is still in the providers' state.
        warnings: What has changed since the recording, and can't fail a replay: a system prompt.
        untested: What this replay can't show.
    """

    state: SagaState | None = None
    cause: CauseKind | None = None
    message: str = ""
    steps: tuple[BundledStep, ...] = ()
    residuals: tuple[str, ...] = ()
    difference: str = ""
    gaps: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    untested: tuple[str, ...] = ()

    @property
    def problems(self) -> list[str]:
        """All reasons for which a test fails."""
        return [self.difference, *self.gaps] if self.difference else [*self.gaps]

    @override
    def __str__(self) -> str:
        lines = [_line_of(number, step) for number, step in enumerate(self.steps, start=1)]
        if self.state is None:
            lines.append("The run has made no step.")
        elif self.cause is None:
            lines.append(f"The saga ends as {self.state}.")
        else:
            lines.append(f"The saga ends as {self.state}: {self.message}")
        lines += [f"Residual: {residual}" for residual in self.residuals]
        lines += [f"Failed: {problem}" for problem in self.problems]
        return "\n".join([*lines, *self.warnings, *self.untested])


def _line_of(number: int, step: BundledStep) -> str:
    undo = "" if step.undo == "none" else f"; undo: {step.undo}"
    return f"{number} {describe_call(step.tool, step.args)}: {step.outcome}{undo}"
