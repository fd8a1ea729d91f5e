"""The fold against a model of the provider, in any order of calls, undos, decisions, late results and handovers."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

import pytest

from countermand import SagaState, StepContext
from countermand.saga.execution.size_limits import slim
from countermand.saga.history.restore_markers import held_for_operator
from countermand.saga.ledger.decisions import NOT_RECORDED, ResidualAction, ResidualDecision, ResidualDecisionResult
from countermand.saga.ledger.events import (
    CallEnded,
    CallSent,
    Closed,
    Decided,
    Event,
    HandedOver,
    NoAnswer,
    NotTaken,
    Raised,
    Reopened,
    UndoEnded,
    UndoSent,
)
from countermand.saga.ledger.fold import apply
from countermand.saga.ledger.saga import RecordedSaga
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.activity_inputs import StepInput, StepOutput, UndoInput, UndoOutput
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome, SagaOptions


class World:
    """A provider, and the fold of what its saga has seen. ``effects`` and ``left`` hold the numbers of steps."""

    def __init__(self, draw: Random) -> None:
        self.draw = draw
        self.saga = RecordedSaga(id="order")
        self.effects: set[int] = set()
        self.left: set[int] = set()
        self.now = datetime(2027, 1, 1, tzinfo=UTC)

    def add(self, event: Event) -> None:
        self.now += timedelta(seconds=1)
        self.saga = apply(self.saga, event)

    def any_of(self, steps: list[RecordedStep]) -> RecordedStep | None:
        return self.draw.choice(steps) if steps else None

    def unresolved(self) -> RecordedStep | None:
        return self.any_of([step for step in self.saga.steps if step.is_unresolved])

    def call(self) -> None:
        no = len(self.saga.steps) + 1
        name = StepName(no, "book")
        given = StepInput(call=StepContext(saga_id="order", step_no=no, key=f"order:{no}"), args={"room": no})
        self.add(CallSent(self.now, name, given))
        end, lands = self.draw.choice(
            [
                (StepOutput(result={"booking": no}), True),
                (Raised("full", is_refusal=True, is_final=True), False),
                (NotTaken(), False),
                (NoAnswer(is_lost=True), self.draw.random() < 0.5),
                (None, self.draw.random() < 0.5),
            ]
        )
        if lands:
            self.effects.add(no)
        if end is not None:
            self.add(CallEnded(self.now, name, given, end))

    def undo(self) -> None:
        if (step := self.unresolved()) is None:
            return
        given = UndoInput(tool=step.tool, call=step.call, args=step.args, result=step.result)
        self.add(UndoSent(self.now, step.name, given))
        end, lands = self.draw.choice(
            [
                (UndoOutput(effective=step.no in self.effects), True),
                (Raised("no", is_refusal=True, is_final=True), False),
                (NoAnswer(is_lost=False), self.draw.random() < 0.5),
                (None, self.draw.random() < 0.5),
            ]
        )
        if lands:
            self.effects.discard(step.no)
        if end is not None:
            self.add(UndoEnded(self.now, step.name, given, end))

    def decide(self) -> None:
        if (step := self.unresolved()) is None:
            return
        choice = self.draw.choice([ResidualAction.DONE_BY_HAND, ResidualAction.GIVE_UP, ResidualAction.KEEP])
        is_refused = choice is ResidualAction.DONE_BY_HAND and step.no in self.effects and self.draw.random() < 0.5
        if choice is not ResidualAction.DONE_BY_HAND:
            self.left.add(step.no)
        elif not is_refused:
            self.effects.discard(step.no)
        decision = ResidualDecision(step_no=step.no, choice=choice, by="grace", reason="checked")
        detail = NOT_RECORDED if is_refused else "done"
        self.add(Decided(self.now, ResidualDecisionResult(decision=decision, settled=not is_refused, detail=detail)))

    def land_late(self) -> None:
        if step := self.any_of([step for step in self.saga.steps if step.no not in self.effects]):
            self.effects.add(step.no)
            self.left.discard(step.no)
            late = step.reopened(
                outcome=CallOutcome.DONE, result={"booking": step.no}, compensation=CompensationStatus.PENDING
            )
            self.add(Reopened(self.now, (late,)))

    def hand_over(self) -> None:
        """As after a termination. The payloads may be too large to carry."""
        handover = self.saga.handover(SagaOptions())
        steps = slim(handover.steps, budget=self.draw.choice([0, 10_000]))
        self.add(HandedOver(self.now, handover.model_copy(update={"steps": steps})))

    def restore(self) -> None:
        held = {step.name: held_for_operator(step) for step in self.saga.steps}
        self.add(HandedOver(self.now, replace(self.saga, by_name=held).handover(SagaOptions())))

    def expire(self) -> None:
        """Temporal deletes all earlier segments, so that only the newest handover is left."""
        handover = self.saga.handover(SagaOptions())
        refused = {step.name: step for step in self.saga.steps if step.outcome is CallOutcome.REFUSED}
        self.saga = RecordedSaga(id="order", by_name=refused)
        self.add(HandedOver(self.now, handover))

    def commit_and_revoke(self) -> None:
        self.add(Closed(self.now, SagaState.COMMITTED))
        assert not any(step.is_unresolved for step in self.saga.steps)
        revoked = {step.name: step.changed(is_settled=False) for step in self.saga.steps}
        self.add(HandedOver(self.now, replace(self.saga, by_name=revoked).handover(SagaOptions())))

    def check(self) -> None:
        for step in self.saga.steps:
            if step.no in self.effects:
                assert step.is_unresolved or step.is_left, f"step {step.no} has an effect that nobody lists"
            elif step.compensation is CompensationStatus.NONE and step.undo_no is None:
                assert step.outcome is not CallOutcome.DONE, f"step {step.no} is done, and has no effect"
            assert step.is_left == (step.no in self.left), f"a decision about step {step.no} is lost, or invented"
            assert step.args == {"room": step.no}, f"step {step.no} can no longer be undone"


@pytest.mark.parametrize("seeds", [range(first, first + 100) for first in range(0, 300, 100)], ids=str)
def test_the_fold_agrees_with_the_provider(seeds: range) -> None:
    for seed in seeds:
        world = World(Random(seed))  # noqa: S311 - not a secret
        own = [world.call] * world.draw.randint(1, 5) + [world.draw.choice([world.undo, world.commit_and_revoke])]
        later = [world.undo, world.decide, world.land_late, world.hand_over, world.restore, world.expire]
        for act in [*own, *world.draw.choices(later, k=15)]:
            act()
            try:
                world.check()
            except AssertionError as error:
                error.add_note(f"seed {seed}, after {act.__name__}")
                raise
