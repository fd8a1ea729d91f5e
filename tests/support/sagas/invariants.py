"""Check a saga's invariants by the providers' ledger: I1 to I5 of the design, and I10 through ``ENDS_WITHIN``."""

from dataclasses import dataclass, field

from countermand import SagaReport, SagaState
from countermand.saga.model.reports import CompensationStatus, StepReport
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, EffectKind
from countermand.testing.servers import DEADLINE
from order_desk.world.control import State
from order_desk.world.ledger import LedgerEntry
from tests.support.keys import is_of_saga, parsed
from tests.support.sagas.scripted_saga import Script

ENDS_WITHIN = DEADLINE
"""Seconds within which every saga ends once its faults are over (I10)."""


@dataclass(frozen=True)
class Judge:
    """A saga's report, and the providers' state to check it against; I3 does not cover the ``unordered`` keys."""

    report: SagaReport
    world: State
    tools: Toolset
    unordered: frozenset[str] = field(default=frozenset(), kw_only=True)

    def _no(self, key: str) -> int | None:
        """The step number of an idempotency key, or None for another saga's key."""
        return parsed(key).step_no if is_of_saga(key, self.report.id) else None

    def rows(self, direction: str) -> dict[int, LedgerEntry]:
        """This saga's ledger entries by step: those of forward calls (``do``) or of undos (``undo``)."""
        found = [row for row in self.world.ledger if row.direction == direction and self._no(row.key or "") is not None]
        by_step = {no: row for row in found if (no := self._no(row.key or "")) is not None}
        assert len(by_step) == len(found), f"a step took effect twice: {found}"
        return by_step

    @property
    def active_steps(self) -> set[int]:
        """The steps whose effects are active."""
        return {no for effect in self.world.standing if (no := self._no(effect.key)) is not None}

    def tool(self, no: int) -> ToolSpec:
        """The tool of a step."""
        return self.tools[self._step(no).tool]

    def _step(self, no: int) -> StepReport:
        """A step by its number. The report may lack reads, which nobody derives from a plan."""
        return next(step for step in self.report.steps if step.no == no)

    def check(self, script: Script) -> None:
        """Every invariant holds."""
        assert self.rows("do").keys() <= {step.no for step in self.report.steps}, "an effect without a step"
        assert self.rows("undo").keys() <= self.rows("do").keys(), "an undo took effect without a forward call"
        self._undone_in_reverse()
        self._ends_whole(script)

    def _undone_in_reverse(self) -> None:
        done, undone = self.rows("do"), self.rows("undo")
        unordered = {self._no(key) for key in self.unordered}
        for no, undo in undone.items():
            if not self.tool(no).fails_saga or self.tool(no).independent_undo or no in unordered:
                continue
            later = {
                other
                for other, do in done.items()
                if other > no
                and other not in unordered
                and do.seq < undo.seq
                and not (other in undone and undone[other].seq < undo.seq)
                and self.tool(other).effect is EffectKind.COMPENSABLE
                and not self.tool(other).independent_undo
                # Without a fence, a call that got no answer may land at any time.
                and (self.tool(other).fenced or self._step(other).outcome is CallOutcome.DONE)
            }
            assert not later, f"step {no} was undone before the later steps {later}"

    def _ends_whole(self, script: Script) -> None:
        report, residuals = self.report, {residual.step_no for residual in self.report.residuals}
        done = {
            step.no
            for step in report.steps
            if step.outcome is CallOutcome.DONE
            and step.compensation is CompensationStatus.NONE
            and self.tool(step.no).effect is not EffectKind.READ
        }
        match report.state:
            case SagaState.COMMITTED:
                assert not residuals
                assert self.active_steps == done
                assert script.careless or report.cancelled or _expected(script, self.tools) <= self.active_steps
            case SagaState.COMPENSATED:
                assert not residuals
                assert not self.active_steps, "compensated, but still in effect"
            case SagaState.NEEDS_ATTENTION | SagaState.COMPENSATING:
                assert residuals
                # A failed undo may have taken effect and lost only its response.
                assert done <= self.active_steps <= residuals
            case _:
                raise AssertionError(f"the saga ended as {report.state}")


def _expected(script: Script, tools: Toolset) -> set[int]:
    """The steps whose effects the script expects to remain."""
    steps: list[str] = []
    kept: set[int] = set()
    for action in script.actions:
        for name, _ in action.steps:
            steps.append(name)
            tool = tools[name]
            if tool.effect is not EffectKind.READ and tool.fails_saga:
                kept.add(len(steps))
    return kept
