"""Predicts what the undos of selected sagas will do, from what their tools see now.

An undo finds what the undos before it have left. Say two selected sagas have set a title from "a" to "b", and then to
"c". The older one now sees "c", which looks like a conflict. But the newer one is undone first, and leaves "b". So
sagas are evaluated in the order of their undos, and a ``ProjectedState`` keeps what the undos so far will have done.

A projection can be wrong, so the job previews every saga again, once the newer ones are undone.

A step's ``UndoPreview`` has three digests for each field that the call changed: the value before the call (``old``),
after it (``ours``), and now (``current``). Objects are identified by digests too.
"""

from collections import ChainMap, Counter
from collections.abc import Collection, MutableMapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from operator import not_

from pydantic import Field

from countermand.saga.model.changed_values import ChangedValue, UndoPreview, value_digest
from countermand.saga.model.conflicts import RELIED_ON, FieldDifference
from countermand.saga.model.exception_formatting import as_title, without_detail
from countermand.saga.model.ids import short_reference
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import FrozenModel, Text
from countermand.saga.revocation.selection import SelectedSaga, SelectedStep

_MAX_PROJECTED = 10_000
"""The most fields, and the most objects, in a projection. Beyond that, a preview may show a false conflict."""

_MOST_SHOWN = 10

_NO_PREVIEW = "its tool can't look for a later change"
_AFTER_OTHERS = "it can only be checked once later steps on the same object are undone"


class ExpectedOutcome(StrEnum):
    """What a revocation will do to a step.

    Attributes:
        UNDO: It will be undone.
        UNCHECKED: Its undo will run, but its tool could not look for later changes, or not yet.
        CONFLICT: A person, or a saga that is not undone, has changed the same thing since; a later saga relies on it;
            or ``undoable`` says no.
        IRREVERSIBLE: It stays in effect.
        UNAVAILABLE: Its tool is gone, or its provider did not respond.
        GONE: It is undone already.
        NOT_FOUND: Its probe by values misses it, so it was either undone or changed.
    """

    UNDO = "undo"
    UNCHECKED = "unchecked"
    CONFLICT = "conflict"
    IRREVERSIBLE = "irreversible"
    UNAVAILABLE = "unavailable"
    GONE = "gone"
    NOT_FOUND = "not_found"


_IN_WORDS = {
    ExpectedOutcome.UNDO: "will be undone",
    ExpectedOutcome.UNCHECKED: "will be undone, unchecked",
    ExpectedOutcome.CONFLICT: "conflicts with a later change",
    ExpectedOutcome.IRREVERSIBLE: "can't be undone",
    ExpectedOutcome.UNAVAILABLE: "can't be undone now",
    ExpectedOutcome.GONE: "is undone already",
    ExpectedOutcome.NOT_FOUND: "was changed or undone since",
}
_FOR_CUSTOMER = _IN_WORDS | {
    ExpectedOutcome.UNCHECKED: "will be undone",
    ExpectedOutcome.CONFLICT: "can no longer be taken back",
    ExpectedOutcome.UNAVAILABLE: "can't be checked at the moment",
}

FINE = frozenset({ExpectedOutcome.UNDO, ExpectedOutcome.GONE, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED})
"""The outcomes of a saga that nobody has to look at."""

_LEFT_WHOLE = (ExpectedOutcome.CONFLICT, ExpectedOutcome.UNAVAILABLE, ExpectedOutcome.NOT_FOUND)
"""Say staff have moved a booking, so that its undo would miss it. Its payment must then not be refunded."""

_OF_SAGA = (*_LEFT_WHOLE, ExpectedOutcome.UNDO, ExpectedOutcome.IRREVERSIBLE)
"""A saga has the first of these that one of its steps has. So one conflict leaves the whole saga alone."""


