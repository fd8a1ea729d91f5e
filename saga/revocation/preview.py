"""Predicts what the undos of chosen sagas will do, from what their tools see now.

An undo finds what the undos before it have left. Say two chosen sagas have set a title from "a" to "b", and then to
"c". The older one now sees "c", which looks like a conflict. But the newer one is undone first, and leaves "b". So
sagas are judged in the order of their undos, and a ``Forecast`` keeps what the undos so far will have done.

A forecast is no evidence. The job looks at every saga again, once the newer ones are undone.

A *look* is what a step's tool sees now (``Outlook``). It has a *cell* for each field that the call has changed, with
three digests: the value before the call (``old``), after it (``ours``), and now (``current``). An *obstacle* is any
other reason why the undo would stop. A *mark* is a digest that identifies an object.
"""

from collections import ChainMap, Counter
from collections.abc import MutableMapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from pydantic import Field

from countermand.saga.model.conflicts import Difference
from countermand.saga.model.outlook import Cell, Outlook, value_mark
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Frozen, Text
from countermand.saga.model.wording import as_title, without_detail
from countermand.saga.revocation.selection import ChosenSaga, ChosenStep

_REMEMBERED = 10_000
"""The most cells, and the most objects, in a forecast. Beyond that, a preview may show a conflict that is none."""

_MOST_SHOWN = 10

_CANNOT_LOOK = "its tool can't look for a later change"
_AFTER_OTHERS = "it can only be checked once later steps on the same object are undone"


class Prospect(StrEnum):
    """What a revocation will do to a step.

    Attributes:
        UNDO: It will be undone.
        UNCHECKED: Its undo will run, but its tool could not look for later changes, or not yet.
        CONFLICT: A person, or a saga that is not undone, has changed the same thing since.
        IRREVERSIBLE: It stays in effect.
        UNAVAILABLE: Its tool is gone, or its provider has not answered.
        GONE: It is undone already.
    """

    UNDO = "undo"
    UNCHECKED = "unchecked"
    CONFLICT = "conflict"
    IRREVERSIBLE = "irreversible"
    UNAVAILABLE = "unavailable"
    GONE = "gone"


_IN_WORDS = {
    Prospect.UNDO: "will be undone",
    Prospect.UNCHECKED: "will be undone, unchecked",
    Prospect.CONFLICT: "conflicts with a later change",
    Prospect.IRREVERSIBLE: "can't be undone",
    Prospect.UNAVAILABLE: "can't be undone now",
    Prospect.GONE: "is undone already",
}

FINE = frozenset({Prospect.UNDO, Prospect.GONE, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED})
"""The outcomes of a saga that nobody has to look at."""

_OF_SAGA = (Prospect.CONFLICT, Prospect.UNAVAILABLE, Prospect.UNDO, Prospect.IRREVERSIBLE)
"""A saga has the first of these that one of its steps has. So one conflict leaves the whole saga alone."""


class StepPreview(Frozen):
    """What a revocation will do to one step.

    Attributes:
        no: The step's number.
        call: Its tool and arguments, masked and cut.
        prospect: Whether it will be undone.
        note: How it will be undone, or why not.
        values: The values that will return; in a conflict, those that differ.
    """

    no: int
    call: Text
    prospect: Prospect
    note: Text = ""
    values: tuple[Difference, ...] = ()

    @property
    def may_depend_on_others(self) -> bool:
        """Whether the undos of newer sagas may change its prospect."""
        return self.prospect in {Prospect.CONFLICT, Prospect.GONE} or self.note == _AFTER_OTHERS

    @property
    def title(self) -> str:
        """The step's tool, for people."""
        return as_title(self.call.partition("(")[0])

    @property
    def for_customer(self) -> str:
        """What will happen to the step, without its arguments and the reasons that only an operator can act on."""
        prospect = Prospect.UNDO if self.prospect is Prospect.UNCHECKED else self.prospect
        return f"{self.title}: {_IN_WORDS[prospect]}"

    def __str__(self) -> str:
        note = f" ({self.note})" if self.note else ""
        return f"{self.call} {_IN_WORDS[self.prospect]}{note}"


