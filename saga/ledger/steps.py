"""A step as a saga's ledger has it. This form is stored, so its field names are fixed.

A live ``SagaStep`` holds one as its ``record``, and ``step_fold.py`` computes one from a history.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from operator import not_
from typing import NamedTuple, Self

from pydantic import Field, ValidationError, model_validator

from countermand.saga.model.activity_inputs import UndoEvidence, UndoRecheck
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.earlier_releases import tool_of
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import NOTHING_LEFT, CompensationStatus, PendingStep, StepReport, may_be_in_effect
from countermand.saga.model.types import (
    CallOutcome,
    FrozenModel,
    JsonObject,
    OptionalPayloadRef,
    OptionalSnapshot,
    ProbeAnswer,
    StepContext,
    Text,
)


class StepName(NamedTuple):
    """Identifies a step within its saga. After a reset, calls of two tools may have had one number."""

    no: int
    tool: str


class RecordedStep(FrozenModel):
    """All that a workflow needs to continue a step. The outcome of a call that is in flight is ``unknown``.

    Attributes:
        stray_attempt: An attempt got no response, so it may still take effect, whatever later ones return.
        partly_done: The tool or its probe has reported that the call had only a part of its effect.
        compensation: The status of its undo. With ``has_removed_part``, that of the undo of the rest.
        evidence: What the latest undo has shown. With ``doubtful``, the effect may only be invisible so far.
        conflict: Another party's change, which the latest undo has left alone.
        is_conflict_accepted: An operator has decided that this change stays.
        is_given_up: An operator has decided that the effect stays, although it should not.
        vouched_by: The operator who has confirmed that the effect is gone.
        undo_no: The undo's position among the saga's undos, from 1.
        ended: When the call has ended. A live step sets it only for a success.
        message: Why its undo has failed. In a history, else why its call has.
        left_out: Set if the step was carried without its arguments and result; the saga's histories have them.
    """

    tool: str
    call: StepContext
    args: JsonObject
    outcome: CallOutcome
    result: JsonObject | None = None
    answer: Text = Field(default="", exclude_if=not_, description="What it returned, if that was no confirmed success.")
    snapshot: OptionalSnapshot = None
    conflict: Conflict | None = Field(default=None, exclude_if=lambda conflict: conflict is None)
    stray_attempt: bool = Field(default=True, description="False only if no attempt can take effect late.")
    lost_attempt: bool = Field(
        default=False, exclude_if=lambda lost: not lost, description="No worker has reported the end of some attempt."
    )
    follows_lost_attempt: bool = Field(default=False, exclude=True, description="As that, before the last attempt.")
    partly_done: bool = Field(default=False, exclude_if=lambda partly: not partly)
    is_pause: bool = Field(default=False, exclude_if=not_, description="Its run has paused before its effect.")
    is_late: bool = Field(default=False, exclude_if=not_, description="It succeeded after its saga had given it up.")
    known_part: JsonObject | None = Field(
        default=None, exclude=True, description="The result of a failed call that may have had more of its effect."
    )
    has_removed_part: bool = Field(default=False, exclude_if=not_, description="An undo has removed the known part.")
    compensation: CompensationStatus = CompensationStatus.NONE
    check: UndoRecheck | None = Field(
        default=None, exclude_if=lambda check: check is None, description="The latest check that has begun."
    )
    watched_since: datetime | None = Field(
        default=None,
        exclude_if=lambda since: since is None,
        description="Only handed over: a step that is read from a history is watched from the start again.",
    )
    undo_lands_until: datetime | None = Field(
        default=None, exclude_if=lambda until: until is None, description="Until when an unanswered undo may land."
    )
    inner_keys: tuple[str, ...] = Field(
        default=(), exclude_if=not_, description="The keys with which its undos have called declared tools."
    )
    evidence: UndoEvidence = "returned"
    unclear_answer: Text = Field(default="", exclude_if=not_, description="What its undo returned, if that is unclear.")
    vouched_by: str = Field(default="", exclude_if=lambda operator: not operator)
    is_settled: bool = Field(default=False, exclude_if=not_, description="Its saga has ended with it as it is.")
    is_conflict_accepted: bool = Field(default=False, exclude_if=not_)
    is_given_up: bool = Field(default=False, exclude_if=not_)
    undo_no: int | None = None
    started: datetime | None = None
    ended: datetime | None = None
    undo_started: datetime | None = None
    undo_ended: datetime | None = None
    failed_undo: datetime | None = Field(
        default=None, description="When an undo was done that the provider later reverted."
    )
    probe: ProbeAnswer | None = Field(
        default=None,
        exclude_if=lambda answer: answer is None,
        description="What the provider said about a call without an answer.",
    )
    pending: PendingStep | None = Field(default=None, exclude_if=lambda pending: pending is None)
    message: Text = ""
    left_out: OptionalPayloadRef = None

    @model_validator(mode="after")
    def _with_todays_name(self) -> Self:
        tool = tool_of(self.tool, self.call)
        return self if tool == self.tool else self.changed(tool=tool)

    @property
    def no(self) -> int:
        """The step's number, from 1."""
        return self.call.step_no

    @property
    def name(self) -> StepName:
        """What identifies the step within its saga."""
        return StepName(self.no, self.tool)

    @property
    def is_left_by_operator(self) -> bool:
        """Whether an operator has decided to leave the step's effect in place."""
        return self.is_given_up or self.is_conflict_accepted

    @property
    def is_left(self) -> bool:
        """Whether the step's effect is left in place: by an operator's decision, or after an unclear undo."""
        return self.is_left_by_operator or self.compensation is CompensationStatus.UNCLEAR

    @property
    def is_unresolved(self) -> bool:
        """Whether the step may have an effect that neither its saga nor an operator has chosen to keep."""
        return self.in_effect and not self.is_settled and not self.is_left

    @property
    def in_effect(self) -> bool:
        """Whether the call ``may_be_in_effect``. A record does not know its tool, so this can be true of a read."""
        return may_be_in_effect(self.outcome, self.compensation)

    @property
    def showed_no_change(self) -> bool:
        """Whether the step was an update after which its object looked as before."""
        return self.snapshot is not None and (self.snapshot.changed_nothing or self.snapshot.showed_no_change)

    @property
    def verified(self) -> bool:
        """Whether the step is undone, and its probe no longer finds the effect."""
        return self.evidence == "verified" and self.compensation in NOTHING_LEFT

    def changed(self, **fields: object) -> Self:
        """Return a copy with other values for these fields."""
        return self.model_copy(update=fields)

    def reopened(self, **fields: object) -> Self:
        """Like ``changed``, for a step whose effect turns out to need attention. What was decided about it is void."""
        return self.changed(is_settled=False, is_conflict_accepted=False, is_given_up=False, vouched_by="", **fields)

    def report(self, *, may_be_running: bool) -> StepReport:
        """The step as a saga's report shows it."""
        return StepReport(
            no=self.no,
            key=self.call.step_key,
            agent=self.call.agent,
            tool=self.tool,
            # A history shows a call that is under way as unknown.
            outcome=None if may_be_running and self.ended is None else self.outcome,
            compensation=reported_compensation(self.compensation, has_removed_part=self.has_removed_part),
            undo_no=self.undo_no,
            verified=self.verified,
            vouched_by=self.vouched_by,
            resends=self.call.resends,
        )


def reported_compensation(status: CompensationStatus, *, has_removed_part: bool) -> CompensationStatus:
    """A step counts as undone if one undo has removed its known part, and the next has found nothing more."""
    return CompensationStatus.DONE if has_removed_part and status is CompensationStatus.NOOP else status


def merged_keys(known: Iterable[str], more: Iterable[str]) -> tuple[str, ...]:
    """The keys of both, in a fixed order, which a replay needs."""
    return tuple(sorted({*known, *more}))


def amounts_by_step(steps: Iterable[RecordedStep]) -> dict[int, dict[str, Money]]:
    """The money in the steps' results, by step number and field. It needs no tools, so any worker can replay it."""
    amounts: dict[int, dict[str, Money]] = {}
    for step in steps:
        for name, value in (step.result or {}).items():
            with suppress(ValidationError):
                amounts.setdefault(step.no, {})[name] = Money.model_validate(value)
    return amounts
