"""The activity that appends a saga's entries to the audit log, and writes its record in the same transaction."""

import asyncio
from contextlib import suppress
from functools import partial

from temporalio import activity
from temporalio.exceptions import ApplicationError
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput
from typing_extensions import override

from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.entries import HAS_LOG, RestoreEntry, SagaEntries
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.closed import ClosedSaga
from countermand.saga.history.ledgers import read_left_out
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.retries import APPEND
from countermand.saga.records.statements import write
from countermand.saga.records.store import prepare


class AuditWriter(Interceptor):
    """Holds the log that the activity ``append`` writes to, and has every saga of its worker audited."""

    def __init__(self, log: AuditLog) -> None:
        self._log = log

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        input.unsafe_extern_functions[HAS_LOG] = lambda: True

    @activity.defn(name=APPEND)
    async def append(self, entries: SagaEntries, closed: ClosedSaga | None) -> Receipt:
        """Append the entries. Repeating the call returns the receipt of the first."""
        if any(isinstance(entry, RestoreEntry) for entry in entries.entries):
            # Whoever can write to Temporal could have a truncated log excused, without the key.
            raise ApplicationError("only 'countermand restore' declares a restore", non_retryable=True)
        record = None
        if closed is not None:
            steps = tuple([await _in_full(step) for step in closed.steps])
            closed = closed.model_copy(update={"steps": steps, "task_queue": activity.info().task_queue})
            record = partial(write, await prepare(activity.client(), closed))
        return await asyncio.to_thread(self._log.append, entries.saga_id, entries.entries, record)


async def _in_full(step: RecordedStep) -> RecordedStep:
    """A step with the values that were too large to carry: the record outlives the history that has them."""
    if step.left_out is not None:
        # If they are lost, the log still gets its entries, and an undo of this step reports the loss.
        with suppress(ApplicationError):
            args, result = await read_left_out(activity.client(), step.call, step.tool, step.left_out)
            return step.model_copy(update={"args": args, "result": result, "left_out": None})
    return step