class StepPreview(FrozenModel):
    """What a revocation will do to one step.

    Attributes:
        no: The step's number.
        call: Its tool and arguments, masked and cut.
        prospect: Whether it will be undone.
        note: How it will be undone, or why not.
        values: The values that will return; in a conflict, those that differ.
        is_undone: Whether the saga's revocation has undone it; None if that has not begun, or can't tell.
        is_absent: Whether each field that it has changed has its old value now, as in a cart after its checkout.
        name: The call as a customer knows it.
    """

    no: int
    call: Text
    prospect: ExpectedOutcome
    note: Text = ""
    values: tuple[FieldDifference, ...] = ()
    is_undone: bool | None = Field(default=None, exclude_if=lambda is_undone: is_undone is None)
    is_absent: bool = Field(default=False, exclude_if=not_)
    name: Text = Field(default="", exclude_if=not_)

    @property
    def may_depend_on_others(self) -> bool:
        """Whether the undos of newer sagas may change its expected outcome."""
        was_changed = self.prospect in {ExpectedOutcome.CONFLICT, ExpectedOutcome.GONE, ExpectedOutcome.NOT_FOUND}
        return was_changed or self.note == _AFTER_OTHERS

    @property
    def title(self) -> str:
        """The step, for a customer. A preview of 0.7 has only its tool."""
        return self.name or as_title(self.call.partition("(")[0])

    @property
    def for_customer(self) -> str:
        """What will happen to the step, without its arguments and the reasons that only an operator can act on."""
        outcome = _FOR_CUSTOMER[self.prospect]
        if self.prospect is ExpectedOutcome.CONFLICT and self.values:
            outcome = "has been changed since"
        elif self.prospect is ExpectedOutcome.CONFLICT and without_detail(self.note) == RELIED_ON:
            outcome = "is in use by a later order"
        return f'"{self.title}" {outcome}'

    def after_undo(self, *, has_succeeded: bool) -> StepPreview:
        """A copy with the result of its undo. An undo that can't find its effect proves nothing."""
        has_no_result = self.prospect in {ExpectedOutcome.IRREVERSIBLE, ExpectedOutcome.NOT_FOUND}
        return self if has_no_result else self.model_copy(update={"is_undone": has_succeeded})

    def __str__(self) -> str:
        note = f" ({self.note})" if self.note else ""
        return f"{self.call} {_IN_WORDS[self.prospect]}{note}"


class SagaPreview(FrozenModel):
    """A saga in a preview, or in the report of its job.

    Attributes:
        id: The saga's id.
        user: On whose behalf it ran.
        summary: What it did.
        money: What its undos return, in minor units by currency.
        steps: Its steps that were in effect, in the order of their undos.
        state: Its state after its revocation; None if the job has left it alone, and in a preview.
    """

    id: str
    user: str | None
    summary: Text
    money: dict[str, int]
    steps: tuple[StepPreview, ...]
    state: SagaState | None = None

    @property
    def prospect(self) -> ExpectedOutcome:
        """The expected outcome of the saga as a whole. Only a saga with ``UNDO`` is revoked."""
        of_steps = {step.prospect for step in self.steps}
        if ExpectedOutcome.UNCHECKED in of_steps:
            of_steps.add(ExpectedOutcome.UNDO)
        for expected in _OF_SAGA:
            if expected in of_steps:
                return expected
        return ExpectedOutcome.GONE

    @property
    def outcome(self) -> str:
        """Its ``state`` if it was revoked, or else its ``prospect``."""
        return str(self.state or self.prospect)

    @property
    def is_fine(self) -> bool:
        """Whether no person has to look at the saga: all that can be undone is undone, or will be."""
        return self.outcome in FINE

    @property
    def deciding_steps(self) -> tuple[StepPreview, ...]:
        """The steps to show: all of them, or if the saga is left whole, only those that are the reason."""
        expected = self.prospect
        if expected not in _LEFT_WHOLE:
            return self.steps
        return tuple(step for step in self.steps if step.prospect is expected)

    @property
    def amounts(self) -> list[str]:
        """What its undos return, for people."""
        return _amounts(self.money)

    @property
    def why_left_whole(self) -> str:
        """For a customer, why nothing of the saga is undone, and what to do; empty if no step stands in the way."""
        if self.prospect not in _LEFT_WHOLE:
            return ""
        reasons = " and ".join(dict.fromkeys(step.for_customer for step in self.deciding_steps))
        advice = "try again later, or contact us" if self.prospect is ExpectedOutcome.UNAVAILABLE else "contact us"
        reference = short_reference(self.id)
        return f"Your order stays as it is, because {reasons}. Please {advice} with the reference {reference}."

    def outcome_of(self, step: StepPreview) -> str:
        """``undone`` or ``not_undone`` if the saga was revoked, or another step keeps it whole; or else a prospect."""
        if step.is_undone is None and step in self.deciding_steps:
            return step.prospect
        return "undone" if step.is_undone else "not_undone"

    def after_job(self, state: SagaState | None, remaining: Collection[int]) -> SagaPreview:
        """A copy with the result of its revocation, if it had one. ``remaining`` has the steps that are not undone."""
        if state is None:
            return self
        steps = [step.after_undo(has_succeeded=step.no not in remaining) for step in self.steps]
        return self.model_copy(update={"state": state, "steps": tuple(steps)})

    def for_customer(self) -> SagaPreview:
        """A copy without other people's values, and without the text of errors."""
        steps = [step.model_copy(update={"values": (), "note": without_detail(step.note)}) for step in self.steps]
        return self.model_copy(update={"steps": tuple(steps)})


