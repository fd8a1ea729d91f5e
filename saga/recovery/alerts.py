"""From a workflow, tells operators and conversations how a rollback stands."""

from collections.abc import Sequence
from datetime import timedelta
from urllib.parse import quote

from temporalio import workflow

from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_residuals import residual_of
from countermand.saga.model.reports import ResidualStatus, SagaReport
from countermand.saga.model.workflow_helpers import signal_workflow
from countermand.saga.notifications import Notification, notify, this_hour

REOPEN_SESSION = "reopen_session"
"""The activity that starts the workflow of an idle conversation again."""

SETTLED = "countermand.settled"
"""The signal that tells a saga's conversation how its rollback has ended."""

SLOW_AFTER = timedelta(minutes=5)
"""A rollback that still retries an undo after this time is slow."""

SLOW = "countermand.slow"
"""The memo key that is set while a rollback is slow. A pending undo, or a mere watch, does not count."""

_WHY = {
    ResidualStatus.IN_DOUBT: "is in doubt",
    ResidualStatus.CONFLICT: "has a conflict",
    ResidualStatus.FAILED: "could not be undone",
}


async def alert_needs_attention(saga_id: str, steps: Sequence[SagaStep]) -> None:
    """Notify operators that these steps need a decision."""
    problems: list[str] = []
    for step in steps:
        why = _WHY.get(residual_of(step).status, "is in effect")
        problems.append(f"step {step.no} ({step.tool.name}) {why}")
    notification = Notification(
        kind="needs_attention",
        title=f"Saga {saga_id} needs attention",
        body=f"{'; '.join(problems)}. See: countermand saga show {saga_id}",
        page=f"/sagas/{quote(saga_id)}",
    )
    # A saga may need attention several times, and each time is notified.
    await notify(notification, once_per=f"{saga_id}/{workflow.uuid4()}")


async def alert_slow_rollback(saga_id: str, step: SagaStep) -> None:
    """Notify operators that a step's undo or probe is still being retried, at most once per tool and hour."""
    retried = "probe" if step.irreversible else "undo"
    notification = Notification(
        kind="slow_rollback",
        title=f"Rollbacks wait for {step.tool.undo_name or step.tool.name}",
        body=(
            f"The {retried} of step {step.no} of saga {saga_id} is still being retried. "
            "See all such sagas: countermand saga list --state compensating"
        ),
    )
    await notify(notification, once_per=f"{step.tool.name}/{this_hour()}")


async def tell_session(session: str | None, report: SagaReport) -> None:
    """From a workflow, tell a saga's conversation how the saga has ended, unless that conversation is over for good."""
    if session is None or await signal_workflow(session, SETTLED, report):
        return
    await workflow.execute_activity(REOPEN_SESSION, session, start_to_close_timeout=timedelta(seconds=10))
    await signal_workflow(session, SETTLED, report)
