"""Compares what sagas report with the shop's ledger (safety), and with what they could have reached (liveness).

Each message begins with the kind of its violation, up to a colon.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from countermand import SagaReport, SagaState
from countermand.saga.recovery.saga_reader import SagaDetail
from tests.integration.simulation.shop.provider import CLIENT_TIMEOUT, STRANGER, Caller, Row, Shop
from tests.integration.simulation.shop.scenario import (
    DECLINES,
    DEFAULT_DELAY,
    DEFAULT_LAG,
    REJECTIONS,
    Fault,
    Order,
    Scenario,
)

_SLACK = 7
"""Seconds for the pause and the messages that follow a fault."""


class Ending(NamedTuple):
    """A saga's number, the report that its caller got, what an operator sees in the end, and the model's objection."""

    no: int
    returned: SagaReport
    final: SagaDetail
    objection: str

    def __str__(self) -> str:
        cause = self.final.cause and self.final.cause.message
        residuals = [f"  step {left.step_no} {left.status}: {left.message}" for left in self.final.residuals]
        return "\n".join([f"saga {self.no}: {self.returned.state}, then {self.final.state}: {cause}", *residuals])


def check_effects_are_single(ledger: Sequence[Row]) -> None:
    """No call has a row twice, and none has removed another's."""
    copies = Counter((row.made_by, row.no) for row in ledger if row.is_in_effect and row.made_by != STRANGER)
    for (caller, _), count in copies.items():
        assert count == 1, f"a double effect: {caller}"
    for row in ledger:
        assert row.removed_by in {None, row.made_by}, f"undoes another call's effect: {row}"


def check_rest_is_reported(ending: Ending, caller: Caller, rows: Sequence[Row]) -> None:
    """A final report stays, and a saga that has not committed lists a call whose ``rows`` are in effect."""
    if ending.returned.state in {SagaState.COMMITTED, SagaState.COMPENSATED}:
        assert ending.final.state is ending.returned.state, f"a final report is taken back: {caller}"
    if rows and ending.returned.state is not SagaState.COMMITTED:
        assert ending.final.state is not SagaState.COMPENSATED, f"compensated, but still in effect: {caller}"
        is_listed = any(left.step_no == caller.step for left in ending.final.residuals)
        assert is_listed, f"an effect remains unreported: {caller}"