def _amounts(money: dict[str, int]) -> list[str]:
    return [in_major_units(amount, currency) for currency, amount in sorted(money.items()) if amount]


class RevocationTotals(FrozenModel):
    """The sums of a preview, or of a job so far.

    Attributes:
        sagas: The number of sagas by their ``outcome``.
        steps: The number of their steps by expected outcome.
        money: What the undos return, in minor units by currency. In a job, those of the sagas whose undos have ended.
        has_steps_left: Whether ``money`` leaves out a saga of which an operator has left a step.
    """

    sagas: dict[str, int] = Field(default_factory=dict[str, int])
    steps: dict[ExpectedOutcome, int] = Field(default_factory=dict[ExpectedOutcome, int])
    money: dict[str, int] = Field(default_factory=dict[str, int])
    has_steps_left: bool = Field(default=False, exclude_if=lambda has_left: not has_left)

    @property
    def is_settled(self) -> bool:
        """Whether no saga is still being undone, or needs attention."""
        return self.sagas.keys().isdisjoint({SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION})

    @property
    def count(self) -> int:
        """The number of all sagas."""
        return sum(self.sagas.values())

    @property
    def amounts(self) -> list[str]:
        """The money, for people."""
        return _amounts(self.money)

    def plus(self, saga: SagaPreview) -> RevocationTotals:
        """The totals with one more saga."""
        money = Counter(self.money)
        # The step that was left may be the payment.
        has_step_left = any(step.is_undone is False for step in saga.steps)
        is_undone = saga.outcome in {ExpectedOutcome.UNDO, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED}
        if is_undone and not has_step_left:
            money.update(saga.money)
        return RevocationTotals(
            sagas=Counter(self.sagas) + Counter([saga.outcome]),
            steps=Counter(self.steps) + Counter(step.prospect for step in saga.steps),
            money=money,
            has_steps_left=self.has_steps_left or has_step_left,
        )


class ProjectedState(FrozenModel):
    """What the undos so far will have done.

    Attributes:
        values: The value that each field will have.
        touched: The objects that those steps have changed or used, the latest one last.
    """

    values: dict[str, str] = Field(default_factory=dict[str, str])
    touched: tuple[str, ...] = ()


PreviewOrError = UndoPreview | str
"""What a step's tool has seen, or why it could not be asked."""


