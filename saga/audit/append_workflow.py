"""The workflow that retries an append to the audit log, after the saga's own attempt has failed."""

from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy

from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.entries import SagaEntries

APPEND = "append_to_audit_log"

HAS_LOG = "countermand.has_audit_log"
"""The extern function that a worker with an audit log offers to its workflows."""


@workflow.defn(name="AuditSaga")
class AuditSaga:
    """Appends one saga's entries. Retries without limit: a decision that is not in the log can't be proven."""

    @workflow.run
    async def run(self, entries: SagaEntries) -> Receipt:
        """Append the entries."""
        return await workflow.execute_activity(
            APPEND,
            entries,
            result_type=Receipt,
            start_to_close_timeout=timedelta(seconds=30),
            retry_policy=RetryPolicy(maximum_interval=timedelta(minutes=1)),
        )
