"""The tools that every worker serves.

They are written as ``ToolSpec``, because commands load them at their start. A decorator would import LangChain, which
takes a second.
"""

import math
import re
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from pydantic import Field
from temporalio import activity

from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import all_steps
from countermand.saga.history.restore_markers import AFTER_BACKUP
from countermand.saga.history.runs import read_closed
from countermand.saga.history.segments import read_state
from countermand.saga.history.temporal_queries import read_start_input
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import LASTING, UNFINISHED, Residual, SagaReport, SagaState
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import EffectKind, FrozenModel, ProbeAnswer, ProbeResult, StepContext
from countermand.saga.policy.daily_limits import (
    reserve_limit,
)
from countermand.saga.records.search import step_summary
from countermand.saga.recovery.revoking import NotRevocable, revocable, revocation
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.send import after_first_round
from countermand.saga.revocation.client import revoke
from countermand.tools.builtin.run_script import run_script
from countermand.tools.scripts.progress import RUN_PLAN_SCRIPT

_TURN = re.compile(r"^(?P<prefix>[^/]+/t)(?P<turn>\d+)$")
"""The id of a conversation's saga: ``<session>/t<turn>``. With ``keep_open``, that is its first turn."""

_NOTHING_TO_CANCEL = "this conversation has no transaction that can be cancelled, or it is too old for that"


# ``revoke_transaction`` undoes a saga that has committed earlier in the conversation. ``preview_revocation`` names it.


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


class RevocationPreview(FrozenModel):
    """The result of ``preview_revocation``. It is read from the saga's steps, and no provider is asked.

    Attributes:
        saga_id: Pass it to ``revoke_transaction``, so that this saga is undone, and no other.
        undoes: The effects that would be undone, in order, each by its tool's ``summary`` if that has one.
        stays: The effects that can't be undone.
    """

    saga_id: str
    undoes: tuple[str, ...]
    stays: tuple[str, ...]


async def _preview(call: StepContext, args: RevokeTransaction) -> RevocationPreview:
    client = activity.client()
    saga_id = await _find_saga(call, args)
    state = await read_state(client, saga_id) if saga_id else None
    if saga_id is None or state is None:
        raise ToolRefused(_NOTHING_TO_CANCEL)
    if state not in LASTING:
        raise ToolRefused("that transaction was undone already, is still under way, or needs attention")

    tools = await tools_for(client, saga_id)
    effects: dict[EffectKind, list[str]] = {kind: [] for kind in EffectKind}
    for step in await all_steps(client, saga_id):
        if step.in_effect and step.tool != reserve_limit.name:
            effects[tools.named(step.tool).effect].append(step_summary(step, tools))
    undoes, stays = effects[EffectKind.COMPENSABLE], effects[EffectKind.IRREVERSIBLE]
    if not undoes:
        raise ToolRefused("that transaction did nothing that can be undone")
    return RevocationPreview(saga_id=saga_id, undoes=tuple(undoes), stays=tuple(stays))


preview_revocation = ToolSpec(
    name="preview_revocation",
    description="Name what revoke_transaction would undo, and what would stay. This changes nothing.",
    effect=EffectKind.READ,
    args=RevokeTransaction,
    result=RevocationPreview,
    forward=_preview,
)


async def _find_revocation(call: StepContext, args: RevokeTransaction) -> ProbeResult[RevokeTransactionResult]:
    """Probe ``revoke_transaction``: look for a revocation that this very step has started."""
    saga_id = await _find_saga(call, args)
    existing = await revocation(activity.client(), saga_id) if saga_id else None
    if saga_id is None or existing is None or existing.by != call.step_id:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    report = await after_first_round(activity.client(), saga_id)
    return ProbeResult(ProbeAnswer.LANDED, _revoked(report)) if report else ProbeResult(ProbeAnswer.UNKNOWN)


