"""The fold, and the rules that work on it, against a model of the provider.

Calls, undos, decisions, late results, resets, restores and revocations come in any order.
"""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

import pytest

from countermand import SagaState, StepContext, Toolset, compensable
from countermand.saga.execution.size_limits import slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo_order import residuals_of
from countermand.saga.history.restore_markers import held_for_operator
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision, ResidualDecisionResult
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
from countermand.saga.ledger.fold import apply, fold
from countermand.saga.ledger.reset_runs import merge_runs
from countermand.saga.ledger.saga import RecordedSaga
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.activity_inputs import StepInput, StepOutput, UndoInput, UndoOutput
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.reports import CauseKind, CompensationStatus, RollbackCause
from countermand.saga.model.types import CallOutcome, SagaOptions
from countermand.saga.recovery.late_results import landed
from countermand.saga.recovery.residuals import Residuals


@compensable(undo=lambda _: None, undo_by="fenced_key", undoable=lambda _: True, probe=lambda _: None)
def book_cabin(room: int, idempotency_key: str) -> None:
    """Book a room."""


TOOLS = Toolset(book_cabin)
NEW = RecordedSaga(id="order")


class World:
    """A provider, and the fold of what its saga has seen.

    Attributes:
        effects: The steps that have an effect.
        confirmed: The steps that have returned a result to the saga's caller.
        left: The steps whose effect an operator has left.
        runs: The events of each run of the saga's own workflow, until a segment takes over.
    """

    def __init__(self, draw: Random) -> None:
        self.draw = draw
        self.saga = NEW
        self.runs: list[list[Event]] = [[]]
        self.effects: set[int] = set()
        self.confirmed: set[int] = set()
        self.left: set[int] = set()
        self.now = datetime(2027, 1, 1, tzinfo=UTC)

    def add(self, event: Event) -> None:
        self.now += timedelta(seconds=1)
        if isinstance(event, HandedOver | Closed):
            self.runs = []
        if self.runs:
            self.runs[-1].append(event)
            merged = merge_runs(fold(NEW, events).steps for events in self.runs)
            self.saga = replace(NEW, by_name={step.name: step for step in merged})
        else:
            self.saga = apply(self.saga, event)

    @property
    def rules(self) -> Residuals:
        steps = [SagaStep.of(step, TOOLS) for step in self.saga.steps]
        return Residuals(steps, self.saga.final_state or SagaState.COMPENSATED, is_revoked=self.saga.is_revoked)

    def continue_with(self, steps: list[RecordedStep], **changes: object) -> None:
        """Start a segment. The payloads may be too large to carry."""
        saga = replace(self.saga, by_name={step.name: step for step in steps}, **changes)
        handover = saga.handover(SagaOptions())
        carried = slim(handover.steps, budget=self.draw.choice([0, 10_000]))
        self.add(HandedOver(self.now, handover.model_copy(update={"steps": carried})))

    # The saga's own workflow.

    def call(self) -> None:
        no = len(self.saga.steps) + 1
        name = StepName(no, "book_cabin")
        given = StepInput(call=StepContext(saga_id="order", step_no=no, key=f"order:{no}"), args={"room": no})
        self.add(CallSent(self.now, name, given))
        end, lands = self.draw.choice(
            [
                *[(StepOutput(result={"booking": no}), True)] * 4,
                (Raised("full", is_refusal=True, is_final=True), False),
                (NotTaken(), False),
                (NoAnswer(is_lost=True), self.draw.random() < 0.5),
                (None, self.draw.random() < 0.5),
            ]
        )
        if lands:
            self.effects.add(no)
        if isinstance(end, StepOutput):
            self.confirmed.add(no)
        if end is not None:
            self.add(CallEnded(self.now, name, given, end))

    def reset(self) -> None:
        events = self.draw.choice(self.runs)
        self.runs.append(events[: self.draw.randint(0, len(events))])

    def undo_last(self) -> None:
        if steps := [step for step in self.saga.steps if step.is_unresolved]:
            self.undo(steps[-1])

    def terminate(self) -> None:
        self.continue_with([_scheduled(step) for step in self.saga.steps])

    def commit(self) -> None:
        """Only a saga whose calls are all answered, and stand, commits."""
        if any(step.outcome is CallOutcome.UNKNOWN or step.undo_no for step in self.saga.steps):
            self.terminate()
        else:
            self.add(Closed(self.now, SagaState.COMMITTED))

    def undo(self, step: RecordedStep) -> None:
        given = UndoInput(tool=step.tool, call=step.call, args=step.args, result=step.result)
        self.add(UndoSent(self.now, step.name, given))
        ends = [
            (UndoOutput(effective=step.no in self.effects), True),
            (Raised("no", is_refusal=True, is_final=True), False),
            (NoAnswer(is_lost=False), self.draw.random() < 0.5),
            (None, self.draw.random() < 0.5),
        ]
        if step.no in self.effects:
            ends += [(Raised("it has shipped", is_final=True, conflict=NOT_UNDOABLE), False)] * 2
        end, lands = self.draw.choice(ends)
        if lands:
            self.effects.discard(step.no)
        if end is not None:
            self.add(UndoEnded(self.now, step.name, given, end))

    # Later segments.

    def run_due(self) -> None:
        if due := self.rules.due():
            assert len(due) == 1, "two undos run at once"
            later = [step for step in self.saga.steps if step.no > due[0].no]
            assert not any(_is_being_undone(step) for step in later), "an undo overtakes that of a later step"
            self.undo(self.saga.by_name[StepName(due[0].no, "book_cabin")])

    def decide(self) -> None:
        admitted = [(no, choice) for no, choices in self.rules.choices().items() for choice in choices]
        if not admitted:
            return
        no, choice = self.draw.choice(admitted)
        is_refused = choice is ResidualAction.DONE_BY_HAND and no in self.effects and self.draw.random() < 0.5
        if choice in {ResidualAction.GIVE_UP, ResidualAction.KEEP}:
            self.left.add(no)
        elif choice is ResidualAction.DONE_BY_HAND and not is_refused:
            self.effects.discard(no)
        elif choice in {ResidualAction.RETRY, ResidualAction.OVERWRITE}:
            self.undo(self.saga.by_name[StepName(no, "book_cabin")])
        decision = ResidualDecision(step_no=no, choice=choice, by="grace", reason="checked")
        self.add(Decided(self.now, ResidualDecisionResult(decision=decision, settled=not is_refused, detail="")))

    def land_late(self) -> None:
        if steps := [step for step in self.saga.steps if step.no not in self.effects]:
            step = self.draw.choice(steps)
            self.effects.add(step.no)
            self.left.discard(step.no)
            self.add(Reopened(self.now, (landed(step, book_cabin.declaration, {"booking": step.no}),)))

    def hand_over(self) -> None:
        self.continue_with([*self.saga.steps])

    def restore(self) -> None:
        if self.rules.state is not SagaState.COMMITTED and self.saga.final_state is None:
            self.continue_with([held_for_operator(step) for step in self.saga.steps])

    def expire(self) -> None:
        """Temporal deletes all earlier segments, so that only the newest handover is left."""
        handover = self.saga.handover(SagaOptions())
        refused = {step.name: step for step in self.saga.steps if step.outcome is CallOutcome.REFUSED}
        self.saga = replace(NEW, by_name=refused)
        self.add(HandedOver(self.now, handover))

    def revoke(self) -> None:
        if self.rules.state is SagaState.COMMITTED:
            steps = [_scheduled(step.changed(is_settled=False)) for step in self.saga.steps]
            self.continue_with(steps, cause=RollbackCause(kind=CauseKind.REVOKED, message="no"), final_state=None)

    def check(self) -> SagaState:
        for step in self.saga.steps:
            if step.no not in self.effects and step.compensation is CompensationStatus.NONE and step.undo_no is None:
                assert step.outcome is not CallOutcome.DONE, f"step {step.no} is done, and has no effect"
            assert step.is_left == (step.no in self.left), f"a decision about step {step.no} is lost, or invented"
            assert step.args == {"room": step.no}, f"step {step.no} can no longer be undone"

        rules = self.rules
        listed = {residual.step_no for residual in residuals_of(rules.steps)}
        kept = {step.no for step in self.saga.steps if step.is_settled and step.in_effect}
        assert self.effects <= listed | kept, "an effect remains that the report does not show"
        if rules.state is SagaState.COMPENSATED:
            assert not self.effects, "it is compensated, but an effect remains"
        if rules.state is SagaState.COMMITTED:
            assert self.confirmed <= self.effects, "it is committed without a call on which it has built"
        return rules.state


