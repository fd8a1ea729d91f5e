"""Compares a saga's report with the warehouse's ledger (safety), and with what it could have reached (liveness).

Each message begins with the kind of its violation, up to a colon.
"""

from dataclasses import dataclass

from countermand import SagaState
from tests.integration.simulation.answers.dialects import order_in
from tests.integration.simulation.answers.provider import LINES, Warehouse
from tests.integration.simulation.answers.scenario import WRONG_EFFECTS, Reaction, Scenario
from tests.integration.simulation.shop.judge import Ending, check_effects_are_single, check_rest_is_reported
from tests.integration.simulation.shop.provider import Caller


@dataclass(frozen=True)
class Rejection:
    """A scenario whose declaration was rejected, so that no saga has started."""

    scenario: Scenario
    message: str

    def __str__(self) -> str:
        return f"{self.scenario}\nrejected: {self.message}"

    def check(self) -> None:
        """The declaration says too little."""
        assert self.scenario.must_be_rejected, f"a sufficient declaration is rejected: {self.message}"


@dataclass(frozen=True)
class Outcome:
    """A scenario that has been played."""

    scenario: Scenario
    warehouse: Warehouse
    ending: Ending

    def __str__(self) -> str:
        return "\n".join([str(self.scenario), *self.warehouse.log, str(self.ending)])

    def check(self) -> None:
        """Every invariant holds."""
        check_effects_are_single(self.warehouse.ledger)
        for step_no in range(1, len(self.scenario.orders) + 1):
            self._check_step(Caller(0, step_no))
        assert not self.scenario.must_be_rejected, "a tool is accepted although nothing judges its results"
        self._check_liveness()
        assert not self.ending.objection, f"not a path of the model: {self.ending.objection}"

    # Safety.

    def _check_step(self, caller: Caller) -> None:
        rows = self.warehouse.rows_of(caller)
        check_rest_is_reported(self.ending, caller, rows)
        if self.ending.returned.state is not SagaState.COMMITTED:
            return
        item = self.scenario.orders[caller.step - 1].item
        lines = {row.no: row.item for row in rows}
        assert lines == dict.fromkeys(LINES, item), f"committed without its whole effect: {caller} has {lines}"
        result = next(step.result for step in self.ending.final.steps if step.no == caller.step)
        assert order_in(result) in {None, rows[0].order}, f"commits with another call's effect: {caller} has {result}"

    # Liveness.

    def _check_liveness(self) -> None:
        scenario = self.scenario
        state = self.ending.final.state
        assert state is not SagaState.COMPENSATING, "a rollback never ends"
        # A guess may stop a run. Only the ``read`` of an update has no words for it to trip over.
        declared = scenario.declaration
        if scenario.tool.answers.success_looks_failed and not declared.success and declared.lookup != "restorable":
            return
        met = {reaction for reactions in self.warehouse.met.values() for reaction in reactions}
        if met <= {"accepts"} and not scenario.fails:
            assert state is SagaState.COMMITTED, f"a run without a fault does not commit: {state}"
        if state is SagaState.COMMITTED:
            return

        do_undos_work = all(scenario.orders[caller.step - 1].undo == "works" for caller in self.warehouse.met)
        if do_undos_work and all(map(self._is_recognized, met)) and self._are_undos_judged(met):
            assert state is SagaState.COMPENSATED, f"a rollback that works does not end compensated: {state}"

    def _is_recognized(self, reaction: Reaction) -> bool:
        """Whether the declaration lets a saga find out what a request has done, and undo that."""
        declared = self.scenario.declaration
        if reaction == "accepts":
            return True
        if declared.lookup == "restorable":
            # Another value may be a person's, and so may one that appears after the rollback.
            return reaction not in {"changes a value", "late"}
        if declared.undo_by == "key":
            return True
        if reaction in WRONG_EFFECTS:
            # A record that only fails ``success`` leaves its probe unable to tell.
            return declared.partly_done or declared.says_incomplete
        if declared.lookup == "key":
            return True
        is_listed = declared.refusals == "all" or (declared.refusals == "raised" and self.scenario.tool.raises_refusals)
        return reaction == "refuses" and is_listed

    def _are_undos_judged(self, met: set[Reaction]) -> bool:
        """Whether a declaration, a lookup or the shape of its answer shows that an undo has worked."""
        declared = self.scenario.declaration
        if declared.undo_success or self.scenario.tool.undo_answers.shape in {"none", "bool", "response"}:
            return True
        if declared.lookup == "values":
            # Unless it has seen an order, it may be blind to that: it finds none with other values, and may lag.
            has_doubtful_answer = not met <= {"accepts"} and self.scenario.tool.answers.shape != "none"
            return not (has_doubtful_answer or self.scenario.lag)
        return declared.lookup != "none"
