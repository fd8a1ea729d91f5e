"""The input of one run of a served graph, and how that run has ended."""

from datetime import timedelta
from typing import Self

from pydantic import Field
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError

from countermand.agents.chat.store import CHANGED_OUTSIDE, EXPIRED
from countermand.agents.chat.turn_io import ThreadState, TurnInput
from countermand.agents.messages import Message
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.model.workflow_helpers import missed_heartbeat
from countermand.saga.policy.limits import SessionPolicyState

MODEL_OUTAGE = "ModelOutage"
"""The failure of a run whose model is unavailable. Its saga is still open."""

TOO_MANY_REQUESTS = "the model's provider refuses every request with HTTP 429"
"""Begins the message of such a failure if a rate limit or a quota is its cause."""

INTERRUPT = "interrupt"
"""The approval rule for a graph's interrupts; also the tool name shown for an interrupt that is not about a call."""

LONGEST_RUN = timedelta(days=365)


class InterruptApprovalArgs(FrozenModel):
    """An interrupt of the graph, as a call for a person to decide. Its ``rule`` tells who may decide it."""

    tool: ToolDescriptor
    args: JsonObject
    rule: str = Field(default=INTERRUPT, exclude_if=lambda rule: rule == INTERRUPT)


class StaticBreakpoint(FrozenModel):
    """A stop at a static breakpoint. ``checkpoints`` identifies it: those of the graph and its stopped subgraphs."""

    checkpoints: tuple[str, ...]
    questions: tuple[InterruptApprovalArgs, ...]


class RunWaitConditions(FrozenModel):
    """What a stopped run is waiting for. It is empty if the run stopped because its worker is exiting.

    Attributes:
        approvals: The ids of its calls' requests for approval.
        pending: Its calls whose results come later.
        questions: The graph's own interrupts. One that asks for a review has an approval request for each call.
        breakpoint: The static breakpoint at which it has stopped, or may have stopped.
    """

    approvals: tuple[str, ...] = ()
    pending: tuple[PendingStep, ...] = ()
    questions: dict[str, tuple[InterruptApprovalArgs, ...]] = Field(default={})
    breakpoint: StaticBreakpoint | None = None


class GraphRunInput(FrozenModel):
    """A run of the graph for a turn.

    Attributes:
        name: Identifies the turn in its thread, even if an earlier conversation had the same id.
        client: The run's number within the saga, which accepts requests only from the latest run.
        checkpoint: Where the turn's last run has stopped. It is empty for the first run, and None after a loss.
        answers: The resume values for the previous run's interrupts.
        has_waited: Whether the run directly follows a wait.
        has_committed: Whether the run that was lost had asked for the commit, so that only its answer is missing.
        waits_for_model: Whether another run follows if the model is unavailable. If not, that error ends the saga.
    """

    turn: TurnInput
    name: str
    client: int = 0
    checkpoint: str | None = ""
    answers: JsonObject = Field(default={})
    has_waited: bool = False
    has_committed: bool = False
    waits_for_model: bool = True


class GraphRunOutput(FrozenModel):
    """What a turn has added to the conversation so far, and what its run has read.

    Attributes:
        is_complete: Whether the graph has reached its end, so that the next turn can continue its ``thread``.
        waits: None if the run was the turn's last.
    """

    messages: tuple[Message, ...] = ()
    thread: ThreadState = ThreadState()
    is_complete: bool = False
    waits: RunWaitConditions | None = None
    seen: SessionPolicyState = Field(default_factory=SessionPolicyState)


class RunFailure(FrozenModel):
    """Why a run has no output.

    Attributes:
        error_type: The type of the error that the run has raised; None if it was lost or cancelled.
        is_final: Whether it was cancelled, or has failed in a way that another run would too.
        retry_after: The pause that the model's provider has asked for.
    """

    message: str = "it was lost"
    error_type: str | None = None
    is_final: bool = False
    missed_heartbeat: bool = False
    retry_after: timedelta | None = None

    @classmethod
    def of(cls, error: ActivityError) -> Self:
        """Read the failure of a run's activity."""
        cause = error.cause
        if isinstance(cause, ApplicationError):
            return cls(
                message=cause.message,
                error_type=cause.type or "",
                is_final=cause.non_retryable,
                retry_after=cause.next_retry_delay,
            )
        is_cancelled = isinstance(cause, CancelledError)
        return cls(message=str(cause), is_final=is_cancelled, missed_heartbeat=missed_heartbeat(error))

    @property
    def explanation(self) -> str:
        """Why the graph could not be run. Customers see only the reasons that they can act on."""
        if self.message in {EXPIRED, CHANGED_OUTSIDE}:
            return self.message
        error = ApplicationError(self.message, type=self.error_type)
        return for_developer("the graph could not be run", as_one_line(str(error)))