class SagaPreview(Frozen):
    """A saga in a preview, or in the report of its job.

    Attributes:
        id: The saga's id.
        user: On whose behalf it ran.
        summary: What it did.
        money: What its undos return, in minor units by currency.
        steps: Its steps that are in effect, in the order of their undos.
        state: Its state after its revocation; None if the job has left it alone, and in a preview.
    """

    id: str
    user: str | None
    summary: Text
    money: dict[str, int]
    steps: tuple[StepPreview, ...]
    state: SagaState | None = None

    @property
    def prospect(self) -> Prospect:
        """The prospect of the saga as a whole. Only a saga with ``UNDO`` is revoked."""
        of_steps = {step.prospect for step in self.steps}
        if Prospect.UNCHECKED in of_steps:
            of_steps.add(Prospect.UNDO)
        for prospect in _OF_SAGA:
            if prospect in of_steps:
                return prospect
        return Prospect.GONE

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
        prospect = self.prospect
        if prospect not in {Prospect.CONFLICT, Prospect.UNAVAILABLE}:
            return self.steps
        return tuple(step for step in self.steps if step.prospect is prospect)

    def for_customer(self) -> "SagaPreview":
        """A copy without other people's values, and without the text of errors."""
        steps = [step.model_copy(update={"values": (), "note": without_detail(step.note)}) for step in self.steps]
        return self.model_copy(update={"steps": tuple(steps)})


class Totals(Frozen):
    """The sums of a preview, or of a job so far.

    Attributes:
        sagas: The number of sagas by their ``outcome``.
        steps: The number of their steps by prospect.
        money: What the undos return, in minor units by currency. In a job, those of the sagas whose undos have ended.
    """

    sagas: dict[str, int] = Field(default_factory=dict[str, int])
    steps: dict[Prospect, int] = Field(default_factory=dict[Prospect, int])
    money: dict[str, int] = Field(default_factory=dict[str, int])

    @property
    def count(self) -> int:
        """The number of all sagas."""
        return sum(self.sagas.values())

    @property
    def amounts(self) -> list[str]:
        """The money, for people."""
        return [in_major_units(amount, currency) for currency, amount in sorted(self.money.items()) if amount]

    def plus(self, saga: SagaPreview) -> "Totals":
        """The totals with one more saga."""
        money = Counter(self.money)
        if saga.outcome in {Prospect.UNDO, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED}:
            money.update(saga.money)
        return Totals(
            sagas=Counter(self.sagas) + Counter([saga.outcome]),
            steps=Counter(self.steps) + Counter(step.prospect for step in saga.steps),
            money=money,
        )


class Forecast(Frozen):
    """What the undos so far will have done.

    Attributes:
        values: The value that each cell will have.
        touched: The objects that those steps have changed or used, the latest one last.
    """

    values: dict[str, str] = Field(default_factory=dict[str, str])
    touched: tuple[str, ...] = ()


Look = Outlook | str
"""What a step's tool has seen, or why it could not be asked."""


@dataclass
class _Undone:
    """What some undos will have done: a ``Forecast`` in a form that can grow. ``touched`` is an ordered set."""

    values: MutableMapping[str, str]
    touched: MutableMapping[str, None]

    def add_step(self, step: ChosenStep, look: Outlook) -> None:
        for cell in look.cells:
            self.values[cell.id] = cell.old
            self.touched[cell.ours] = None
        for mark in (*step.changes, *step.uses, *look.changes, *look.uses):
            self.touched[mark] = None

    def value_of(self, cell: Cell) -> str:
        """The value that an undo will find in a cell: what these undos leave there, or else today's."""
        # A cell that still has its call's value needs no forecast, which may be that of another object with this id.
        return cell.current if cell.current == cell.ours else self.values.get(cell.id, cell.current)

    def may_have_set(self, cell: Cell) -> bool:
        """Whether the value that an undo will find may be that of one of these steps, as of a bulk update."""
        if cell.id in self.values:
            return self.values[cell.id] in self.touched
        return value_mark(cell.shown.current) in self.touched