@dataclass(frozen=True)
class Outcome:
    """A scenario that has been played."""

    scenario: Scenario
    shop: Shop
    endings: Sequence[Ending]

    def __str__(self) -> str:
        return "\n".join([str(self.scenario), *self.shop.log, *map(str, self.endings)])

    def check(self) -> None:
        """Every invariant holds."""
        check_effects_are_single(self.shop.ledger)
        self._check_isolation()
        for ending in self.endings:
            for step_no in range(1, len(self.scenario.sagas[ending.no].orders) + 1):
                self._check_step(ending, Caller(ending.no, step_no))
        for ending in self.endings:
            self._check_liveness(ending)
            self._check_resends(ending)
            assert not ending.objection, f"not a path of the model: {ending.objection}"

    # Safety.

    def _rows_of(self, caller: Caller) -> list[Row]:
        return [row for row in self.shop.ledger if row.made_by == caller and row.is_in_effect]

    def _check_isolation(self) -> None:
        """With a lock, no saga writes between two writes of another."""
        if self.scenario.declaration.locks:
            writers = [saga for saga, _ in groupby(row.made_by.saga for row in self.shop.ledger if row.item == "tea")]
            assert len(writers) == len(set(writers)), f"a lock is not held: {writers}"

    def _check_step(self, ending: Ending, caller: Caller) -> None:
        rows = self._rows_of(caller)
        check_rest_is_reported(ending, caller, rows)
        if ending.returned.state is SagaState.COMMITTED:
            result = next(step.result for step in ending.final.steps if step.no == caller.step)
            assert result, f"committed without a result in its history: {caller}"
            makers = {row.made_by for row in self.shop.ledger if row.order == result["id"]}
            assert makers == {caller}, f"commits with another call's effect: {caller} has {result}"
            expected = [result["id"]] * self.scenario.shop.rows
            assert [row.order for row in rows] == expected, f"committed without its whole effect: {caller}"

    def _check_resends(self, ending: Ending) -> None:
        declared = self.scenario.declaration
        if declared.key:
            return
        for step, order in zip(ending.returned.steps, self.scenario.sagas[ending.no].orders, strict=False):
            resent = order.faults[: max(0, self.shop.requests[Caller(ending.no, step.no)] - 1)]
            at_risk = [fault for fault in resent if not self._is_rejection(fault)]
            assert step.resends >= len(at_risk), f"a resend is not reported: saga {ending.no}, step {step.no}"

    # Liveness.

    def _check_liveness(self, ending: Ending) -> None:
        scenario = self.scenario
        declared = scenario.declaration
        saga = scenario.sagas[ending.no]
        state = ending.final.state
        assert state is not SagaState.COMPENSATING, f"a rollback never ends: saga {ending.no}"
        is_found_by_key = declared.undo_by_key or declared.probe == "key"
        if is_found_by_key and not declared.irreversible:
            assert state is not SagaState.NEEDS_ATTENTION, f"needs a person despite its key: saga {ending.no}"

        # A declared lock is held until its saga ends, for which another need not wait.
        if scenario.lost_workers or (declared.locks and len(scenario.sagas) > 1):
            return
        # An undo by values is not repeated, so a person decides if its recheck finds another call's equal order.
        has_conflict = any(left.conflict for left in ending.final.residuals)
        if has_conflict and not declared.undo_by_id and len(scenario.orders) > 1:
            return
        has_faults = any(order.faults for order in saga.orders)
        if has_faults and not all(map(self._is_resolvable, saga.orders)):
            return
        if saga.cancelled_after is None:
            expected = SagaState.COMPENSATED if saga.fails else SagaState.COMMITTED
            kind = "a resolvable fault is not resolved" if has_faults else "a call without a fault fails"
            assert state is expected, f"{kind}: saga {ending.no}"
        elif declared.key and not declared.irreversible:
            assert state is not SagaState.NEEDS_ATTENTION, f"a cancel needs a person despite its key: saga {ending.no}"

    def _is_resolvable(self, order: Order) -> bool:
        """Whether the declaration promises that a call succeeds."""
        scenario = self.scenario
        declared = scenario.declaration
        if declared.key:
            return self._ends_in_time(order)
        is_partial = any(fault.kind == "half" for fault in order.faults)
        # An undo that may land again would remove the resend's effect.
        cannot_undo_part = declared.irreversible or (declared.relies_on_locks and scenario.undo_faults)
        # True is no result with which a saga could continue.
        if declared.probe in {None, "exists"} or (is_partial and cannot_undo_part and not declared.resumes):
            return False
        if declared.probe == "key":
            return self._ends_in_time(order)

        equal = [other for other in scenario.orders if other.item == order.item]
        if scenario.lookup_fault not in {"none", "slow", "stale"}:
            return False
        if declared.probe == "record":
            return len(equal) == 1 and not scenario.older and self._ends_in_time(order)
        # The request of a call that is given up may still land, and no lookup by values can tell whose it is.
        is_any_cancelled = any(saga.cancelled_after is not None for saga in scenario.sagas)
        return not is_any_cancelled and all(map(self._ends_in_time, scenario.orders))

    def _ends_in_time(self, order: Order) -> bool:
        """Whether a call's faults are transient, and the waits that they need fit into the deadline."""
        scenario = self.scenario
        if any(fault.kind in DECLINES for fault in order.faults):
            return False
        seconds = sum(self._wait_after(fault) + _SLACK for fault in order.faults)
        if scenario.lookup_fault != "none" and not scenario.declaration.key:
            seconds += scenario.lookup_fault_during[1] + 2 * _SLACK
        return seconds < scenario.deadline

    def _wait_after(self, fault: Fault) -> float:
        declared, shop = self.scenario.declaration, self.scenario.shop
        silence = declared.timeout if fault.kind in {"cut off", "killed"} else 0
        if declared.key:
            return 0 if self._is_rejection(fault) else silence + shop.delay
        lag = DEFAULT_LAG if declared.visible_within is None else declared.visible_within
        if self._is_rejection(fault):
            return lag
        undo_of_part = 2 * lag + _SLACK if fault.kind == "half" else 0
        delay = declared.lands_within or DEFAULT_DELAY
        return CLIENT_TIMEOUT + silence + shop.retransmission + delay + lag + undo_of_part

    def _is_rejection(self, fault: Fault) -> bool:
        return fault.kind in REJECTIONS or (fault.kind == "503" and self.scenario.declaration.busy)
