"""Revokes a saga: a new segment of its ledger undoes it after it has committed."""

import asyncio
from collections.abc import Awaitable, Collection
from dataclasses import replace
from datetime import timedelta

from temporalio.client import Client, WorkflowExecutionDescription

from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import Ledger, current_report, load, read_ledger
from countermand.saga.history.release_0_6 import UNDO_SAGA
from countermand.saga.history.runs import why_gone
from countermand.saga.history.segments import locate, published_state
from countermand.saga.history.temporal_queries import quoted
from countermand.saga.ledger.handover import RevocationTrigger
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import SEGMENTS_OF_0_6, SETTLE, SETTLE_TYPE, saga_id_of
from countermand.saga.model.reports import LASTING, CauseKind, RollbackCause, SagaReport, SagaState
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import EffectKind, SagaOptions
from countermand.saga.recovery.send import after_first_round, locate_resumed, start_segment
from countermand.saga.recovery.stuck import why_stuck

_WORKER_WITHIN = timedelta(seconds=15)
"""How long a revocation may wait for a worker before its caller gets an error."""

_CHECK_EVERY_SECONDS = 2.0


class NotRevocable(CountermandError):
    """Nothing was done: the saga did not commit, has nothing to undo or a conflict, or needs a second person.

    Attributes:
        for_customer: If the saga has a conflict or can't be checked now, why it stays, and what to do; otherwise empty.
    """

    for_customer = ""


async def revoke_as(
    client: Client, saga_id: str, why: RevocationTrigger, reason: str, *, execution: str | None = None
) -> SagaReport:
    """Undo a committed saga, and wait for the undos that can run at once. A repeated request starts nothing.

    The caller makes the checks: see ``revocation.client.revoke``. With ``execution``, no later saga may have the id.
    """
    while True:
        ledger = await _require(client, saga_id, execution)
        if ledger.saga.revocation or await _start_revocation(client, ledger, why, reason):
            break
    segment = ledger.segments.later[-1].id if ledger.saga.revocation else str(ledger.segments.next_id)
    revoking = after_first_round(client, *ledger.segments.name)
    report = await unless_stuck(client, segment, revoking, f"the revocation of {saga_id} is stored, but not finished")
    return report or ledger.report()


async def _start_revocation(client: Client, ledger: Ledger, why: RevocationTrigger, reason: str) -> bool:
    """Start the segment that undoes a saga. Returns False if another sender was first."""
    steps = {step.name: step.changed(is_settled=False) for step in await _revocable_steps(client, ledger)}
    cause = RollbackCause(kind=CauseKind.REVOKED, message=reason)
    revoked = replace(ledger.saga, by_name=steps, cause=cause, final_state=None, why=why, reason=reason)
    return await start_segment(client, ledger.segments, revoked.handover(await ledger.options(client, SagaOptions())))


async def unless_stuck[T](client: Client, workflow_id: str, waiting: Awaitable[T], consequence: str) -> T:
    """Wait for a workflow. If no worker can run it, raise ``CountermandError`` with the ``consequence`` of that."""
    result = asyncio.ensure_future(waiting)
    try:
        while True:
            finished, _ = await asyncio.wait([result], timeout=_CHECK_EVERY_SECONDS)
            if finished:
                return result.result()
            if stuck := await why_stuck(client, workflow_id, _WORKER_WITHIN):
                raise CountermandError(f"{consequence}: {stuck.detail}: {stuck.what_to_do}")
    finally:
        result.cancel()


async def revocable(client: Client, saga_id: str) -> bool:
    """Whether a saga committed and did something that can be undone. That stays true once it has been revoked."""
    try:
        ledger = await _require(client, saga_id)
        return bool(ledger.saga.revocation or await _revocable_steps(client, ledger))
    except NotRevocable:
        return False


async def revocation(client: Client, saga_id: str) -> RevocationTrigger | None:
    """The request for a saga's revocation; None if there was none, or if Temporal no longer has it."""
    segments = await locate(client, saga_id)
    return (await read_ledger(client, segments)).saga.revocation if segments and segments.later else None


