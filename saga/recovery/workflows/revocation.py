"""Undoes a committed saga: its compensations in reverse order, under the same idempotency keys."""

from contextlib import suppress

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import FailureError

from countermand.saga.audit.entries import Actor
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.residuals import SETTLED
from countermand.saga.execution.step import Step
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import Cause, CauseKind, SagaReport
from countermand.saga.model.serving import served_tools
from countermand.saga.model.types import Frozen, SagaOptions


class RevokeInput(Frozen):
    """A committed saga, who requested its revocation, and why."""

    saga_id: str
    by: str = Field(description="Identifies the request: a repeated one has the same value.")
    actor: Actor = Field(description="The person, as the audit log names people.")
    reason: str
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    options: SagaOptions = SagaOptions()


@workflow.defn(name="RevokeSaga")
class RevokeSaga:
    """Undoes a committed saga; its irreversible steps are reported as residuals."""

    @workflow.init
    def __init__(self, request: RevokeInput) -> None:
        steps = [Step.of(step, served_tools()) for step in request.steps]
        self._saga = Executor(request.options, recovered=(request.saga_id, steps))
        self._saga.journal.record_revocation(request.actor, request.reason)

    @workflow.run
    async def run(self, request: RevokeInput) -> SagaReport:
        """Undo the saga; returns its ledger."""
        report = await self._saga.revoke(Cause(kind=CauseKind.REVOKED, message=request.reason))
        session = request.steps[0].call.session
        # A conversation knows of the revocations that its own turns have requested.
        if session is not None and not request.by.startswith(f"{session}/"):
            with suppress(FailureError):  # it may have ended
                await workflow.get_external_workflow_handle(session).signal(SETTLED, report)
        return report

    @workflow.query(name="countermand.status")
    def status(self) -> SagaReport:
        """The current ledger."""
        return self._saga.report()
