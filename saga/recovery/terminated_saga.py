"""Recovers one saga whose writer has closed before the saga ended: the next segment of its ledger takes over."""

from contextlib import suppress
from dataclasses import replace

from pydantic import AliasPath, BaseModel, Field
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus

from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.extract import decode
from countermand.saga.history.load import read_ledger
from countermand.saga.history.restore_markers import was_stopped
from countermand.saga.history.segments import Segments, locate
from countermand.saga.ledger.handover import RecoveryTrigger
from countermand.saga.model.errors import CountermandError, ToolMissing
from countermand.saga.model.reports import UNFINISHED, CauseKind, RollbackCause
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.send import DEFAULT_OPTIONS, needs_resuming, resume, start_segment

UNDECLARED_MEMO = "countermand.undeclared"
"""The memo with the tools that have run outside a saga. Its steps know only those that ran before them."""


class _PauseFields(BaseModel):
    """A part of a ``PauseRequest``, whose class belongs to a higher layer."""

    undeclared: tuple[str, ...] = Field(default=(), validation_alias=AliasPath("state_delta", "changes", "undeclared"))


def needs_recovery(segments: Segments) -> bool:
    """Whether a saga has work left, and no workflow that does it."""
    return segments.is_lost or needs_resuming(segments)


async def recover(client: Client, saga_id: str, options: SagaOptions = DEFAULT_OPTIONS) -> bool:
    """Start what a saga needs to reach its end; returns whether anything was started. Safe to call concurrently.

    Raises:
        ToolMissing: The saga ran a tool that this process does not have.
    """
    segments = await locate(client, saga_id)
    return segments is not None and await recover_located(client, segments, options)


async def recover_located(client: Client, segments: Segments, options: SagaOptions) -> bool:
    """Like ``recover``, for a saga that need not be the newest of its id."""
    # After a restore, only an operator may start an undo.
    if not needs_recovery(segments) or await was_stopped(client, segments.writer):
        return False
    own = segments.own
    if segments.later or own is None:
        return await resume(client, segments)

    ledger = await read_ledger(client, segments)
    saga = ledger.saga
    if segments.is_superseded and not saga.steps:
        return False
    tools = await tools_for(client, own.id, own.run_id)
    if missing := {step.tool for step in saga.steps if tools.find(step.tool) is None}:
        raise ToolMissing(*missing)

    closed_as = WorkflowExecutionStatus(own.raw_info.status).name.lower()
    reason = f"the saga's workflow was {closed_as}"
    cause = RollbackCause(kind=CauseKind.TERMINATED, message=reason, undeclared=await _undeclared_tools(client, own))
    saga = replace(saga, cause=cause, reason=reason)
    if saga.state is not None and saga.state in UNFINISHED:
        saga = replace(saga, why=RecoveryTrigger(closed_as=closed_as, found=saga.state, run_id=own.run_id))
    return await start_segment(client, segments, saga.handover(await ledger.options(client, options)))


async def _undeclared_tools(client: Client, run: WorkflowExecution) -> tuple[str, ...]:
    """The tools that have run outside a saga. Its run may have closed before it handled the signal of the last."""
    tools: set[str] = {*await run.memo_value(UNDECLARED_MEMO, [])}
    async for event in client.get_workflow_handle(run.id, run_id=run.run_id).fetch_history_events():
        signal = event.workflow_execution_signaled_event_attributes
        if signal.signal_name == "countermand.pause" and signal.input.payloads:
            # The saga too drops a signal that is empty, malformed, or not encrypted with its key.
            with suppress(ValueError, CountermandError):
                tools.update((await decode(client.data_converter, signal.input, _PauseFields)).undeclared)
    return tuple(sorted(tools))
