"""A saga in the memory of its workflow: what the parts of the executor share while it runs.

The step runner, the rollback and the undos all work on one ``LiveSaga``. A later segment builds its own from the
recorded steps, and so runs the same undos.
"""

from collections.abc import Sequence
from datetime import datetime
from functools import partial

from temporalio import workflow

from countermand.saga.execution.audit_journal import AuditJournal
from countermand.saga.execution.metrics import record_saga_metrics
from countermand.saga.execution.size_limits import repeated_steps, slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_locks import StepLocks
from countermand.saga.history.runs import ClosedSaga, FailedCall
from countermand.saga.history.temporal_queries import publish_state
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import SagaFailed
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.pending import StepCompletion
from countermand.saga.model.reports import (
    LASTING,
    UNFINISHED,
    CauseKind,
    CompensationStatus,
    PendingStep,
    RollbackCause,
    SagaReport,
    SagaState,
)
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject, Principal, SagaOptions, StepContext
from countermand.saga.model.workflow_helpers import next_segment

_RECORD_BYTES = 128_000
"""The record's budget for arguments and results. The append activity reads the rest from the history."""

_SAID_CHARACTERS = 4_000
_FAILED_CALLS = 100

_GIVING_UP = {CauseKind.ABORTED, CauseKind.ERROR, CauseKind.NOT_COMMITTED, CauseKind.REFUSED, CauseKind.NO_EFFECT}
"""The causes with which an agent's run ends when it gives up."""


