"""The events of a saga's ledger. They state what has happened, and ``fold.py`` computes the saga for readers.

A running workflow does not use the fold: it changes its steps itself (``saga/execution/step_state.py``). ``Sealed`` and
``HandedOver`` carry those steps whole, and replace what the fold has computed so far.

A ledger has numbered segments, and one workflow writes each. Segment 0 is the saga's own workflow::

    segment 0    CallSent 1, CallEnded 1, CallSent 2, CallEnded 2, UndoSent 2, UndoEnded 2, Sealed
    segment 1    HandedOver, Decided, UndoSent 1, UndoEnded 1, Sealed, Concluded, Closed
"""

from dataclasses import dataclass
from datetime import datetime

from countermand.saga.ledger.decisions import ResidualDecisionResult
from countermand.saga.ledger.handover import Handover
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.activity_inputs import ProbeOutput, StepInput, StepOutput, UndoInput, UndoOutput
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.pending import ValidatedCompletion
from countermand.saga.model.reports import ReplacedCall, Residual, RollbackCause, SagaReport, SagaState

# How an activity ends without an output.


@dataclass(frozen=True)
class NotTaken:
    """No process has taken the activity, so it has done nothing."""


@dataclass(frozen=True)
class NoAnswer:
    """The activity was cancelled, or has timed out. Then its worker ``is_lost``, and may still be running it."""

    is_lost: bool


@dataclass(frozen=True)
class Raised:
    """The activity has raised an error. If that ``is_final``, no retry would help.

    With ``is_reverted``, the provider has failed a request that it had accepted. With an ``answer``, the tool has
    returned that, and nothing has confirmed it as a success. With ``is_pause``, its run has only paused.
    """

    message: str
    is_refusal: bool = False
    is_final: bool = False
    is_reverted: bool = False
    is_pause: bool = False
    answer: str = ""
    conflict: Conflict | None = None


NoOutput = NotTaken | NoAnswer | Raised


# What happens to one step.


@dataclass(frozen=True)
class CallSent:
    """An attempt at a call was scheduled."""

    at: datetime
    step: StepName
    given: StepInput


@dataclass(frozen=True)
class CallEnded:
    """That attempt has ended."""

    at: datetime
    step: StepName
    given: StepInput
    end: StepOutput | NoOutput


@dataclass(frozen=True)
class Probed:
    """A probe has answered."""

    at: datetime
    step: StepName
    output: ProbeOutput


@dataclass(frozen=True)
class UndoSent:
    """An undo, a recheck or a poll of a pending undo was scheduled."""

    at: datetime
    step: StepName
    given: UndoInput


@dataclass(frozen=True)
class UndoEnded:
    """That undo has ended."""

    at: datetime
    step: StepName
    given: UndoInput
    end: UndoOutput | NoOutput


@dataclass(frozen=True)
class UndoUnanswered:
    """An undo that needs its locks has had no response, so its request may land until then."""

    at: datetime
    step: StepName
    lands_until: datetime


@dataclass(frozen=True)
class Reported:
    """A webhook or an operator has reported how a pending call or undo has ended."""

    at: datetime
    step: StepName
    received: ValidatedCompletion


# What happens to the saga.


@dataclass(frozen=True)
class HandedOver:
    """A segment has begun."""

    at: datetime
    handover: Handover


@dataclass(frozen=True)
class Reopened:
    """A late result, a completion or a provider's listing has shown that these steps have effects after all.

    So has a run that resumes the saga, and takes its steps over.
    """

    at: datetime
    steps: tuple[RecordedStep, ...]


@dataclass(frozen=True)
class Decided:
    """An operator's decision was answered."""

    at: datetime
    result: ResidualDecisionResult


@dataclass(frozen=True)
class Sealed:
    """A writer has submitted the saga's record, with the steps as it knew them."""

    at: datetime
    state: SagaState
    cause: RollbackCause | None
    residuals: tuple[Residual, ...]
    replacements: tuple[ReplacedCall, ...]
    steps: tuple[RecordedStep, ...]


@dataclass(frozen=True)
class Concluded:
    """A writer has given its report."""

    at: datetime
    report: SagaReport


@dataclass(frozen=True)
class Closed:
    """A segment has ended, and has left no work. ``state`` is None for a saga that publishes none."""

    at: datetime
    state: SagaState | None


StepEvent = CallSent | CallEnded | Probed | UndoSent | UndoEnded | UndoUnanswered | Reported
Event = StepEvent | HandedOver | Reopened | Decided | Sealed | Concluded | Closed
