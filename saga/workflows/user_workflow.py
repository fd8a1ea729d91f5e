"""``async with workflow_saga() as saga``: steps of hand-written workflow code as one saga.

However the block is left, its saga must end, as committed or as rolled back. ``commit_or_roll_back`` sees to that, for
these sagas and for those that a client drives: it turns each kind of exception into the cause of a rollback.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import cast

from pydantic import BaseModel
from temporalio import workflow
from temporalio.exceptions import ApplicationError, is_cancelled_exception

from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.restore_markers import after_backup, is_restored
from countermand.saga.history.temporal_queries import SAGA_STATE, publish_state
from countermand.saga.model.errors import PolicyRefused, SagaFailed, SagaRolledBack, ToolRefused, ToolUnavailable
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.ids import LONGEST_SAGA_ID, OPTIONS
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaReport, SagaState
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal, SagaOptions
from countermand.saga.model.workflow_helpers import next_segment, workflow_logger
from countermand.saga.policy.calls import AdmittedCall, ApprovalOutcome, CallOrigin
from countermand.saga.policy.guard import PolicyGuard
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.workflows.retries import CommittedCalls, calls_of_earlier_attempt

STATUS = "countermand.status"
"""The query that returns a saga's report."""


class WorkflowSaga:
    """The saga of a ``workflow_saga()`` in your own workflow. Each of its calls is checked against its policy.

    Attributes:
        id: The id of its workflow.
        principal: On whose behalf it runs.
    """

    def __init__(self, calls: PolicyGuard | CommittedCalls, principal: Principal) -> None:
        self.id = workflow.info().workflow_id
        self.principal = principal
        self._calls = calls

    async def run[ArgsT: BaseModel, ResultT: BaseModel](
        self,
        tool: DeclaredTool[ArgsT, ResultT],
        args: ArgsT | JsonObject,
        *,
        agent: str | None = None,
        waive_approval: str | None = None,
    ) -> ResultT:
        """Call a tool as the next step, and return its result. Use ``asyncio.gather`` for parallel steps.

        It waits for a call that is pending. For a tool with ``outbox=True``, it returns ``Queued``.

        Args:
            tool: The tool.
            args: Its arguments; if they are JSON, such as a model's output, they are validated strictly.
            agent: The name of the agent that chose the call, for the audit log.
            waive_approval: Why the call may run without an approval that it would need. The audit log records the
                waiver; all other rules still apply.

        Raises:
            ToolRefused: The call had no effect, and the saga can continue. ``PolicyRefused`` if it was not even made.
            ToolUnavailable: A call that is allowed to fail could not be made; the saga can continue.
            SagaFailed: The saga can only be rolled back now.
        """
        if isinstance(self._calls, CommittedCalls):
            return cast("ResultT", self._calls.result_of(tool.declaration, args))
        guard = self._calls

        async def admit() -> AdmittedCall:
            call = await guard.prepare(tool.declaration, args, CallOrigin(agent))
            return guard.admit(call, approval=ApprovalOutcome.waiver(waive_approval))

        step = await guard.call(admit)
        return cast("ResultT", step.value())

    def report(self) -> SagaReport:
        """The saga's state and steps, as they are now."""
        return self._calls.report()


@asynccontextmanager
async def workflow_saga(
    options: SagaOptions | None = None,
    *,
    policy: Policy | None = None,
    principal: Principal = ANONYMOUS,
    session: str | None = None,
) -> AsyncGenerator[WorkflowSaga]:
    """Run the body's steps as one saga: committed when the body ends, undone if it raises or the workflow is cancelled.

    From then on the workflow serves the query ``countermand.status``, and accepts decisions about approvals. A workflow
    has one saga, because the workflow's id is the saga's id. It may have up to 170 bytes. If an earlier attempt of the
    workflow has committed that saga, no call is made again: ``run`` returns the recorded results.

    Args:
        options: How the saga runs.
        policy: Its limits and approvals; by default those that the tools declare.
        principal: On whose behalf it runs; tools, undos and probes receive it.
        session: The conversation that it belongs to, if any.

    Yields:
        The saga, whose ``run`` makes each call.

    Raises:
        SagaRolledBack: The saga did not commit; ``report`` has its steps. Also raised after a cancel, so that the
            workflow can complete normally and return what was undone.
        ApplicationError: The workflow already had a saga, or it is a retry that would add to an earlier attempt's
            effects.

    Example::

        @workflow.defn
        class Trip:
            @workflow.run
            async def run(self, city: str) -> SagaReport:
                async with workflow_saga(principal=Principal(user="ada")) as saga:
                    await saga.run(book_flight, {"city": city})
                return saga.report()
    """
    if committed := await calls_of_earlier_attempt():
        _serve_status(committed.report)
        yield WorkflowSaga(committed, principal)
        return

    executor = SagaExecutor(options, principal=principal, session=session, finishes_after_pivot=True)
    guard = PolicyGuard(executor, policy or Policy(), served_tools(), SessionPolicyState())
    async with commit_or_roll_back(guard):
        # The executor publishes the state only if there is none. But a run inherits that of the run before it.
        inherited = workflow.info().typed_search_attributes.get(SAGA_STATE, SagaState.OPEN)
        if inherited != SagaState.OPEN and workflow.patched("a new saga is open"):
            publish_state(executor.options, SagaState.OPEN, principal)
        if options is not None:
            workflow.upsert_memo({OPTIONS: options})
        guard.check_policy()
        if is_restored():
            await _hold(executor)
        else:
            _check_id_length(executor.id)
        yield WorkflowSaga(guard, principal)