@dataclass
class _MutableProjectedState:
    """What some undos will have done: a ``ProjectedState`` in a form that can grow. ``touched`` is an ordered set."""

    values: MutableMapping[str, str]
    touched: MutableMapping[str, None]

    def add_step(self, step: SelectedStep, undo_preview: UndoPreview) -> None:
        for change in undo_preview.cells:
            self.values[change.id] = change.old
            self.touched[change.ours] = None
        for mark in (*step.changes, *step.uses, *undo_preview.changes, *undo_preview.uses):
            self.touched[mark] = None
        if not undo_preview.cells and not undo_preview.is_no_op:
            self.touched.update(dict.fromkeys(map(_unpredictable, step.changes)))

    def value_of(self, change: ChangedValue) -> str:
        """The value that an undo will find in a field: what these undos leave there, or else today's."""
        # A field that still has its call's value needs no projection, which may be that of another object with this id.
        return change.current if change.current == change.ours else self.values.get(change.id, change.current)

    def harm_of(self, undo_preview: UndoPreview) -> str:
        """Why an undo would harm a later saga that these undos leave standing; empty if it would harm none."""
        return next((objection for mark, objection in undo_preview.harmed.items() if mark not in self.touched), "")

    def may_have_set(self, change: ChangedValue, objects: Collection[str]) -> bool:
        """Whether the value that an undo will find may be that of one of these steps, as of a bulk update."""
        if any(_unpredictable(mark) in self.touched for mark in objects):
            return True
        if change.id in self.values:
            return self.values[change.id] in self.touched
        return value_digest(change.shown.current) in self.touched


def _unpredictable(mark: str) -> str:
    """Marks an object whose fields an undo may change in any way, as the cancellation of an order refills its cart."""
    return f"{mark}?"


def absent_steps(preview: SagaPreview, began: datetime) -> dict[int, datetime]:
    """What a ``RevocationTrigger`` keeps of the preview that has just allowed it."""
    return {step.no: began for step in preview.steps if step.is_absent}


