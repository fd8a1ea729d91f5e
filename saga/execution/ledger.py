"""The saga's ledger: what the parts of the executor share while the saga runs."""

from datetime import datetime
from functools import partial

from temporalio import workflow

from countermand.saga.execution.completion_handler import CompletionHandler
from countermand.saga.execution.journal import Journal
from countermand.saga.execution.metrics import measure_ending
from countermand.saga.execution.slim_steps import repeated_steps, slim
from countermand.saga.execution.step import Step
from countermand.saga.execution.step_locks import StepLocks
from countermand.saga.history.closed import ClosedSaga
from countermand.saga.history.search_attributes import publish_state
from countermand.saga.model.errors import SagaFailed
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
from countermand.saga.model.workflow_ids import REQUEST

_RECORD_BYTES = 128_000
"""Of arguments and results in the append's input, which also has the entries; it reads the others from history."""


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
        self.undeclared: tuple[str, ...] = ()
        self.answer: JsonObject = {}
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
        """None if the saga only read, or committed no effect. A claim needs a record, and is deleted with it."""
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