async def _revoke(call: StepContext, args: RevokeTransaction) -> RevokeTransactionResult:
    saga_id = await _find_saga(call, args)
    if saga_id is None:
        raise ToolRefused(_NOTHING_TO_CANCEL)
    actor = f"customer:{call.principal.stored.user}" if call.principal.user else "user"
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
        raise ToolRefused(error.for_customer or str(error)) from error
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
    undo_by=UndoBy.KEY,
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

    if await _is_kept_open(call.saga_id) and (
        await _has_ordered(call.saga_id, call.step_no) or await _has_repeated(call.saga_id, call.step_no)
    ):
        raise ToolRefused("the latest order is still open: call abort_transaction, or pass an earlier one's saga_id")
    for saga_id in earlier:
        if await _counts_as_order(saga_id, call):
            return saga_id
        if await _has_repeated(saga_id):
            original = await _original_of(saga_id, earlier, call)
            if await _counts_as_order(original, call):
                return original
    return None


async def _is_kept_open(saga_id: str) -> bool:
    """Whether a conversation's saga may span several messages, so that it is itself the latest order."""
    turn = await read_start_input(activity.client(), saga_id, dict[str, Any])
    return turn.get("graph", {}).get("keep_open") is not None


async def _has_repeated(saga_id: str, before: float = math.inf) -> bool:
    """Whether a saga that is not undone has got an earlier result through ``once_per``, in a step below ``before``."""
    client = activity.client()
    saga = await read_closed(client, saga_id)
    if saga is None and await read_state(client, saga_id) is not None:
        # An open saga has no record, and that of a committed one may be late.
        saga = await read_saga(client, saga_id)
    if saga is None or saga.state not in {SagaState.OPEN, *LASTING}:
        return False
    return any(step.no < before for step in saga.repeated)


async def _original_of(repeat_id: str, earlier: Sequence[str], call: StepContext) -> str:
    """The saga among ``earlier`` whose results a repeat has got. Raises ``ToolRefused`` if there is none."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    client = activity.client()
    repeat = await read_closed(client, repeat_id)
    original = await records_of(client).original_of(client, repeat) if repeat else None
    if original is not None and original.id in earlier:
        return original.id
    for saga_id in earlier:
        # An earlier attempt of this step may have cancelled it, and somebody else may have ordered the same since.
        existing = await revocation(client, saga_id)
        if existing is not None and existing.by == call.step_id:
            return saga_id
    raise ToolRefused(
        "the latest order only repeated what was done before, perhaps in another conversation: nothing was cancelled"
    )


async def _counts_as_order(saga_id: str, call: StepContext) -> bool:
    """Whether the search for the latest order ends at a saga, even if its revocation will then be refused."""
    client = activity.client()
    existing = await revocation(client, saga_id)
    if existing is not None and existing.by == call.step_id:
        # Otherwise a retry of this step would cancel a second saga.
        return True
    state = await read_state(client, saga_id)
    if state in {*UNFINISHED, SagaState.NEEDS_ATTENTION}:
        return True
    if existing is not None:
        return False
    return await _has_ordered(saga_id) if state in LASTING else await revocable(client, saga_id)


async def _has_ordered(saga_id: str, before: float = math.inf) -> bool:
    """Whether a step of a saga, with a number below ``before``, is in effect, and is no read or cancellation."""
    client = activity.client()
    tools = await tools_for(client, saga_id)
    in_effect = {step.tool for step in await all_steps(client, saga_id) if step.in_effect and step.no < before}
    return any(tools.named(name).effect is not EffectKind.READ for name in in_effect - {revoke_transaction.name})


def _revoked(report: SagaReport) -> RevokeTransactionResult:
    left = tuple(residual.for_customer() for residual in report.residuals)
    return RevokeTransactionResult(saga_id=report.id, state=report.state, left=left)


_PLAN_SCRIPT_OF_0_4 = ToolDescriptor(
    options={"name": RUN_PLAN_SCRIPT, "effect": "read"}, functions=(), undo=""
).as_tool()
"""Release 0.4 recorded the start of a plan script as a step. A revocation needs the tool of every step."""

BUILTIN = Toolset(
    preview_revocation,
    revoke_transaction,
    reserve_limit,
    run_script,
    # After a restore from a backup, a rollback has a placeholder step for what its saga may have done since the backup.
    # ``recorded`` lets a worker find that step's tool, which no workflow can call.
    recorded={AFTER_BACKUP.name: AFTER_BACKUP, RUN_PLAN_SCRIPT: _PLAN_SCRIPT_OF_0_4}.get,
)