class RevocationPredictor:
    """Evaluates sagas in the order of their undos."""

    def __init__(self, earlier: ProjectedState | None = None) -> None:
        earlier = earlier or ProjectedState()
        self._values = dict(earlier.values)
        self._touched = dict.fromkeys(earlier.touched)

    @property
    def projected_state(self) -> ProjectedState:
        """What the sagas so far will have undone, for the next page. If that is too much, only its end is kept."""
        values = list(self._values.items())[-_MAX_PROJECTED:]
        touched = tuple(self._touched)[-_MAX_PROJECTED:]
        return ProjectedState(values=dict(values), touched=touched)

    def predict(self, saga: SelectedSaga, undo_previews: Sequence[PreviewOrError]) -> SagaPreview:
        """Preview a saga, given each step's undo preview. If it will be undone, later predictions assume that."""
        # This saga's undos are kept apart at first, because a conflict at any step means that none of them runs.
        own_values: dict[str, str] = {}
        own_touched: dict[str, None] = {}
        undone = _MutableProjectedState(ChainMap(own_values, self._values), ChainMap(own_touched, self._touched))
        steps: list[StepPreview] = []
        money = Counter(saga.money)
        for step, undo_preview in zip(saga.steps, undo_previews, strict=True):
            predicted = self._predict_step(step, undo_preview, undone)
            is_absent = isinstance(undo_preview, UndoPreview) and undo_preview.is_absent
            steps.append(predicted.model_copy(update={"is_absent": is_absent}))
            if step.captured and predicted.prospect in {ExpectedOutcome.GONE, ExpectedOutcome.NOT_FOUND}:
                # Say staff have refunded the payment. Nobody must be promised that money again.
                money -= Counter({step.captured.currency: step.captured.amount})
            if isinstance(undo_preview, UndoPreview) and predicted.prospect in {
                ExpectedOutcome.UNDO,
                ExpectedOutcome.UNCHECKED,
            }:
                undone.add_step(step, undo_preview)

        preview = SagaPreview(id=saga.id, user=saga.user, summary=saga.summary, money=money, steps=tuple(steps))
        if preview.prospect is ExpectedOutcome.UNDO:
            self._values.update(own_values)
            self._touched.update(own_touched)
        return preview

    def _predict_step(
        self, step: SelectedStep, undo_preview: PreviewOrError, undone: _MutableProjectedState
    ) -> StepPreview:
        """Predict a step's undo, which runs after those of newer sagas and of its own saga's later steps."""
        if step.undo is None:
            return _preview(step, ExpectedOutcome.IRREVERSIBLE)
        if isinstance(undo_preview, str):
            return _preview(step, ExpectedOutcome.UNAVAILABLE, note=undo_preview)

        found = {change.id: undone.value_of(change) for change in undo_preview.cells}
        to_restore = [change for change in undo_preview.cells if found[change.id] != change.old]
        follows_another = any(mark in undone.touched for mark in undo_preview.changes)

        changed = [change for change in to_restore if found[change.id] != change.ours]
        if not all(undone.may_have_set(change, undo_preview.changes) for change in changed):
            return _preview(step, ExpectedOutcome.CONFLICT, values=[change.shown for change in changed])
        # The undo of an effect that is gone harms nobody.
        is_gone = undo_preview.is_gone or (bool(undo_preview.cells) and not to_restore)
        harm = "" if is_gone else undone.harm_of(undo_preview)
        # An obstacle may be the work of a later step, and then goes away with that step's undo.
        obstacle = "" if follows_another or changed else undo_preview.obstacle
        if note := harm or undo_preview.objection or obstacle:
            return _preview(step, ExpectedOutcome.CONFLICT, note=note)
        if changed:
            return _preview(step, ExpectedOutcome.UNCHECKED, note=_AFTER_OTHERS)
        return _predict_without_conflict(
            step,
            undo_preview,
            [change.shown for change in to_restore],
            is_gone=is_gone,
            follows_another=follows_another,
        )


def _predict_without_conflict(
    step: SelectedStep,
    undo_preview: UndoPreview,
    to_restore: Sequence[FieldDifference],
    *,
    is_gone: bool,
    follows_another: bool,
) -> StepPreview:
    """Predict the undo of a step for which no conflict is known: it is unchecked, unnecessary, or will succeed.

    Args:
        step: The step.
        undo_preview: What the step's tool sees now.
        to_restore: The values that the undo will change.
        is_gone: Whether its probe no longer finds the effect, or each field has its old value already.
        follows_another: Whether another undo runs first, and affects an object that this one changes.
    """
    if not undo_preview.has_looked:
        return _preview(step, ExpectedOutcome.UNCHECKED, note=_NO_PREVIEW, values=to_restore)
    # The projection knows what other undos leave in fields. It can't predict anything else that a tool looks at, nor an
    # effect that they bring back: the undo of a deletion creates the object that an older call has created.
    is_predictable = bool(undo_preview.cells) and not undo_preview.obstacle and not is_gone
    if follows_another and not is_predictable:
        return _preview(step, ExpectedOutcome.UNCHECKED, note=_AFTER_OTHERS, values=to_restore)
    if is_gone:
        return _preview(step, ExpectedOutcome.NOT_FOUND if undo_preview.may_have_changed else ExpectedOutcome.GONE)
    # Without values to show, the note says what the undo does.
    return _preview(step, ExpectedOutcome.UNDO, note="" if undo_preview.cells else step.undo or "", values=to_restore)


def _preview(
    step: SelectedStep, expected: ExpectedOutcome, *, note: str = "", values: Sequence[FieldDifference] = ()
) -> StepPreview:
    shown = tuple(values[:_MOST_SHOWN])
    return StepPreview(no=step.no, call=step.call, prospect=expected, note=note, values=shown, name=step.name)
