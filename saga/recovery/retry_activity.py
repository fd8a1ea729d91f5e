"""The workflow that retries one activity, so that neither a crash nor an outage loses its work."""

from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy

from countermand.saga.locks.messages import RELEASE_LOCKS
from countermand.saga.model.default_timeouts import APPEND, HOLD_LATE, RETRY_ACTIVITY, SEND, RetryActivityInput
from countermand.saga.model.ids import AUDIT, saga_id_of
from countermand.saga.notifications import Notification, notify, this_hour

_ATTEMPT_SECONDS = {APPEND: 30, RELEASE_LOCKS: 10, HOLD_LATE: 60, SEND: 120}
_ALERT_AFTER_SECONDS = 60


@workflow.defn(name=RETRY_ACTIVITY)
class RetryActivity:
    """Appends to the audit log, releases locks, hands a late result to its residuals, or sends a notification."""

    @workflow.run
    async def run(self, retry: RetryActivityInput) -> None:
        """Run the activity, retrying a notification for three days and the other activities without limit."""
        is_notification = retry.activity == SEND
        running = workflow.start_activity(
            retry.activity,
            args=retry.args,
            start_to_close_timeout=timedelta(seconds=_ATTEMPT_SECONDS[retry.activity]),
            schedule_to_close_timeout=timedelta(days=3) if is_notification else None,
            retry_policy=RetryPolicy(maximum_interval=timedelta(minutes=5 if is_notification else 1)),
        )
        if retry.activity == APPEND:
            await workflow.wait([running], timeout=_ALERT_AFTER_SECONDS)
            if not running.done():
                await _alert_of_audit_backlog()
        await running


async def _alert_of_audit_backlog() -> None:
    """Notify the operators that the audit log can't be written: once an hour, however many sagas are waiting."""
    saga_id = saga_id_of(workflow.info().workflow_id.removeprefix(AUDIT))
    body = f"The entries of saga {saga_id} are kept and retried. See: countermand saga recover --status"
    backlog = Notification(kind="audit_backlog", title="The audit log can't be written", body=body)
    await notify(backlog, once_per=this_hour())