def _check_id_length(saga_id: str) -> None:
    """Raise ``SagaFailed`` if Temporal might refuse the workflows that undo the saga, or deliver its completions."""
    length = len(saga_id.encode())
    if length > LONGEST_SAGA_ID and workflow.patched("long ids are refused"):
        message = f"the workflow's id has {length} bytes, and a saga's may have {LONGEST_SAGA_ID}: use a shorter one"
        raise SagaFailed(RollbackCause(kind=CauseKind.INVALID, message=message))


async def _hold(saga: SagaExecutor) -> None:
    """End a saga before its first call, with a step in doubt for what it may have done before a restore."""
    placeholder = SagaStep.of(after_backup(next_segment().saga, saga.principal), served_tools())
    saga.steps.append(placeholder)
    saga.journal.record_recovered_steps([placeholder])
    message = "a backup was restored in which it had not begun: what it did afterwards is unknown"
    await saga.rollback(RollbackCause(kind=CauseKind.RESTORED, message=message))


def _serve_status(report: Callable[[], SagaReport]) -> None:
    """Answer the query for the saga's report. Raises ``ApplicationError`` if the workflow has had a saga."""
    # The first saga's handler stays registered after its end.
    has_had_saga = workflow.get_query_handler(STATUS) is not None
    if has_had_saga:
        # Temporal would retry the workflow task forever after any other exception.
        raise ApplicationError(
            "a workflow has one saga: start another workflow for the second transaction",
            type="SecondTransaction",
            non_retryable=True,
        )
    workflow.set_query_handler(STATUS, report)


@asynccontextmanager
async def commit_or_roll_back(guard: PolicyGuard) -> AsyncGenerator[None]:
    """Commit the guard's saga when the body ends, or roll it back if it raises. Raises as ``workflow_saga``."""
    saga = guard.saga
    _serve_status(guard.report)
    guard.approvals.register_handlers()

    try:
        yield
        await guard.commit()
    except asyncio.CancelledError as error:
        cause = saga.cancel_cause()
        if cause is None:
            # A task within the workflow was cancelled, by a timeout around the saga for example: it stays cancelled.
            await saga.rollback(RollbackCause(kind=CauseKind.CANCELLED, message="the task of the saga was cancelled"))
            raise
        # The workflow was cancelled. It continues all the same, so that it can return what was undone.
        if (task := asyncio.current_task()) is not None:
            task.uncancel()
        await _roll_back(saga, cause, error)
    except SagaFailed as error:
        await _roll_back(saga, error.cause, error)
    except PolicyRefused as error:
        await _roll_back(saga, RollbackCause(kind=CauseKind.POLICY, message=str(error)), error)
    except (ToolRefused, ToolUnavailable) as error:
        await _roll_back(saga, _cause_of_failed_call(saga, error), error)
    except (Exception, workflow.ContinueAsNewError) as error:  # noqa: BLE001 - rolled back, logged and raised again
        # If this error passed, Temporal would retry the workflow task forever. And a workflow with an open saga can't
        # continue as new.
        workflow_logger.exception("saga %s is rolled back because of a bug", saga.id)
        await _roll_back(saga, _cause_of_unexpected(saga, error), error)


def _cause_of_failed_call(saga: SagaExecutor, error: ToolRefused | ToolUnavailable) -> RollbackCause:
    """The cause for a call's error that the body has not handled: the last step's failure, which names its step."""
    for step in reversed(saga.steps):
        if step.forward.failure is not None:
            return step.forward.failure
    return RollbackCause(kind=CauseKind.REFUSED, message=str(error))


def _cause_of_unexpected(saga: SagaExecutor, error: BaseException) -> RollbackCause:
    """The cause for an exception that is none of Countermand's: a bug, unless a cancel explains it."""
    # A cancel may surface as the error of an activity that the workflow's own code waits for.
    if is_cancelled_exception(error) and (cancelled := saga.cancel_cause()) is not None:
        return cancelled
    return RollbackCause(kind=CauseKind.BUG, message=f"{type(error).__name__}: {as_one_line(error)}")


async def _roll_back(saga: SagaExecutor, cause: RollbackCause, error: BaseException) -> None:
    """Roll a saga back, and raise ``SagaRolledBack``. If it has already committed, raise nothing."""
    report = await saga.rollback(cause)
    if report.state is not SagaState.COMMITTED:
        raise SagaRolledBack(report) from error