async def revoked_among(client: Client, saga_ids: Collection[str]) -> list[SagaReport]:
    """The current reports of those sagas whose revocation Temporal lists."""
    of_0_6 = ", ".join(quoted(f"{prefix}{saga_id}") for saga_id in saga_ids for prefix in SEGMENTS_OF_0_6)
    segments = " OR ".join(f"WorkflowId STARTS_WITH {quoted(f'{SETTLE}{saga_id}:')}" for saga_id in saga_ids)
    # The types have an index, which the beginnings of ids may not use.
    query = f"WorkflowType IN {(SETTLE_TYPE, UNDO_SAGA)} AND ({segments} OR WorkflowId IN ({of_0_6}))"
    continued = {saga_id_of(run.id) async for run in client.list_workflows(query)}
    ledgers = [await load(client, saga_id) for saga_id in saga_ids if saga_id in continued]
    return [await current_report(client, ledger) for ledger in ledgers if ledger and ledger.saga.is_revoked]


async def _require(client: Client, saga_id: str, execution: str | None = None) -> Ledger:
    """Read the newest saga of an id. Raises ``NotRevocable`` unless it is known in full, and is that ``execution``."""
    ledger = await load(client, saga_id)
    if ledger is not None and ledger.segments.is_settling and ledger.saga.state in LASTING:
        # A segment publishes the saga's final state before it seals that, and closes.
        await unless_stuck(client, ledger.segments.later[-1].id, _until_settled(client, saga_id), "nothing was undone")
        return await _require(client, saga_id, execution)
    if ledger is None:
        raise NotRevocable(await why_gone(client, saga_id) or f"saga {saga_id!r} does not exist")
    if ledger.saga.held:
        raise NotRevocable(f"saga {saga_id!r} was held after a restore, and not all its steps are known")
    if execution not in {None, ledger.segments.name.execution}:
        raise NotRevocable(f"a later saga has the id {saga_id!r} too")
    return ledger


async def _until_settled(client: Client, saga_id: str) -> None:
    while (segments := await locate_resumed(client, saga_id)) and segments.is_settling and segments.state in LASTING:  # noqa: ASYNC110 - it may be reopened instead of closing
        await asyncio.sleep(0.05)


async def _revocable_steps(client: Client, ledger: Ledger) -> list[RecordedStep]:
    """The steps of a committed saga that had effects.

    Raises:
        NotRevocable: It did not commit, or did nothing that can be undone.
    """
    saga = ledger.saga
    segments = ledger.segments
    if segments.own is not None and segments.is_running:
        raise still_running(segments.own)
    if saga.state not in LASTING:
        raise NotRevocable(f"saga {saga.id!r} is {saga.state}: only a committed or kept saga can be revoked")

    tools = tools_of(client)
    if any(tools.find(step.tool) is None for step in saga.steps):
        tools = await tools_for(client, saga.id)
    effects = {step.name: tools.named(step.tool).effect for step in saga.steps}
    if EffectKind.COMPENSABLE not in effects.values():
        raise NotRevocable(f"saga {saga.id!r} did nothing that can be undone")
    has_stopped = segments.own is not None and published_state(segments.own) not in LASTING
    has_pivot = any(effects[step.name] is EffectKind.IRREVERSIBLE and step.in_effect for step in saga.steps)
    if has_stopped and has_pivot and saga.state is SagaState.COMMITTED:
        raise NotRevocable(
            f"saga {saga.id!r} was accepted after it had stopped past its pivot, so it "
            "can't be revoked: undo its steps by hand"
        )
    return [step for step in saga.steps if effects[step.name] is not EffectKind.READ]


def still_running(saga: WorkflowExecutionDescription) -> NotRevocable:
    """The error for a saga whose own workflow has not closed."""
    # A saga answers its commit before its workflow has written the audit entries and closed.
    if published_state(saga) in LASTING:
        advice = "it has committed, so try again once a worker has ended it"
    else:
        advice = "cancel it instead, with 'temporal workflow cancel', unless it is already being rolled back"
    return NotRevocable(f"saga {saga.id!r} is still running: {advice}")
