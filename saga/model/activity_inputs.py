"""Inputs and outputs of a step's activities: the wire format of calls, probes, prices and undos.

A ``snapshot`` holds what the saga read of the object that a call changes. ``left_out`` holds the digests of arguments
and a result that were too large to pass on.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from operator import not_
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter

from countermand.saga.model.pending import Pending
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import CauseKind, CompensationStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    CallOutcome,
    FrozenModel,
    JsonObject,
    OptionalPayloadRef,
    OptionalSnapshot,
    ProbeAnswer,
    StepContext,
    StoredModel,
    Text,
    UndoResult,
)

STEP = "step:"
"""Prefix of a saga's activity ids. Plain numbers are the SDK's ids for activities without one."""

STEP_ID = re.compile(rf"^{STEP}(?P<no>\d+)(?P<undo>:undo(?P<check>:check)?)?$")

REFUSED = "ToolRefused"
UNAVAILABLE = "ToolUnavailable"
"""The failure of an attempt whose outcome is unknown. Its detail is the ``FaultKind``."""

CONFLICT = "UndoConflict"
"""The failure of an undo that would have overwritten another party's change. Its detail is the ``Conflict``."""

NOT_LOST = "NotLost"
"""The failure of an activity with ``if_lost``, whose process can't rule out that it has received the previous one."""

CUT_OFF = "CutOff"
"""The failure of an attempt whose process is silent, which the run that takes its place reports. It may still run."""

NOT_CALLED = "not_called"
"""The detail of a ``REFUSED`` failure whose call has not reached its provider."""

PAUSED = "paused"
"""A further detail of such a failure, if its run has only paused."""

REQUEST_FAILED = "request_failed"
"""The detail of a ``REFUSED`` failure that was a ``RequestFailed``."""

BROKEN_CALLBACK = "broken_callback"
"""The detail of a ``REFUSED`` failure that was a ``BrokenCallback``."""

UndoEvidence = Literal["returned", "verified", "doubtful"]
"""The evidence that an effect is gone. ``returned``: its undo returned. ``verified``: its probe confirms it too.

``doubtful``: the call was done, but the undo or the probe did not find it. The provider may not show it yet.
"""

_TEXT = TypeAdapter[str](Text)

_Unfinished = Annotated[Pending | None, Field(exclude_if=lambda pending: pending is None)]
"""Set if the provider has not finished; the other fields then say nothing about the effect."""

RESERVE_LIMIT = "countermand_reserve_limit"
"""The tool of the step that counts a purchase against its tenant's daily limit.

It has no effect at a provider, so notices, summaries and previews leave it out.
"""


class InnerCallRules(StoredModel):
    """What decides about the declared reads that a call's code calls, as it was when the call was admitted."""

    policy: Policy = Field(default_factory=Policy)
    is_tainted: bool = False
    has_read: bool = Field(default=False, exclude_if=not_)


class InnerVerdict(FrozenModel):
    """The verdict on such a call. ``args`` is a digest, and only release 0.6 has verdicts without a ``refusal``."""

    tool: str
    args: str
    rule: str
    refusal: str = ""


INNER_VERDICTS = "inner_verdicts"
"""The key of an attempt's verdicts in a detail of its failure."""

DEFAULT_RULES = InnerCallRules()


class StepInput(FrozenModel):
    """The input of a forward call, a read or a probe. With ``left_out``, a probe reads the rest from the history.

    Attributes:
        repeated: An earlier attempt got no response, and may still take effect.
        sending: For a call on the queue of a single process, how many activities it has had before this one.
        if_lost: The call must be made only if that process has not received the previous one of those activities.
        has_rate_slot: The saga has waited for the slot that an earlier activity reserved at the rate limit.
        recovering: What the probe finds replaces the call's lost response.
        accepts_unchanged: An update counts as landed if its object has had the intended values all along.
    """

    call: StepContext
    args: JsonObject
    snapshot: OptionalSnapshot = None
    left_out: OptionalPayloadRef = None
    repeated: bool = False
    sending: int = Field(default=0, exclude_if=not_)
    if_lost: bool = Field(default=False, exclude_if=not_)
    has_rate_slot: bool = Field(default=False, exclude_if=not_)
    recovering: bool = Field(default=False, exclude_if=not_)
    accepts_unchanged: bool = Field(default=False, exclude_if=not_)
    inner_rules: InnerCallRules = Field(default=DEFAULT_RULES, exclude_if=lambda rules: rules == DEFAULT_RULES)


