"""The tools that every worker serves.

They are written as ``ToolSpec``, because commands load them at their start. A decorator would import LangChain, which
takes a second.
"""

import re
from datetime import timedelta

from pydantic import Field
from temporalio import activity

from countermand.saga.history.restore_markers import AFTER_BACKUP
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import UNFINISHED, Residual, SagaReport, SagaState
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import EffectKind, FrozenModel, ProbeAnswer, ProbeResult, StepContext
from countermand.saga.policy.daily_limits import (
    reserve_limit,
)
from countermand.saga.recovery.saga_reader import read_state
from countermand.saga.recovery.undo_saga import NotRevocable, revocable, revocation
from countermand.saga.revocation.client import revoke
from countermand.tools.builtin.run_script import run_script

_TURN = re.compile(r"^(?P<prefix>[^/]+/[ts])(?P<turn>\d+)$")
"""The id of a conversation's saga: ``<session>/t<turn>``, or with ``keep_open`` ``<session>/s<first turn>``."""


# ``revoke_transaction``: undoes a saga that was committed earlier in the conversation.


class RevokeTransaction(FrozenModel):
    """Which transaction to cancel."""

    saga_id: str | None = Field(
        default=None,
        pattern=r"^[A-Za-z0-9._/-]{1,140}$",
        description="Its saga id. Default: the latest transaction in this conversation that is still in effect.",
    )


class RevokeTransactionResult(FrozenModel):
    """The outcome of the cancellation; ``left`` lists the effects that remain."""

    saga_id: str
    state: SagaState
    left: tuple[Residual, ...]


async def _find_revocation(call: StepContext, args: RevokeTransaction) -> ProbeResult[RevokeTransactionResult]:
    """Probe ``revoke_transaction``: look for a revocation that this very step has started."""
    saga_id = await _find_saga(call, args)
    existing = await revocation(activity.client(), saga_id) if saga_id else None
    if existing is None or existing.by != call.step_id:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    if existing.report is None:
        # The revocation is still running.
        return ProbeResult(ProbeAnswer.UNKNOWN)
    return ProbeResult(ProbeAnswer.LANDED, _revoked(existing.report))


async def _revoke(call: StepContext, args: RevokeTransaction) -> RevokeTransactionResult:
    saga_id = await _find_saga(call, args)
    if saga_id is None:
        raise ToolRefused("this conversation has no transaction that can be cancelled, or it is too old for that")
    actor = f"customer:{call.principal.user}" if call.principal.user else "user"
    try:
        report = await revoke(
            activity.client(),
            saga_id,
            by=call.step_id,
            actor=actor,
            reason="cancelled by the user",
            scope=call.principal,
        )
    except NotRevocable as error:
        raise ToolRefused(str(error)) from error
    return _revoked(report)


revoke_transaction = ToolSpec(
    name="revoke_transaction",
    description=(
        "Cancel a transaction that was committed earlier in this conversation. Its steps are undone in reverse order."
    ),
    effect=EffectKind.IRREVERSIBLE,
    args=RevokeTransaction,
    result=RevokeTransactionResult,
    forward=_revoke,
    probe=_find_revocation,
    undoes_by_key=True,
    approval="never",
    idempotent=True,
    declared_timeout=timedelta(minutes=2),
    summary="Cancellation of an earlier order",
)


async def _find_saga(call: StepContext, args: RevokeTransaction) -> str | None:
    """The id of the saga to cancel: one of this conversation, and the same for every attempt of this step."""
    turn = _TURN.match(call.saga_id)
    if turn is None:
        # The call's saga is not part of a conversation.
        return None

    numbers_newest_first = reversed(range(1, int(turn["turn"])))
    earlier = [f"{turn['prefix']}{number}" for number in numbers_newest_first]
    if args.saga_id is not None:
        # A conversation may cancel only its own transactions.
        return args.saga_id if args.saga_id in earlier else None

    for saga_id in earlier:
        existing = await revocation(activity.client(), saga_id)
        if existing is not None and existing.by != call.step_id:
            # This saga is cancelled already. One that this step is revoking is not skipped, or a retry of the step
            # would cancel a second saga.
            continue
        # An order that is unresolved is still the latest one. Its revocation is then refused.
        is_unresolved = await read_state(activity.client(), saga_id) in {*UNFINISHED, SagaState.NEEDS_ATTENTION}
        if is_unresolved or await revocable(activity.client(), saga_id):
            return saga_id
    return None


def _revoked(report: SagaReport) -> RevokeTransactionResult:
    left = tuple(residual.for_customer() for residual in report.residuals)
    return RevokeTransactionResult(saga_id=report.id, state=report.state, left=left)


BUILTIN = Toolset(
    revoke_transaction,
    reserve_limit,
    run_script,
    # After a restore from a backup, a rollback has a placeholder step for what its saga may have done since the backup.
    # ``recorded`` lets a worker find that step's tool, which no workflow can call.
    recorded={AFTER_BACKUP.name: AFTER_BACKUP}.get,
)