class LiveSaga:
    """A saga's steps in the order of their start, its state, and the cause that failed it.

    Args:
        saga_id: The saga's id, from which its idempotency keys are derived.
        steps: The steps taken over from another workflow, if any.
        options: How the saga runs.
        principal: On whose behalf it runs.

    Attributes:
        failure: The first cause that has failed the saga. From then on it can only be rolled back.
        continues_kept: The saga continues a run whose earlier calls another saga has kept.
        undeclared: The tools that have run outside the saga, and that no rollback undoes.
        response: What a repeat of the saga's request returns.
        thread: The thread or the conversation in which the saga runs.
        said: The words of the saga's request, by which a search finds it.
        four_eyes: Whether a job that revokes the saga needs the confirmation of a second person.
    """

    def __init__(self, saga_id: str, steps: list[SagaStep], options: SagaOptions, principal: Principal) -> None:
        self.saga_id = saga_id
        self.steps = steps
        self.options = options
        self.principal = principal
        self.journal = AuditJournal(saga_id, principal)
        self.locks = StepLocks()
        self.state = SagaState.OPEN
        self.failure: RollbackCause | None = None
        self.continues_kept = any(step.call.continues_kept for step in steps)
        self.undeclared = tuple(sorted({tool for step in steps for tool in step.call.undeclared}))
        self.response: JsonObject = {}
        self.thread = ""
        self.said = ""
        self.four_eyes = False
        self.started = workflow.info().workflow_start_time
        self._entered: datetime | None = None
        self._rollback_began: datetime | None = None

    @property
    def pending(self) -> tuple[PendingStep, ...]:
        """The calls and undos that the saga waits for."""
        # An undo that is overdue keeps its poll schedule, only to accept a late completion.
        waits = [
            step.polling.pending
            for step in self.steps
            if step.polling and step.record.compensation is not CompensationStatus.FAILED
        ]
        recoveries = [step.forward.recovery for step in self.steps if step.forward.recovery]
        return (*waits, *recoveries)

    @property
    def pivoted(self) -> bool:
        """Whether an irreversible step had, or may have had, its effect: from then on the saga only goes forward."""
        return any(step.irreversible and step.outcome in {CallOutcome.DONE, CallOutcome.UNKNOWN} for step in self.steps)

    @property
    def is_cancelled_before_pivot(self) -> bool:
        """Whether the workflow was cancelled while the saga can still be undone. No irreversible call may start then.

        The cancel may arrive together with the end of a step's wait, before the rollback has stopped that step.
        """
        return not self.pivoted and workflow.cancellation_reason() is not None

    @property
    def state_once_undone(self) -> SagaState:
        """The saga's state once its steps are undone. The calls of a kept run, and of undeclared tools, remain."""
        has_other_effects = self.continues_kept or self.undeclared_effects
        return SagaState.PARTLY_COMPENSATED if has_other_effects else SagaState.COMPENSATED

    @property
    def undeclared_effects(self) -> tuple[str, ...]:
        """The undeclared tools, as far as they count for the saga's state. In a history of 0.6, they don't."""
        return self.undeclared if self.undeclared and workflow.patched("undeclared-effects") else ()

    def fail(self, cause: RollbackCause) -> SagaFailed:
        """Fail the saga: it takes no further steps and can only be rolled back. The first cause is kept.

        Returns:
            The error for a caller that has to be stopped.
        """
        if self.failure is None:
            self.undeclared = tuple(sorted({*self.undeclared, *cause.undeclared}))
            self.failure = cause.model_copy(update={"undeclared": self.undeclared})
        return SagaFailed(self.failure)

    def retract(self, step: SagaStep, completion: StepCompletion) -> None:
        """Fail the saga, because a call that it has built on is reported as failed, as when a transfer is returned."""
        step.forward.attribute_to(f"operator:{completion.by}")
        step.record_pending_failure(completion.failure)
        # Webhooks can arrive in any order, so neither report proves how the call has ended.
        step.forward.revise_outcome(CallOutcome.UNKNOWN)
        self.journal.record_revised_outcome(step)
        message = f"{step.tool.name}: it was reported as done, and then as failed: {completion.failure}"
        self.fail(RollbackCause(kind=CauseKind.UNKNOWN, step_no=step.no, message=message))

    def keep(self, finished: Sequence[SagaStep], cause: RollbackCause) -> None:
        """Record that these steps stay in effect, although the saga failed with this cause."""
        self.failure = cause.model_copy(update={"kept": True})
        for step in finished:
            step.undo.keep_effect()

    def add_orphans(self, orphans: list[SagaStep]) -> None:
        """Take over the steps that runs before a reset made, and that this run did not repeat."""
        self.journal.record_recovered_steps(orphans)
        self.steps[:] = sorted([*self.steps, *orphans], key=lambda step: step.no)

    def enter(self, state: SagaState) -> None:
        """Publish a new state of the saga, and count a final one in the metrics."""
        self.publish(state)
        if state is SagaState.COMPENSATING:
            self._rollback_began = workflow.now()
        elif state not in UNFINISHED:
            record_saga_metrics(state, self._rollback_began)

    def publish(self, state: SagaState) -> None:
        """Change the saga's state, and put it into the search attributes."""
        self.state = state
        self._entered = workflow.now()
        publish_state(self.options, state, self.principal)

    def release_finished(self) -> None:
        """Release the locks that no undo needs any more."""
        is_lasting = self.state in LASTING
        self.locks.release(step for step in self.steps if is_lasting or not step.is_residual)
        for step in self.steps:
            self.locks.release_probe_lock(step)

    async def seal(self, report: SagaReport, *, decided: datetime | None = None) -> None:
        """Write the audit entries so far, and the saga's record. By default it dates from the last change of state."""
        # Of two records, the one that was decided later counts. With the present time, the record of a saga's own
        # workflow could replace that of the next segment, which may have ended meanwhile.
        await self.journal.close(report, partial(self._record, report, decided or self._entered or workflow.now()))
        await self.locks.flush()

    def _record(self, report: SagaReport, decided: datetime) -> ClosedSaga | None:
        """Build the saga's record; None if it only read or committed no effect, and nobody would look for it."""
        # A duplicate step only has the result of an earlier call (``once_per``), so no revocation may undo it.
        effects = [
            step
            for step in self.steps
            if step.tool.effect is not EffectKind.READ and not (step.once_per.is_duplicate or step.record.is_pause)
        ]
        # A saga that has only got earlier results needs a record, or "the last order" would be the one before it.
        has_repeat = report.state in LASTING and any(step.was_done_before for step in self.steps)
        # A ``once_per`` claim needs a record even without an effect, because the claim is deleted with the record.
        leaves_something = any(step.may_be_in_effect or step.once_per.claims for step in effects)
        origin = None
        if not has_repeat and (not effects or (report.state is SagaState.COMMITTED and not leaves_something)):
            # Each line of a batch is an order. A message in a conversation is one only if it has led to a call.
            if not self.said or (self.thread and not effects):
                return None
            origin = self._origin()
            effects = []

        return ClosedSaga(
            id=self.saga_id,
            state=report.state,
            cause=report.cause,
            failed_tool=self._failed_tool(report.cause) if report.cause else None,
            residuals=report.residuals,
            replacements=report.replacements,
            steps=slim(map(self._for_record, effects), _RECORD_BYTES),
            started=self.started,
            decided=decided,
            options=self.options,
            request=workflow.memo_value(REQUEST, ""),
            answer=self.response,
            repeated=repeated_steps(self.steps),
            thread=self.thread,
            four_eyes=self.four_eyes,
            is_resumed=next_segment().no > 1,
            said=self.said[:_SAID_CHARACTERS],
            failed_calls=self._failed_calls()[-_FAILED_CALLS:],
            origin=origin,
        )

    def _origin(self) -> StepContext:
        """What a first step would say about the saga."""
        return StepContext(
            saga_id=self.saga_id,
            step_no=1,
            key="",
            execution=next_segment().saga.execution,
            principal=self.principal,
            undeclared=self.undeclared,
        )

    def _failed_calls(self) -> tuple[FailedCall, ...]:
        """The calls that have failed by themselves."""
        return tuple(
            FailedCall(step.tool.name, step.no, as_one_line(without_detail(failure.message)))
            for step in self.steps
            if (failure := step.forward.failure)
            and failure.kind is not CauseKind.CANCELLED
            and not step.record.is_pause
        )

    def _for_record(self, step: SagaStep) -> RecordedStep:
        """A step with all undeclared tools, also those that ran after it. A revocation knows only the steps."""
        call = step.call.model_copy(update={"undeclared": self.undeclared_effects})
        return step.recorded().model_copy(update={"call": call})

    def _failed_tool(self, cause: RollbackCause) -> str | None:
        """The name of the tool whose call has caused the rollback, if any has."""
        if cause.step_no:
            failed = [step.tool.name for step in self.steps if step.no == cause.step_no]
        elif cause.kind in _GIVING_UP:
            # An agent that gives up after a refusal names no step, so the last call that failed by itself is blamed.
            failed = [call.tool for call in self._failed_calls()]
        else:
            return None
        return failed[-1] if failed else None