class CallFailure(FrozenModel):
    """Why a call that returned a response did not succeed. With the outcome ``unknown``, its undo runs.

    ``busy``: the attempt has had no effect, and a later one may succeed. ``retry_after``: the provider's delay, if any.
    ``rate_slot_in``: the call was not made, and has reserved the slot of its rate limit that comes after this time.
    """

    message: Text
    outcome: CallOutcome = CallOutcome.UNKNOWN
    kind: CauseKind = CauseKind.REFUSED
    busy: bool = False
    retry_after: timedelta | None = None
    rate_slot_in: timedelta | None = Field(default=None, exclude_if=not_)

    @property
    def partly_done(self) -> bool:
        """Whether the call may have had only part of its effect, so that a probe can't prove it complete."""
        # With the kind ``limit``, the call was complete, and only its result could not be stored, say for its size.
        return self.outcome is CallOutcome.UNKNOWN and self.kind is not CauseKind.LIMIT


class StepOutput(StoredModel):
    """The response to a forward call."""

    result: JsonObject | None
    snapshot: OptionalSnapshot = None
    pending: _Unfinished = None
    failure: CallFailure | None = Field(default=None, exclude_if=lambda failure: failure is None)
    inner_verdicts: tuple[InnerVerdict, ...] = Field(default=(), exclude_if=not_)


class UndoRecheck(FrozenModel):
    """A repetition of an undo, for an effect that has arrived, or has become visible, since the undo before it.

    Attributes:
        no: Its position among the step's rechecks, from 1.
        is_last: Whether it began after the time in which an effect can arrive or be hidden.
        was_undone: Whether an earlier undo or recheck had an effect.
        key_suffix: What tells its idempotency key from that of the step's first undo.
        unclear_answer: That of the ``UndoOutput`` before it.
    """

    no: int = 1
    is_last: bool = True
    was_undone: bool = False
    key_suffix: str = ""
    unclear_answer: Text = Field(default="", exclude_if=not_)


class UndoInput(FrozenModel):
    """The input of a compensation; ``result`` is None when the forward call's outcome is unknown.

    Where ``left_out`` is set, the compensation reads arguments and result from the saga's histories. In a history,
    ``before_resend`` tells the undo of a partial effect from a rollback's, which may have the same key. With
    ``is_forced``, an operator has overruled the tool's ``undoable``. For an undo that needs its locks, ``lands_within``
    tells the reader of a history for how long an unanswered attempt may still run and land. With ``must_show``, the
    call is older than its tool's ``visible_within``. ``reverted_at`` is the part of the undo's key that tells it from
    one which the provider has failed.
    """

    tool: str
    call: StepContext
    args: JsonObject
    result: JsonObject | None
    snapshot: OptionalSnapshot = None
    left_out: OptionalPayloadRef = None
    check: UndoRecheck | None = Field(default=None, exclude_if=lambda check: check is None)
    before_resend: bool = Field(default=False, exclude_if=not_)
    is_forced: bool = Field(default=False, exclude_if=not_)
    must_show: bool = Field(default=False, exclude_if=not_)
    lands_within: timedelta = Field(default=timedelta(), exclude_if=not_)
    reverted_at: datetime | None = Field(default=None, exclude_if=not_)

    @property
    def is_last_recheck(self) -> bool:
        """Whether no recheck follows this undo, whatever it finds."""
        return self.check is not None and self.check.is_last


