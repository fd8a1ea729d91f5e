"""Predicts what the undos of chosen sagas will do, from what their tools see now.

An undo finds what the undos before it have left. Say two chosen sagas have set a title from "a" to "b", and then to
"c". The older one now sees "c", which looks like a conflict. But the newer one is undone first, and leaves "b". So
sagas are judged in the order of their undos, and a ``Forecast`` keeps what the undos so far will have done.
"""

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum

from pydantic import Field

from countermand.saga.model.conflicts import Difference
from countermand.saga.model.outlook import Outlook
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Frozen, Text
from countermand.saga.model.wording import without_detail
from countermand.saga.revocation.selection import ChosenSaga, ChosenStep

_REMEMBERED = 10_000
"""The most cells, and the most objects, in a forecast. Beyond that, a preview may show a conflict that is none."""

_MOST_SHOWN = 10

_CANNOT_LOOK = "its tool can't look for a later change"
_AFTER_OTHERS = "it can only be checked once later steps on the same object are undone"


class Prospect(StrEnum):
    """What will become of a step.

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
    """What will become of one step.

    Attributes:
        no: The step's number.
        call: Its tool and arguments, masked and cut.
        prospect: What will become of it.
        note: How it will be undone, or why not.
        values: The values that will return; in a conflict, those that differ.
    """

    no: int
    call: Text
    prospect: Prospect
    note: Text = ""
    values: tuple[Difference, ...] = ()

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
        """What will become of it. Only a saga with ``UNDO`` is revoked."""
        of_steps = {Prospect.UNDO if step.prospect is Prospect.UNCHECKED else step.prospect for step in self.steps}
        return next((prospect for prospect in _OF_SAGA if prospect in of_steps), Prospect.GONE)

    @property
    def outcome(self) -> str:
        """Its ``state`` if it was revoked, or else its ``prospect``."""
        return str(self.state or self.prospect)

    @property
    def is_fine(self) -> bool:
        """Whether nothing of it is left that could be undone, or will be after its revocation."""
        return self.outcome in FINE

    @property
    def deciding_steps(self) -> tuple[StepPreview, ...]:
        """Its steps; or if it is left whole, only those that are the reason."""
        is_left = self.prospect in {Prospect.CONFLICT, Prospect.UNAVAILABLE}
        return tuple(step for step in self.steps if not is_left or step.prospect is self.prospect)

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


class Forecaster:
    """Judges sagas in the order of their undos."""

    def __init__(self, earlier: Forecast | None = None) -> None:
        self._values = dict(earlier.values) if earlier else {}
        self._touched = dict.fromkeys(earlier.touched if earlier else ())

    @property
    def forecast(self) -> Forecast:
        """Its state, for the next page."""
        values = [*self._values.items()][-_REMEMBERED:]
        return Forecast(values=dict(values), touched=tuple(self._touched)[-_REMEMBERED:])

    def judge(self, saga: ChosenSaga, looks: Sequence[Look]) -> SagaPreview:
        """Preview a saga, given a look at each of its steps. If it will be undone, later judgements assume that."""
        values: dict[str, str] = {}
        touched: dict[str, None] = {}
        steps: list[StepPreview] = []
        for step, look in zip(saga.steps, looks, strict=True):
            steps.append(self._judge_step(step, look, values, touched))
            if isinstance(look, Outlook) and steps[-1].prospect in {Prospect.UNDO, Prospect.UNCHECKED}:
                values |= {cell.id: cell.old for cell in look.cells}
                touched |= dict.fromkeys((*step.changes, *step.uses, *look.changes, *look.uses))
        preview = SagaPreview(id=saga.id, user=saga.user, summary=saga.summary, money=saga.money, steps=tuple(steps))
        if preview.prospect is Prospect.UNDO:
            self._values |= values
            self._touched |= touched
        return preview

    def _judge_step(
        self, step: ChosenStep, look: Look, values: dict[str, str], touched: dict[str, None]
    ) -> StepPreview:
        """``values`` and ``touched`` are those of the saga's own later steps."""

        def preview(prospect: Prospect, note: str = "", shown: Sequence[Difference] = ()) -> StepPreview:
            return StepPreview(no=step.no, call=step.call, prospect=prospect, note=note, values=(*shown[:_MOST_SHOWN],))

        if step.undo is None:
            return preview(Prospect.IRREVERSIBLE)
        if isinstance(look, str):
            return preview(Prospect.UNAVAILABLE, look)
        found = {cell.id: values.get(cell.id) or self._values.get(cell.id) or cell.current for cell in look.cells}
        stale = [cell for cell in look.cells if found[cell.id] != cell.old]
        if of_others := [cell.shown for cell in stale if found[cell.id] != cell.ours]:
            return preview(Prospect.CONFLICT, shown=of_others)
        # An obstacle may be the work of a later step, and then goes away with it.
        follows_another = any(mark in touched or mark in self._touched for mark in look.changes)
        if look.obstacle and not follows_another:
            return preview(Prospect.CONFLICT, look.obstacle, look.differences)
        if not look.has_looked or (follows_another and not look.is_gone and (look.obstacle or not look.cells)):
            return preview(
                Prospect.UNCHECKED, _AFTER_OTHERS if look.has_looked else _CANNOT_LOOK, [cell.shown for cell in stale]
            )
        is_gone = look.is_gone or (look.cells and not stale)
        how = "" if look.cells else step.undo
        return preview(Prospect.GONE) if is_gone else preview(Prospect.UNDO, how, [cell.shown for cell in stale])
