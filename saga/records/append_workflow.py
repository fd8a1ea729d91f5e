"""The workflow that retries an append to the audit log, after the saga's own attempt has failed."""

from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy

from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.entries import SagaEntries
from countermand.saga.history.closed import ClosedSaga
from countermand.saga.notifications.workflow import Notification, notify, this_hour

APPEND = "append_to_audit_log"

HAS_LOG = "countermand.has_audit_log"
"""The extern function that a worker with an audit log offers to its workflows."""

_ALERT_AFTER_SECONDS = 60


@workflow.defn(name="AuditSaga")
class AuditSaga:
    """Appends one saga's entries. Retries without limit: a decision that is not in the log can't be proven."""

    @workflow.run
    async def run(self, entries: SagaEntries, closed: ClosedSaga | None) -> Receipt:
        """Append the entries."""
        appending = workflow.start_activity(
            APPEND,
            args=[entries, closed],
            result_type=Receipt,
            start_to_close_timeout=timedelta(seconds=30),
            retry_policy=RetryPolicy(maximum_interval=timedelta(minutes=1)),
        )
        await workflow.wait([appending], timeout=_ALERT_AFTER_SECONDS)
        if not appending.done():
            body = f"The entries of saga {entries.saga_id} are kept and retried. See: countermand recover --status"
            backlog = Notification(kind="audit_backlog", title="The audit log can't be written", body=body)
            await notify(backlog, once_per=this_hour())
        return await appending
