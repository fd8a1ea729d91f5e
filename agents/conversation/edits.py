"""Edit a message, or have it answered again: undo the sagas from there on, cut the conversation back, and send it.

Each undo is durable, and reports to the conversation. So an edit that stops halfway leaves a conversation that knows
what was undone, and can be repeated.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from temporalio.client import Client, WorkflowFailureError

from countermand.agents.context.attachments import Attachments
from countermand.agents.context.messages import cut_text
from countermand.agents.context.withdrawn import Withdrawn, WithdrawnEffect
from countermand.agents.conversation.client import Chat, NotEditable
from countermand.agents.conversation.state import Edit, Say, TurnTicket
from countermand.agents.conversation.workflow import ChatSession
from countermand.agents.turn.request import TurnInput
from countermand.saga.history.requests import bounded_gather, if_found
from countermand.saga.history.start_input import read_start_input
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Effect
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.recovery.described_tools import tools_for
from countermand.saga.recovery.revoke import revocable, revoke
from countermand.saga.recovery.sagas import read_saga

_REASON = "its message was edited or answered again"
_MAX_ARGS = 200


@dataclass(frozen=True)
class _Saga:
    id: str
    is_open: bool
    effects: tuple[WithdrawnEffect, ...]

    @property
    def is_undoable(self) -> bool:
        return any(effect.undo for effect in self.effects)


@dataclass(frozen=True)
class Editing:
    """An edit that is about to be made.

    Attributes:
        problem: Why the session would refuse it, if it would.
        sagas: Those from its message on, newest first; none if there is a problem.
    """

    chat: Chat
    edit: Edit
    attachments: Attachments
    problem: str
    sagas: tuple[_Saga, ...] = ()

    @classmethod
    async def read(cls, chat: Chat, turn: int, newest: int | None = None) -> Self:
        """Read what an edit would undo, up to the turn ``newest`` or the last one. Raises ``NotEditable``."""
        said, session = await _input_of(chat, turn), chat.client.get_workflow_handle(chat.session)
        newest = newest or (await session.query(ChatSession.status)).turns[-1].turn
        # What an earlier edit of this message has left is listed again.
        first = said.withdrawn.first if said.withdrawn else turn
        edit = Edit(turn=turn, newest=newest, withdrawn=Withdrawn(first=first), thread=said.thread)
        if problem := await session.query(ChatSession.why_not_editable, edit):
            return cls(chat, edit, said.attachments, problem)
        turns = await bounded_gather(lambda number: _input_of(chat, number), range(newest, first - 1, -1))
        ids = dict.fromkeys(one.relay.saga if one.relay else f"{chat.session}/t{one.turn}" for one in turns)
        sagas = await bounded_gather(lambda saga_id: _read_saga(chat.client, saga_id), ids)
        return cls(chat, edit, said.attachments, "", tuple(sagas))

    @property
    def effects(self) -> list[WithdrawnEffect]:
        """What is in effect, in the order of the undos."""
        return [effect for saga in self.sagas for effect in saga.effects]

    @property
    def revokes(self) -> bool:
        """Whether it undoes a saga that has committed."""
        return any(saga.is_undoable and not saga.is_open for saga in self.sagas)

    async def send(self, message: Say, *, actor: str, idempotency_key: str | None = None) -> TurnTicket:
        """Undo the sagas, and send a message with the files of the one that it replaces. Raises as ``Chat.say``.

        Args:
            message: The new message.
            actor: Who has confirmed the undos, as the audit log names people.
            idempotency_key: As in ``Chat.say``.
        """
        remains = [effect for saga in self.sagas for effect in await _undo(self.chat.client, saga, actor)]
        withdrawn = Withdrawn(first=self.edit.withdrawn.first, remains=tuple(remains))
        # With a problem nothing was undone, so the session must refuse it, unless it is a repeat.
        edit = self.edit.model_copy(update={"newest": 0} if self.problem else {"withdrawn": withdrawn})
        message = message.model_copy(update={"edit": edit, "attachments": self.attachments})
        try:
            return await self.chat.say(message, idempotency_key)
        except NotEditable as error:
            raise NotEditable(self.problem or str(error)) from error


async def _input_of(chat: Chat, turn: int) -> TurnInput:
    said = await if_found(read_start_input(chat.client, f"{chat.session}/t{turn}", TurnInput))
    if said is None:
        raise NotEditable(f"message {turn} has not been answered, or is too old to be edited")
    return said


async def _read_saga(client: Client, saga_id: str) -> _Saga:
    saga, tools = await read_saga(client, saga_id), await tools_for(client, saga_id)
    is_open, left = saga.running and saga.state is SagaState.OPEN, {residual.step_no for residual in saga.residuals}
    steps = [
        (step, tool)
        for step in reversed(saga.steps)
        if saga.state is not SagaState.COMPENSATED and (tool := tools.named(step.tool)).effect is not Effect.READ
        if step.no in left or step.in_effect
    ]
    # After its pivot an open saga is not rolled back, whereas a revocation passes over irreversible steps.
    undoes = saga.state is SagaState.COMMITTED or (
        is_open and all(tool.effect is Effect.COMPENSABLE for _, tool in steps)
    )
    effects = [
        WithdrawnEffect(
            saga=saga_id,
            tool=step.tool,
            args=cut_text(json.dumps(masked_json(step.args), ensure_ascii=False), _MAX_ARGS),
            undo=(describe_undo(tool) or "undo") if undoes and tool.effect is Effect.COMPENSABLE else "",
        )
        for step, tool in steps
    ]
    return _Saga(saga_id, is_open, tuple(effects))


async def _undo(client: Client, saga: _Saga, actor: str) -> tuple[WithdrawnEffect, ...]:
    """Roll back or revoke a saga; returns what remains of it."""
    if saga.is_open:
        handle = client.get_workflow_handle(saga.id)
        await if_found(handle.cancel(reason=_REASON))
        with suppress(WorkflowFailureError):
            await handle.result()
    elif saga.is_undoable and await revocable(client, saga.id):
        await revoke(client, saga.id, by=actor, actor=actor, reason=_REASON)
    return (await _read_saga(client, saga.id)).effects if saga.effects else ()
