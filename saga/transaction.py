"""``async with transaction() as saga``: steps of hand-written workflow code as one saga."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar

from temporalio import workflow
from temporalio.exceptions import ApplicationError, is_cancelled_exception

from countermand.saga.execution.executor import Saga
from countermand.saga.model.errors import SagaFailed, SagaRolledBack, ToolRefused, ToolUnavailable
from countermand.saga.model.types import Cause, CauseKind, SagaOptions, SagaState
from countermand.saga.model.wording import as_one_line

_current: ContextVar[Saga] = ContextVar("saga")


def current_saga() -> Saga:
    """The saga of the ``transaction`` around the caller.

    Raises:
        ApplicationError: There is none.
    """
    saga = _current.get(None)
    if saga is None:
        raise ApplicationError(
            "the call is outside a transaction: run the agent inside 'async with transaction()'",
            type="NoTransaction",
            non_retryable=True,
        )
    return saga


@asynccontextmanager
async def transaction(options: SagaOptions | None = None, *, session: str | None = None) -> AsyncGenerator[Saga]:
    """Run the body's steps as one saga: committed when the body ends, undone if it raises or the workflow is cancelled.

    From then on the workflow serves the query ``status``, which returns the saga's report, and accepts decisions about
    approvals. A workflow has one saga, because the workflow's id is the saga's id.

    Raises:
        SagaRolledBack: The saga did not commit; ``report`` has its ledger. Also raised after a cancel, so that the
            workflow can complete normally and return what was undone.
        ApplicationError: The workflow already had a saga.
    """
    if workflow.get_query_handler("countermand.status") is not None:
        # Temporal would retry the workflow task forever after any other exception.
        raise ApplicationError(
            "a workflow has one saga: start another workflow for the second transaction",
            type="SecondTransaction",
            non_retryable=True,
        )
    saga = Saga(options, session=session)
    _current.set(saga)
    workflow.set_query_handler("countermand.status", saga.report)
    saga.approvals.register_handlers()
    try:
        yield saga
        await saga.commit()
    except asyncio.CancelledError as error:
        cause = saga.cancel_cause()
        if cause is None:
            # A task within the workflow was cancelled, by a timeout around the saga for example: it stays cancelled.
            await saga.rollback(Cause(kind=CauseKind.CANCELLED, message="the task of the saga was cancelled"))
            raise
        if (task := asyncio.current_task()) is not None:
            task.uncancel()
        await _roll_back(saga, cause, error)
    except SagaFailed as error:
        await _roll_back(saga, error.cause, error)
    except (ToolRefused, ToolUnavailable) as error:
        failures = [step.failure for step in saga.steps if step.failure is not None]
        await _roll_back(saga, failures[-1] if failures else Cause(kind=CauseKind.REFUSED, message=str(error)), error)
    except (Exception, workflow.ContinueAsNewError) as error:  # noqa: BLE001 - rolled back, logged and raised again
        if (failed := _saga_failure(error)) is not None:
            await _roll_back(saga, failed.cause, error)
            return
        # Temporal would retry the workflow task forever; and a workflow with an open saga can't continue as new.
        workflow.logger.exception("the saga is rolled back because of a bug")
        # A cancel may surface as the error of an activity that the workflow's own code waits for.
        cause = saga.cancel_cause() if is_cancelled_exception(error) else None
        await _roll_back(
            saga, cause or Cause(kind=CauseKind.BUG, message=f"{type(error).__name__}: {as_one_line(error)}"), error
        )


def _saga_failure(error: BaseException) -> SagaFailed | None:
    """The failure of the saga behind another library's error, such as that of an agent's run."""
    while error.__cause__ is not None:
        error = error.__cause__
        if isinstance(error, SagaFailed):
            return error
    return None


async def _roll_back(saga: Saga, cause: Cause, error: BaseException) -> None:
    report = await saga.rollback(cause)
    if report.state is not SagaState.COMMITTED:
        raise SagaRolledBack(report) from error
