"""The saga's ledger: what the parts of the executor share while the saga runs."""

from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.signatures import NOT_SIGNED, is_signed
from countermand.saga.execution.journal import Journal, repeated_steps, slim
from countermand.saga.execution.step import Step, Wait
from countermand.saga.execution.step_locks import StepLocks
from countermand.saga.history.requests import publish_state
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.errors import SagaFailed
from countermand.saga.model.ids import REQUEST
from countermand.saga.model.pending import COMPLETE, Completion, Delivery, step_of
from countermand.saga.model.reports import (
    UNFINISHED,
    Cause,
    CauseKind,
    Compensation,
    PendingStep,
    SagaReport,
    SagaState,
)
from countermand.saga.model.types import Effect, JsonObject, Outcome, Principal, SagaOptions

_RECORD_BYTES = 128_000
"""The record's budget for arguments and results. The append activity reads the rest from the history."""

NOT_YET, NOT_AWAITED, INVALID = "NotYet", "NotAwaited", "InvalidCompletion"
"""Why a completion is rejected: its step is busy, does not wait for it, or will never take it."""

_MAX_HINTS = 200
"""How many hints (completions with status ``changed``) a workflow accepts, so that they can't fill its history."""


class Ledger:
    """A saga's steps in the order of their start, its state, and the cause that failed it.

    Args:
        saga_id: The saga's id; every idempotency key begins with it.
        steps: The steps taken over from another workflow, if any.
        options: How the saga runs.
        principal: On whose behalf it runs.
    """

    def __init__(self, saga_id: str, steps: list[Step], options: SagaOptions, principal: Principal) -> None:
        self.saga_id = saga_id
        self.steps = steps
        self.options = options
        self.principal = principal
        self.journal = Journal(saga_id, principal)
        self.locks = StepLocks()
        self.state = SagaState.OPEN
        self.planned_irreversible: int | None = None
        self.failure: Cause | None = None
        self.continues_kept = False
        self.undeclared: tuple[str, ...] = ()
        self.answer: JsonObject = {}
        self.thread = ""
        self.four_eyes = False
        self._entered: datetime | None = None
        self._rollback_began: datetime | None = None
        CompletionHandler(lambda: self.steps, options.approver).register()

    @property
    def pending(self) -> tuple[PendingStep, ...]:
        """The calls and undos that the saga waits for."""
        return tuple(
            step.wait.pending for step in self.steps if step.wait and step.compensation is not Compensation.FAILED
        )

    @property
    def pivoted(self) -> bool:
        """Whether an irreversible step had, or may have had, its effect: from then on the saga only goes forward."""
        return any(step.irreversible and step.outcome in {Outcome.DONE, Outcome.UNKNOWN} for step in self.steps)

    def fail(self, cause: Cause) -> SagaFailed:
        """Fail the saga: it takes no further steps and can only be rolled back. The first cause is kept.

        Returns:
            The error for a caller that has to be stopped.
        """
        self.failure = self.failure or cause.model_copy(update={"undeclared": self.undeclared or cause.undeclared})
        return SagaFailed(self.failure)

    def enter(self, state: SagaState) -> None:
        """Change the saga's state."""
        self.state, self._entered = state, workflow.now()
        publish_state(self.options, state, self.principal)
        if state is SagaState.COMPENSATING:
            self._rollback_began = workflow.now()
        elif state not in UNFINISHED:
            measure_ending(state, self._rollback_began)

    async def close(self, report: SagaReport) -> None:
        """Write the audit entries so far, and the saga's record."""
        await self.journal.close(report, partial(self._record, report))

    def _record(self, report: SagaReport) -> ClosedSaga | None:
        """Build the saga's record, or return None if the saga only read or committed no effect.

        A ``once_per`` claim needs a record, and is deleted with it.
        """
        effects = [step for step in self.steps if step.tool.effect is not Effect.READ and not step.repeated]
        if not any(report.state is not SagaState.COMMITTED or step.may_be_in_effect or step.claims for step in effects):
            return None
        return ClosedSaga(
            id=self.saga_id,
            state=report.state,
            cause=report.cause,
            failed_tool=self._failed_tool(report.cause) if report.cause else None,
            residuals=report.residuals,
            steps=slim((step.recorded() for step in effects), _RECORD_BYTES),
            started=workflow.info().workflow_start_time,
            # Not now: the workflow that took over its residuals may have ended meanwhile.
            decided=self._entered or workflow.now(),
            options=self.options,
            request=workflow.memo_value(REQUEST, ""),
            answer=self.answer,
            repeated=repeated_steps(self.steps),
            thread=self.thread,
            four_eyes=self.four_eyes,
        )

    def _failed_tool(self, cause: Cause) -> str | None:
        # An agent that gives up after a refusal names no step.
        by_agent = {CauseKind.ABORTED, CauseKind.ERROR, CauseKind.NOT_COMMITTED, CauseKind.REFUSED, CauseKind.NO_EFFECT}
        gave_up = not cause.step_no and cause.kind in by_agent
        failed = [
            step
            for step in self.steps
            if step.no == cause.step_no or (gave_up and step.failure and step.failure.kind is not CauseKind.CANCELLED)
        ]
        return failed[-1].tool.name if failed else None


