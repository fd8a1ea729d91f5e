"""Rolls back a saga whose own workflow was terminated or timed out, from the steps in its history."""

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.executor import Executor
from countermand.saga.execution.resets import reset_since
from countermand.saga.execution.step import Step
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import Cause, CauseKind, SagaReport, SagaState
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import Frozen, SagaOptions


class RecoveryInput(Frozen):
    """A saga without a running workflow, and the steps that its histories record."""

    saga_id: str
    reason: str
    closed_as: str = Field(description="The status of the saga's workflow, in lower case.")
    found: SagaState = Field(description="The saga's state when its workflow closed.")
    run_id: str = Field(
        default="",
        description="The newest run of the saga's workflow when its histories were read.",
    )
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    planned_irreversible: int | None = None
    options: SagaOptions = SagaOptions()


@workflow.defn(name="RecoverySaga")
class RecoverySaga:
    """Undoes the steps under the same idempotency keys as the saga itself, so that nothing is undone twice."""

    @workflow.init
    def __init__(self, start: RecoveryInput) -> None:
        steps = [Step.of(step, served_tools()) for step in start.steps]
        self._saga = Executor(start.options, recovered=(start.saga_id, steps))
        self._saga.expect_irreversible(start.planned_irreversible)
        self._saga.journal.record_recovery(start.closed_as, start.found)
        self._saga.journal.record_recovered_steps(steps)

    @workflow.run
    async def run(self, start: RecoveryInput) -> SagaReport:
        """Roll the saga back; returns its ledger.

        Raises:
            ApplicationError: The saga was reset after its histories were read. Its new run may have committed.
        """
        if start.run_id and await reset_since(start.saga_id, start.run_id):
            raise ApplicationError(
                f"{start.saga_id} was reset: nothing was undone", type="SagaReset", non_retryable=True
            )
        return await self._saga.rollback(Cause(kind=CauseKind.TERMINATED, message=start.reason))

    @workflow.query(name="countermand.status")
    def status(self) -> SagaReport:
        """The current ledger."""
        return self._saga.report()