def _scheduled(step: RecordedStep) -> RecordedStep:
    """A step as a rollback begins."""
    return step.changed(compensation=CompensationStatus.PENDING) if step.is_unresolved else step


def _is_being_undone(step: RecordedStep) -> bool:
    return step.is_unresolved and step.compensation is not CompensationStatus.NONE


@pytest.mark.parametrize("seeds", [range(first, first + 100) for first in range(0, 300, 100)], ids=str)
def test_the_report_agrees_with_the_provider(seeds: range) -> None:
    seen = Counter[SagaState]()
    for seed in seeds:
        world = World(Random(seed))  # noqa: S311 - not a secret
        draw = world.draw
        later = [
            world.run_due,
            world.decide,
            world.land_late,
            world.hand_over,
            world.restore,
            world.expire,
            world.revoke,
        ]
        acts = [
            *[world.call] * draw.randint(1, 5),
            *draw.choices([world.undo_last, world.reset], k=draw.randint(0, 4)),
            draw.choice([world.terminate, world.commit]),
            *draw.choices(later, weights=[4, 3, 1, 1, 1, 1, 2], k=15),
        ]
        for act in acts:
            try:
                act()
                seen[world.check()] += 1
            except AssertionError as error:
                error.add_note(f"seed {seed}, in {act.__name__}")
                raise

    assert seen.keys() == {"committed", "compensating", "compensated", "partly_compensated", "needs_attention"}
