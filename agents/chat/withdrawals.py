"""Lists and undoes the effects of the sagas that a user withdraws, by editing a message or with ``/undo``."""

import json
from contextlib import suppress
from dataclasses import dataclass

from temporalio.client import Client, WorkflowFailureError

from countermand.agents.chat.session_state import MessageEditRequest
from countermand.agents.messages import WithdrawnEffect, WithdrawnTurns, cut_text
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.access import TenantScope
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.types import EffectKind
from countermand.saga.recovery.revoking import NotRevocable
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.saga.revocation.client import revoke

_REASON = "its message was edited or answered again"
"""The reason, for the audit log, with which an edit undoes a saga."""

_MAX_ARGS = 200
"""How many characters of a call's arguments the list of an edit's effects shows."""


@dataclass(frozen=True)
class WithdrawnSaga:
    """A saga that an edit or ``/undo`` withdraws, with its effects that may still be in place."""

    id: str
    is_open: bool
    effects: tuple[WithdrawnEffect, ...]

    @property
    def is_undoable(self) -> bool:
        """Whether any of its effects can be undone."""
        return any(effect.undo for effect in self.effects)


async def read_withdrawn_saga(client: Client, saga_id: str) -> WithdrawnSaga:
    """Read which effects of a saga may be in place, and which of them an edit can undo."""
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
    steps = [step for step in writes if step.no in residual_steps or step.in_effect]

    # After its pivot an open saga is not rolled back, whereas a revocation passes over irreversible steps.
    is_before_pivot = all(tools.named(step.tool).effect is EffectKind.COMPENSABLE for step in steps)
    can_be_undone = saga.state in LASTING or (is_open and is_before_pivot)

    effects: list[WithdrawnEffect] = []
    for step in steps:
        tool = tools.named(step.tool)
        # An empty text means that the edit will leave this effect in place.
        undo = ""
        if can_be_undone and tool.effect is EffectKind.COMPENSABLE:
            undo = describe_undo(tool) or "undo"
        args = cut_text(json.dumps(masked_json(step.args), ensure_ascii=False), _MAX_ARGS)
        effects.append(WithdrawnEffect(saga=saga_id, tool=step.tool, args=args, undo=undo))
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
        # With a conflict or ``four_eyes``, the saga stays as it is, and its effects are returned below. If an earlier
        # attempt has begun the revocation, this waits for it.
        with suppress(NotRevocable):
            await revoke(client, saga_id, by=actor, actor=actor, reason=_REASON, scope=TenantScope(tenant=tenant))

    afterwards = await read_withdrawn_saga(client, saga_id)
    return afterwards.effects