class UndoOutput(UndoResult):
    """The result of a compensation.

    Attributes:
        was_partial: It has found only a part of the call's effect.
        inner_keys: The keys with which it has called declared tools.
        unclear_answer: What it has returned, if that may report a failure, and no probe has verified the undo.
    """

    pending: _Unfinished = None
    evidence: UndoEvidence = "returned"
    was_partial: bool = Field(default=False, exclude_if=not_)
    inner_keys: tuple[str, ...] = Field(default=(), exclude_if=not_)
    unclear_answer: Text = Field(default="", exclude_if=not_)

    def status_after(self, check: UndoRecheck | None) -> CompensationStatus:
        """The status in which it leaves a finished undo. ``check`` is set if it was a recheck."""
        if self.unclear_answer:
            return CompensationStatus.UNCLEAR
        # A recheck that finds nothing must not hide that an earlier undo has removed an effect.
        was_undone = self.effective or (check is not None and check.was_undone)
        return CompensationStatus.DONE if was_undone else CompensationStatus.NOOP


class ProbeOutput(FrozenModel):
    """A probe's answer, with the forward call's result if it landed and the result is not too large.

    ``too_early``: the answer is unknown only because the worker has an attempt that may still take effect.
    ``attempt_runs``: that attempt's code has not even returned yet.
    ``is_unchanged``: the call is an update, and its object has had the intended values all along.
    ``matches``: the digests of the new ids, if the probe has returned ``Matches``.
    ``duplicates``: two of their records, if a call that was resent has several.
    """

    answer: ProbeAnswer
    result: JsonObject | None = None
    snapshot: OptionalSnapshot = None
    pending: _Unfinished = None
    failure: str = Field(default="", exclude_if=lambda failure: not failure)
    matches: tuple[str, ...] = Field(default=(), exclude_if=not_)
    duplicates: tuple[JsonObject, ...] = Field(default=(), exclude_if=not_)
    too_early: bool = Field(default=False, exclude_if=lambda early: not early)
    attempt_runs: bool = Field(default=False, exclude_if=lambda runs: not runs)
    is_unchanged: bool = Field(default=False, exclude_if=not_)


def answer_as_detail(answer: str) -> JsonObject:
    """The detail by which an attempt's failure carries its answer. One without words is an answer too."""
    return {"answer": _TEXT.validate_python(answer) or "nothing"}


def answer_in(details: Iterable[object]) -> str:
    """The answer in the details of an attempt's failure; empty unless that was a ``DoubtfulAnswer``."""
    for detail in details:
        match detail:
            case {"answer": str(answer)}:
                return answer
            case _:
                pass
    return ""


def locks_name(tool: ToolSpec) -> str:
    """The type of the activity that runs the function in a tool's ``locks``."""
    return f"{tool.name}.locks"


def owns_name(tool: ToolSpec) -> str:
    """The type of the activity that runs a tool's ``owns``."""
    return f"{tool.name}.owns"


def undo_activity_name(tool: ToolSpec) -> str:
    """The activity type of a tool's undo.

    Histories record it, so it does not contain the name of the undo's function, which a release may change.
    """
    return f"{tool.name}.undo"


def undoable_name(tool: ToolSpec) -> str:
    """The type of the activity that asks whether a call may still be undone."""
    return f"{tool.name}.undoable"


def probe_name(tool: ToolSpec) -> str:
    """The activity type of a tool's probe."""
    return f"{tool.name}.probe"


class PreviewInput(FrozenModel):
    """Names a committed step, whose undo is to be previewed. The saga's record has the rest."""

    tool: str
    saga_id: str
    execution: str
    step_no: int


def preview_name(tool_name: str) -> str:
    """The type of the activity that previews the undo of a committed call."""
    return f"{tool_name}.preview"


def group_preview_name(tool_name: str) -> str:
    """The type of the activity that does so for several calls of a tool."""
    return f"{tool_name}.preview_group"


def read_name(tool: ToolSpec) -> str:
    """The type of the activity that reads the object of a call before it is made."""
    return f"{tool.name}.read"


def price_name(tool: ToolSpec) -> str:
    """The activity type of a tool's price."""
    return f"{tool.name}.price"
