"""The activity that appends a saga's entries to the audit log."""

import asyncio

from temporalio import activity
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput
from typing_extensions import override

from countermand.saga.audit.append_workflow import APPEND, HAS_LOG
from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.entries import SagaEntries
from countermand.saga.audit.log import AuditLog


class AuditWriter(Interceptor):
    """Holds the log that the activity ``append`` writes to, and has every saga of its worker audited."""

    def __init__(self, log: AuditLog) -> None:
        self._log = log

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        input.unsafe_extern_functions[HAS_LOG] = lambda: True

    @activity.defn(name=APPEND)
    async def append(self, entries: SagaEntries) -> Receipt:
        """Append the entries. Repeating the call returns the receipt of the first."""
        return await asyncio.to_thread(self._log.append, entries.saga_id, entries.entries)
