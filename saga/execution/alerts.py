"""The notifications about a rollback that does not finish."""

from collections.abc import Sequence
from datetime import timedelta

from temporalio import workflow

from countermand.saga.execution.step import Step
from countermand.saga.model.reports import ResidualStatus
from countermand.saga.notifications.notification import Notification, notify, this_hour

SLOW_AFTER = timedelta(minutes=5)
"""A rollback that still retries an undo after this time is slow."""

SLOW = "countermand.slow"
"""In the memo of a saga's residuals while their rollback is slow. An undo that is pending at its provider is not."""

_WHY = {ResidualStatus.IN_DOUBT: "is in doubt", ResidualStatus.FAILED: "could not be undone"}


async def alert_needs_attention(saga_id: str, steps: Sequence[Step]) -> None:
    """These steps need a person's decision from now on."""
    left = "; ".join(
        f"step {step.no} ({step.tool.name}) {_WHY.get(step.residual().status, 'is in effect')}" for step in steps
    )
    body = f"{left}. See: countermand saga show {saga_id}"
    await notify(
        Notification(kind="needs_attention", title=f"Saga {saga_id} needs attention", body=body),
        once_per=f"{saga_id}/{workflow.uuid4()}",
    )


async def alert_slow_rollback(saga_id: str, step: Step) -> None:
    """This step's undo is still being retried."""
    body = (
        f"The {'probe' if step.irreversible else 'undo'} of step {step.no} of saga {saga_id} is still being retried. "
        "See all such sagas: countermand saga list --state compensating"
    )
    await notify(
        Notification(
            kind="slow_rollback", title=f"Rollbacks wait for {step.tool.undo_name or step.tool.name}", body=body
        ),
        once_per=f"{step.tool.name}/{this_hour()}",
    )