# Takes completions in whichever workflow waits for a step. One that it rejects leaves no event.


def check_signature(completion: Completion, approver: str) -> None:
    """Raise ``ApplicationError`` unless a completion is signed as its saga requires. A hint decides nothing."""
    if completion.status != "changed" and not is_signed(completion.signed_content(), completion.signature, approver):
        raise ApplicationError(f"{NOT_SIGNED} 'countermand saga complete'", type=INVALID, non_retryable=True)


def check_reference(completion: Completion, reference: str | None) -> None:
    """Raise ``ApplicationError`` if a completion's provider reference differs from its step's."""
    if reference is not None and completion.reference not in {None, reference}:
        message = f"{completion.key} has another reference than {completion.reference!r}"
        raise ApplicationError(message, type=INVALID, non_retryable=True)


class CompletionHandler:
    """Handles the update ``countermand.complete``, which reports on a pending call or undo."""

    def __init__(self, steps: Callable[[], Sequence[Step]], approver: str) -> None:
        self._steps, self._approver, self._hints = steps, approver, 0

    def register(self) -> None:
        """Serve the update from now on."""
        workflow.set_update_handler(COMPLETE, self._complete, validator=self._check)

    def _complete(self, delivery: Delivery) -> bool:
        step, wait = self._awaiting(delivery.completion)
        if delivery.completion.status == "changed":
            wait.hinted = True
            self._hints += 1
        else:
            wait.delivery, wait.listening = delivery, False
        if wait.pending.undo:
            # After its deadline, it was left to a person.
            step.compensation = Compensation.PENDING
        return True

    def _check(self, delivery: Delivery) -> None:
        check_signature(delivery.completion, self._approver)
        check_reference(delivery.completion, self._awaiting(delivery.completion)[1].pending.reference)

    def _awaiting(self, completion: Completion) -> tuple[Step, Wait]:
        step = next((step for step in self._steps() if step.call.step_key == str(step_of(completion))), None)
        if step is not None and (completion.status != "changed" or self._hints < _MAX_HINTS):
            if step.wait and step.wait.listening and step.wait.pending.key == completion.key:
                return step, step.wait
            running = step.task is not None and not step.task.done()
            if step.compensation is Compensation.PENDING if completion.undo else running:
                raise ApplicationError("its step is busy", type=NOT_YET)
        raise ApplicationError("its step does not wait for it", type=NOT_AWAITED)


# The metrics of sagas, by Temporal's meter, which records nothing while a history is replayed.


def measure_ending(state: SagaState, rollback_began: datetime | None) -> None:
    """Count a saga that has ended, and measure its rollback."""
    meter = workflow.metric_meter().with_additional_attributes({"state": state})
    meter.create_counter("countermand_sagas", "Sagas that have ended, by state.").add(1)
    if rollback_began is not None:
        rollback = meter.create_histogram_timedelta("countermand_rollback", "From the first undo to the saga's end.")
        rollback.record(workflow.now() - rollback_began)


def count_undo(step: Step) -> None:
    """Count an undo by its outcome: ``done``, ``noop``, ``failed``, or ``pending`` if it is left to heal."""
    undos = workflow.metric_meter().create_counter("countermand_undos", "Undos that have ended, by tool and outcome.")
    undos.add(1, {"tool": step.tool.name, "outcome": step.compensation})
