"""Revoke: undo a committed saga later, by its compensations in reverse order."""

import asyncio
from collections.abc import Collection
from datetime import timedelta

from temporalio.client import Client, WorkflowExecutionStatus

from countermand.saga.execution.journal import slim
from countermand.saga.history.closed import ClosedSaga, read_closed, why_gone
from countermand.saga.history.restored import was_held
from countermand.saga.history.runs import all_steps, describe_workflow, inherited_options, predates_saga, quoted
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import RECOVER, REVOKE
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import Effect, Frozen, SagaOptions
from countermand.saga.recovery.sagas import final_state
from countermand.saga.recovery.stuck import why_stuck
from countermand.saga.recovery.undo_saga import Revoked, UndoSaga, UndoSagaInput, start_undo, tools_for

_WORKER_WITHIN = timedelta(seconds=15)
_LOOK_EVERY = 2.0


class NotRevocable(CountermandError):
    """The saga does not exist, did not commit, or has nothing to undo; nothing was done."""


class Revocation(Frozen):
    """What requested a revocation, and its report once it has ended."""

    by: str
    report: SagaReport | None


async def revoke(client: Client, saga_id: str, *, by: str, actor: str, reason: str) -> SagaReport:
    """Undo a committed saga and wait for the result. Revoking it again returns the same result.

    Args:
        client: Connected with ``CountermandPlugin``.
        saga_id: The saga.
        by: Identifies the request, to recognise a repeated one.
        actor: The person who requested it, as the audit log names people (``operator:NAME``, ``customer:NAME``).
        reason: The reason, for the audit log.

    Returns:
        The report of the rollback. Its ``residuals`` list what is not known to be gone.

    Raises:
        NotRevocable: It did not commit, or did nothing that can be undone.
        CountermandError: No worker can run its undos. The revocation is stored, and continues when one can.
    """
    await _start(client, saga_id, Revoked(by=by, actor=actor), reason)
    handle = client.get_workflow_handle_for(UndoSaga.run, f"{REVOKE}{saga_id}")
    result = asyncio.create_task(handle.result())
    try:
        while not (await asyncio.wait([result], timeout=_LOOK_EVERY))[0]:
            if stuck := await why_stuck(client, handle.id, _WORKER_WITHIN):
                raise CountermandError(
                    f"the revocation of {saga_id} is stored, but not finished: {stuck.detail}: {stuck.what_to_do}"
                )
        return result.result()
    finally:
        result.cancel()


async def revocable(client: Client, saga_id: str) -> bool:
    """Whether a saga committed and did something that can be undone."""
    try:
        await _revocable_steps(client, saga_id)
    except NotRevocable:
        return False
    return True


async def revocation(client: Client, saga_id: str) -> Revocation | None:
    """A saga's revocation, or None if nobody requested one."""
    execution = await describe_workflow(client, f"{REVOKE}{saga_id}")
    if execution is None or await predates_saga(client, execution, saga_id):
        return None
    by: str = await execution.memo_value("by", "")
    if execution.status is not WorkflowExecutionStatus.COMPLETED:
        return Revocation(by=by, report=None)
    return Revocation(by=by, report=await client.get_workflow_handle_for(UndoSaga.run, execution.id).result())


async def revoked_among(client: Client, saga_ids: Collection[str]) -> list[SagaReport]:
    """The reports of those sagas whose revocation Temporal lists as completed."""
    names = ", ".join(quoted(f"{REVOKE}{saga_id}") for saga_id in saga_ids)
    runs = client.list_workflows(f"WorkflowId IN ({names}) AND ExecutionStatus = 'Completed'")
    return [await client.get_workflow_handle_for(UndoSaga.run, run.id).result() async for run in runs]


async def resume_revocation(client: Client, saga_id: str) -> bool:
    """Start a revocation again that was terminated or timed out; returns whether there was one to start."""
    stopped = await revocation(client, saga_id)
    if stopped is None or stopped.report is not None:
        return False
    return await _start(client, saga_id, Revoked(by=stopped.by, actor="janitor"), "resumed")


async def _start(client: Client, saga_id: str, why: Revoked, reason: str) -> bool:
    """Start the revocation workflow; returns False if it was started before."""
    steps = await _revocable_steps(client, saga_id)
    saga = await describe_workflow(client, saga_id) or await _record(client, saga_id)
    options = await inherited_options(client, saga_id, SagaOptions())
    earlier = await describe_workflow(client, f"{REVOKE}{saga_id}")
    again = earlier is not None and await predates_saga(client, earlier, saga_id)
    start = UndoSagaInput(saga_id=saga_id, why=why, reason=reason, steps=slim(steps), options=options)
    return await start_undo(client, start, saga.task_queue, again=again)


async def _revocable_steps(client: Client, saga_id: str) -> list[RecordedStep]:
    """The steps of a committed saga that had effects.

    Raises:
        NotRevocable: As ``revoke``.
    """
    if await was_held(client, saga_id):
        raise NotRevocable(f"saga {saga_id!r} was held after a restore, and not all its steps are known")
    saga, recovery = await describe_workflow(client, saga_id), await describe_workflow(client, f"{RECOVER}{saga_id}")
    if saga is None:
        state = (await _record(client, saga_id)).state
        # The record has the state after a revocation, whose result a repeated request gets while Temporal has it.
        if await revocation(client, saga_id):
            state = SagaState.COMMITTED
    elif WorkflowExecutionStatus.RUNNING in {saga.status, recovery.status if recovery else None}:
        has_committed = final_state(saga, None) is SagaState.COMMITTED
        advice = "it has committed, so try again once a worker has ended it" if has_committed else "cancel it instead"
        raise NotRevocable(f"saga {saga_id!r} is still running: {advice}")
    else:
        state = final_state(saga, recovery)
    if state != SagaState.COMMITTED:
        raise NotRevocable(f"saga {saga_id!r} is {state}: only a committed saga can be revoked")
    tools = await tools_for(client, saga_id)
    steps = [step for step in await all_steps(client, saga_id) if tools.named(step.tool).effect is not Effect.READ]
    if not any(tools.named(step.tool).effect is Effect.COMPENSABLE for step in steps):
        raise NotRevocable(f"saga {saga_id!r} did nothing that can be undone")
    return steps


async def _record(client: Client, saga_id: str) -> ClosedSaga:
    """The record of a saga without a history. Raises ``NotRevocable``."""
    if closed := await read_closed(client, saga_id):
        return closed
    raise NotRevocable(await why_gone(client, saga_id) or f"saga {saga_id!r} does not exist")