class Forecaster:
    """Judges sagas in the order of their undos."""

    def __init__(self, earlier: Forecast | None = None) -> None:
        earlier = earlier or Forecast()
        self._values = dict(earlier.values)
        self._touched = dict.fromkeys(earlier.touched)

    @property
    def forecast(self) -> Forecast:
        """What the sagas so far will have undone, for the next page. If that is too much, only its end is kept."""
        values = list(self._values.items())[-_REMEMBERED:]
        touched = tuple(self._touched)[-_REMEMBERED:]
        return Forecast(values=dict(values), touched=touched)

    def judge(self, saga: ChosenSaga, looks: Sequence[Look]) -> SagaPreview:
        """Preview a saga, given a look at each of its steps. If it will be undone, later judgements assume that."""
        # This saga's undos are kept apart at first, because a conflict at any step means that none of them runs.
        own_values: dict[str, str] = {}
        own_touched: dict[str, None] = {}
        undone = _Undone(ChainMap(own_values, self._values), ChainMap(own_touched, self._touched))
        steps: list[StepPreview] = []
        for step, look in zip(saga.steps, looks, strict=True):
            judged = self._judge_step(step, look, undone)
            steps.append(judged)
            if isinstance(look, Outlook) and judged.prospect in {Prospect.UNDO, Prospect.UNCHECKED}:
                undone.add_step(step, look)

        preview = SagaPreview(id=saga.id, user=saga.user, summary=saga.summary, money=saga.money, steps=tuple(steps))
        if preview.prospect is Prospect.UNDO:
            self._values.update(own_values)
            self._touched.update(own_touched)
        return preview

    def _judge_step(self, step: ChosenStep, look: Look, undone: _Undone) -> StepPreview:
        """Predict a step's undo, which runs after those of newer sagas and of its own saga's later steps."""
        if step.undo is None:
            return _preview(step, Prospect.IRREVERSIBLE)
        if isinstance(look, str):
            return _preview(step, Prospect.UNAVAILABLE, note=look)

        found = {cell.id: undone.value_of(cell) for cell in look.cells}
        to_restore = [cell for cell in look.cells if found[cell.id] != cell.old]
        follows_another = _is_work_of_later_steps(look, {mark for mark in look.changes if mark in undone.touched})

        if changed := [cell for cell in to_restore if found[cell.id] != cell.ours]:
            if all(undone.may_have_set(cell) for cell in changed):
                return _preview(step, Prospect.UNCHECKED, note=_AFTER_OTHERS)
            return _preview(step, Prospect.CONFLICT, values=[cell.shown for cell in changed])
        # An obstacle may be the work of a later step, and then goes away with that step's undo.
        if look.obstacle and not follows_another:
            return _preview(step, Prospect.CONFLICT, note=look.obstacle, values=look.differences)
        return _judge_without_conflict(step, look, [cell.shown for cell in to_restore], follows_another=follows_another)


def _is_work_of_later_steps(look: Outlook, touched: set[str]) -> bool:
    """Whether later steps may have made what a look has found. ``touched`` has those of its marks that they share.

    That is so if one of them names the same object, or if they have set every value that differs. This is only a
    forecast: the undo compares the values itself.
    """
    values = {value_mark(each.current) for each in look.differences}
    shares_an_object = bool(touched - values)
    has_only_their_values = bool(values) and values <= touched
    return shares_an_object or has_only_their_values


def _judge_without_conflict(
    step: ChosenStep, look: Outlook, to_restore: Sequence[Difference], *, follows_another: bool
) -> StepPreview:
    """Predict the undo of a step for which no conflict is known: it is unchecked, unnecessary, or will succeed.

    Args:
        step: The step.
        look: What the step's tool sees now.
        to_restore: The values that the undo will change.
        follows_another: Whether another undo runs first, and affects an object that this one changes.
    """
    if not look.has_looked:
        return _preview(step, Prospect.UNCHECKED, note=_CANNOT_LOOK, values=to_restore)
    # Its probe no longer finds the effect, as after an undo by hand, or each cell has its old value already.
    is_gone = look.is_gone or (bool(look.cells) and not to_restore)
    # The forecast knows what other undos leave in cells. It can't predict anything else that a tool looks at, nor an
    # effect that they bring back: the undo of a deletion creates the object that an older call has created.
    is_predictable = bool(look.cells) and not look.obstacle and not is_gone
    if follows_another and not is_predictable:
        return _preview(step, Prospect.UNCHECKED, note=_AFTER_OTHERS, values=to_restore)
    if is_gone:
        return _preview(step, Prospect.GONE)
    # Without values to show, the note says what the undo does.
    return _preview(step, Prospect.UNDO, note="" if look.cells else step.undo or "", values=to_restore)


def _preview(step: ChosenStep, prospect: Prospect, *, note: str = "", values: Sequence[Difference] = ()) -> StepPreview:
    return StepPreview(no=step.no, call=step.call, prospect=prospect, note=note, values=tuple(values[:_MOST_SHOWN]))
