"""Undoes a saga whose own workflow has closed: it was terminated or timed out, or it committed and is revoked."""

from contextlib import suppress

from pydantic import Field
from temporalio import workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, FailureError, WorkflowAlreadyStartedError

from countermand.saga.audit.entries import Actor
from countermand.saga.driven.messages import CallDetails, CallRequest
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.resets import reset_since
from countermand.saga.execution.residuals import SETTLED
from countermand.saga.execution.step import Step
from countermand.saga.history.runs import APPLICATION_WORKFLOWS, describe_workflow
from countermand.saga.history.steps import RecordedStep, decode
from countermand.saga.model.ids import RECOVER, REVOKE
from countermand.saga.model.reports import Cause, CauseKind, SagaReport, SagaState
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset, served_tools, tools_of
from countermand.saga.model.types import Frozen, SagaOptions


class Lost(Frozen):
    """The saga's workflow closed before the saga ended."""

    closed_as: str = Field(description="The status of the saga's workflow, in lower case.")
    found: SagaState = Field(description="The saga's state when its workflow closed.")
    run_id: str = Field(default="", description="The newest run of the saga's workflow when its histories were read.")
    planned_irreversible: int | None = None


class Revoked(Frozen):
    """Who requested the revocation of a committed saga."""

    by: str = Field(description="Identifies the request: a repeated one has the same value.")
    actor: Actor = Field(description="The person, as the audit log names people.")


class UndoSagaInput(Frozen):
    """A saga without a running workflow, why it is undone, and the steps that its histories record."""

    saga_id: str
    why: Lost | Revoked
    reason: str
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    options: SagaOptions = SagaOptions()


@workflow.defn(name="UndoSaga")
class UndoSaga:
    """Undoes the steps under the same idempotency keys as the saga itself, so that nothing is undone twice."""

    @workflow.init
    def __init__(self, start: UndoSagaInput) -> None:
        steps = [Step.of(step, served_tools()) for step in start.steps]
        self._saga = Executor(start.options, recovered=(start.saga_id, steps))
        if isinstance(why := start.why, Revoked):
            self._saga.journal.record_revocation(why.actor, start.reason)
        else:
            self._saga.expect_irreversible(why.planned_irreversible)
            self._saga.journal.record_recovery(why.closed_as, why.found)
            self._saga.journal.record_recovered_steps(steps)

    @workflow.run
    async def run(self, start: UndoSagaInput) -> SagaReport:
        """Undo the saga; returns its ledger. A revocation reports irreversible steps as residuals.

        Raises:
            ApplicationError: A lost saga was reset after its histories were read. Its new run may have committed.
        """
        if isinstance(why := start.why, Lost):
            if why.run_id and await reset_since(start.saga_id, why.run_id):
                raise ApplicationError(
                    f"{start.saga_id} was reset: nothing was undone", type="SagaReset", non_retryable=True
                )
            return await self._saga.rollback(Cause(kind=CauseKind.TERMINATED, message=start.reason))
        report = await self._saga.revoke(Cause(kind=CauseKind.REVOKED, message=start.reason))
        session = start.steps[0].call.session
        # A conversation knows of the revocations that its own turns have requested.
        if session is not None and not why.by.startswith(f"{session}/"):
            with suppress(FailureError):  # it may have ended
                await workflow.get_external_workflow_handle(session).signal(SETTLED, report)
        return report

    @workflow.query(name="countermand.status")
    def status(self) -> SagaReport:
        """The current ledger."""
        return self._saga.report()


async def start_undo(client: Client, start: UndoSagaInput, task_queue: str, *, again: bool = False) -> bool:
    """Start the workflow; returns False if it runs, or has completed and is not to run ``again``."""
    prefix, memo = (REVOKE, {"by": start.why.by}) if isinstance(start.why, Revoked) else (RECOVER, None)
    reuse = WorkflowIDReusePolicy.ALLOW_DUPLICATE if again else WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY
    try:
        await client.start_workflow(
            UndoSaga.run, start, id=f"{prefix}{start.saga_id}", task_queue=task_queue, id_reuse_policy=reuse, memo=memo
        )
    except WorkflowAlreadyStartedError:
        return False
    return True


# The tools of an application's saga, for a process that does not have its code.


async def tools_for(client: Client, saga_id: str) -> Toolset:
    """The tools by which to read a saga's steps: those that its history describes, or else the client's."""
    saga, own = await describe_workflow(client, saga_id), tools_of(client)
    if saga is None or saga.workflow_type not in APPLICATION_WORKFLOWS:
        return own
    described: dict[str, AnyTool] = {}
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        if update.name == "countermand.call":
            request = await decode(client.data_converter, update.args, CallRequest)
            if "tool" in request.details:  # ``undo_to`` has none.
                details = CallDetails.model_validate(request.details)
                tools = (each.as_tool() for each in (details.tool, *details.script_tools))
                described |= {tool.name: tool for tool in tools}
    return Toolset(recorded=lambda name: described.get(name) or own.find(name))
