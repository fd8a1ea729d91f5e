"""Lists and undoes the effects of the sagas that a user withdraws, by editing a message or with ``/undo``."""

import json
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

from temporalio.client import Client, WorkflowFailureError

from countermand.agents.chat.session_state import MessageEditRequest
from countermand.agents.messages import WithdrawnEffect, WithdrawnTurns, cut_text
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.temporal_queries import bounded_gather, if_found
from countermand.saga.model.access import TenantScope
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.ids import short_reference
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.types import EffectKind
from countermand.saga.records.call_names import name_of_call
from countermand.saga.records.leftovers import is_mere_trace
from countermand.saga.recovery.revoking import NotRevocable
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.saga.revocation.client import preview_each, revoke
from countermand.saga.revocation.preview import ExpectedOutcome

_REASON = "its message was edited or answered again"
"""The reason, for the audit log, with which an edit undoes a saga."""

_NEEDS_STAFF = "Your order stays as it is, because only our staff can undo it: contact us with the reference {}."

_MAX_ARGS = 200
"""How many characters of a call's arguments the list of an edit's effects shows."""


@dataclass(frozen=True)
class WithdrawnSaga:
    """A saga that an edit or ``/undo`` withdraws.

    Attributes:
        effects: Those that may still be in place, in the order of their undos.
        refunds: The money that its undos return, if a preview has found that out.
        why_left_whole: For its customer, why it stays although it has undos.
    """

    id: str
    is_open: bool
    effects: tuple[WithdrawnEffect, ...]
    refunds: tuple[str, ...] = ()
    why_left_whole: str = ""

    @property
    def is_undoable(self) -> bool:
        """Whether any of its effects can be undone."""
        return any(effect.undo for effect in self.effects)

    def left_whole(self, why: str = "") -> WithdrawnSaga:
        """The saga if none of its undos runs."""
        effects = tuple(effect.model_copy(update={"undo": "", "is_void": False}) for effect in self.effects)
        return replace(self, effects=effects, refunds=(), why_left_whole=why)


async def preview_withdrawal(client: Client, saga_ids: Iterable[str]) -> list[WithdrawnSaga]:
    """Find out what withdrawing some sagas would do, newest first. A revocation's preview judges the committed ones."""
    sagas = await bounded_gather(lambda saga_id: read_withdrawn_saga(client, saga_id), saga_ids)
    committed = [saga.id for saga in sagas if saga.is_undoable and not saga.is_open]
    previews = await preview_each(client, committed, actor="user")

    async def as_previewed(saga: WithdrawnSaga) -> WithdrawnSaga:
        if saga.id not in committed:
            return saga
        preview = previews.get(saga.id)
        if preview is None:
            return saga.left_whole(_NEEDS_STAFF.format(short_reference(saga.id)))
        if preview.why_left_whole:
            return saga.left_whole(preview.why_left_whole)
        gone = {step.no for step in preview.steps if step.prospect is ExpectedOutcome.GONE}
        if gone:
            saga = await read_withdrawn_saga(client, saga.id, gone)
        return replace(saga, refunds=tuple(preview.amounts)) if saga.is_undoable else saga

    return [await as_previewed(saga) for saga in sagas]


async def read_withdrawn_saga(client: Client, saga_id: str, gone: Collection[int] = ()) -> WithdrawnSaga:
    """Read which effects of a saga may be in place, and which have an undo. Others have undone the steps ``gone``."""
    saga = await read_saga(client, saga_id)
    tools = await tools_for(client, saga_id)
    is_open = saga.running and saga.state is SagaState.OPEN
    if saga.state is SagaState.COMPENSATED:
        return WithdrawnSaga(saga_id, is_open, effects=())

    residual_steps = {residual.step_no for residual in saga.residuals}
    writes = [
        step
        for step in reversed(saga.steps)
        if step.tool != RESERVE_LIMIT and tools.named(step.tool).effect is not EffectKind.READ
    ]
    steps = [step for step in writes if (step.no in residual_steps or step.in_effect) and step.no not in gone]
    compensable = [step for step in steps if tools.named(step.tool).effect is EffectKind.COMPENSABLE]

    # After its pivot an open saga is not rolled back, whereas a revocation passes over irreversible steps.
    can_be_undone = saga.state in LASTING or (is_open and len(compensable) == len(steps))
    is_order_undone = saga.state is SagaState.PARTLY_COMPENSATED or (can_be_undone and bool(compensable or gone))

    effects: list[WithdrawnEffect] = []
    for step in steps:
        tool = tools.named(step.tool)
        effect = WithdrawnEffect(
            saga=saga_id,
            tool=step.tool,
            args=cut_text(json.dumps(masked_json(step.args), ensure_ascii=False), _MAX_ARGS),
            undo=(describe_undo(tool) or "undo") if can_be_undone and tool.effect is EffectKind.COMPENSABLE else "",
            name=name_of_call(step.tool, tool, step.args, step.result),
            is_void=is_order_undone and is_mere_trace(step, tools),
        )
        effects.append(effect)
    return WithdrawnSaga(saga_id, is_open, tuple(effects))


async def roll_back_open_saga(client: Client, saga_id: str, reason: str) -> None:
    """Cancel a saga that waits for the next message, and wait for its end."""
    handle = client.get_workflow_handle(saga_id)
    await if_found(handle.cancel(reason=reason))
    with suppress(WorkflowFailureError):
        await handle.result()


async def undo_for_edit(client: Client, edit: MessageEditRequest, tenant: str) -> MessageEditRequest:
    """Undo the sagas of an edit, and return it with the effects that remain. A repeat undoes nothing twice."""
    remains: list[WithdrawnEffect] = []
    for saga_id in edit.undoes:
        # Its session may have had no worker for so long that the saga has expired.
        with suppress(SagaNotFound):
            remains += await _undo(client, saga_id, edit.actor, tenant)
    withdrawn = WithdrawnTurns(first=edit.withdrawn.first, remains=(*remains, *edit.withdrawn.remains))
    return edit.model_copy(update={"withdrawn": withdrawn, "undoes": ()})


async def _undo(client: Client, saga_id: str, actor: str, tenant: str) -> tuple[WithdrawnEffect, ...]:
    """Roll back an open saga or revoke a committed one, and return the effects that remain."""
    saga = await read_withdrawn_saga(client, saga_id)
    if saga.is_open:
        await roll_back_open_saga(client, saga_id, _REASON)
    else:
        # With a conflict since the preview, the saga stays as it is, and its effects are returned below. If an earlier
        # attempt has begun the revocation, this waits for it.
        with suppress(NotRevocable):
            await revoke(client, saga_id, by=actor, actor=actor, reason=_REASON, scope=TenantScope(tenant=tenant))

    afterwards = await read_withdrawn_saga(client, saga_id)
    return (afterwards.left_whole() if afterwards.is_undoable else afterwards).effects
