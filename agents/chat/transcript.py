"""How a conversation's context changes: by a turn, by an edit, and by a rollback that ends after its turn.

A ``SessionContext`` is one stored version of a conversation: its messages, and the state that the next turn needs. A
version is stored under its digest, so an activity that is repeated, or was given up, overwrites nothing.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Self

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage
from pydantic import AliasChoices, Field

from countermand.agents.chat.session_state import (
    LateRollback,
    MessageEditRequest,
    StoredTurn,
    TurnRequest,
    TurnSummary,
)
from countermand.agents.chat.store import EXPIRED, ConversationStore
from countermand.agents.chat.turn_io import ThreadState, TurnInput, TurnResult
from countermand.agents.messages import (
    NoticeKind,
    as_json,
    as_notice,
    drop_oldest_turns,
    edit_notices,
    from_json,
    is_notice,
)
from countermand.cache.values import ContextRef, SessionContext
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.policy.limits import SessionPolicyState

_MESSAGE_MISSING = for_developer("the message was not found", "it has expired, or its client uses another database")

_EARLIER_CHARACTERS = 1_000

_FILES = "countermand_files"
"""The key, in the ``additional_kwargs`` of a user's message, of the id under which it is stored with its files."""


class _NextTurnState(FrozenModel):
    """The part of a context that only the next turn reads.

    Attributes:
        said: How many messages the conversation has had, with those that were dropped.
        earlier_text: The end of what the user has written since the last turn with an effect or a failure.
        thread: The graph's checkpoint at the end of the last committed turn.
        seen: What the policy remembers.
        remaining_tools: The tools with an effect that an edit could not undo, and that is not void.
    """

    said: int = 0
    earlier_text: str = Field(default="", exclude_if=lambda text: not text)
    thread: ThreadState = ThreadState()
    seen: SessionPolicyState = Field(default_factory=SessionPolicyState)
    # In the contexts of 0.4, it is named ``asked_tools``.
    remaining_tools: tuple[str, ...] = Field(
        default=(), validation_alias=AliasChoices("remaining_tools", "asked_tools")
    )


@dataclass(frozen=True)
class _WorkingContext:
    """The working copy of a ``SessionContext``.

    Attributes:
        messages: As JSON, since most turns only append to them.
        stored: The conversation's newest stored context, which this one will replace.
    """

    session: str
    tenant: str
    version: int
    messages: Sequence[JsonObject]
    next_turn: _NextTurnState
    stored: SessionContext | None = None

    def adding(self, messages: Sequence[AnyMessage], **next_turn: object) -> Self:
        """Return the next version, with ``messages`` appended, and the named fields of ``next_turn`` replaced."""
        changed = self.next_turn.model_copy(update={"said": self.next_turn.said + len(messages), **next_turn})
        kept = drop_oldest_turns((*self.messages, *as_json(messages)))
        return replace(self, version=self.version + 1, messages=kept, next_turn=changed)

    def as_context(self) -> SessionContext:
        """Convert to the stored form. The graph's values are stored once, as ``state``; ``_read`` moves them back."""
        return SessionContext(
            tenant=self.tenant,
            session=self.session,
            version=self.version,
            messages=tuple(self.messages),
            state=self.next_turn.thread.values,
            private_state=self.next_turn.model_dump(mode="json", exclude={"thread": {"values"}}),
        )


@dataclass(frozen=True)
class TurnTranscript:
    """A conversation as one turn finds it, to which that turn adds its answer.

    Attributes:
        turn: The input of the turn's runs, and of its saga.
        conversation: None if it has expired.
    """

    store: ConversationStore
    request: TurnRequest
    turn: TurnInput
    conversation: _WorkingContext | None

    @classmethod
    async def read(cls, store: ConversationStore, request: TurnRequest) -> Self:
        """Read a turn's message and its conversation. For an edited message, cut the conversation back first."""
        sender = request.message.sender
        if request.context is None:
            await store.record_owner(request.session, sender)
        message = await store.read_message(request.message.id)
        conversation = await _read(store, request.session, sender.tenant, request.context)
        if conversation and request.message.edit:
            conversation = await _cut_back(store, conversation, request.message.edit)

        turn = TurnInput(
            text="",
            message_id=request.message.id,
            turn_id=request.message.turn_id,
            model=request.model,
            graph=request.graph,
            session=request.session,
            turn=request.turn,
            context=request.context,
            principal=sender,
            unresolved_sagas=request.unresolved_sagas,
            options=request.options,
        )
        if message:
            sent = {"text": message.text, "has_files": bool(message.attachments), "confirmed": message.confirmed}
            turn = turn.model_copy(update=sent)
        else:
            turn = turn.model_copy(update={"refusal": _MESSAGE_MISSING})
        if conversation is None:
            # No context is written. A conversation must not start over without what its policy remembers.
            return cls(store, request, turn.model_copy(update={"refusal": EXPIRED}), None)

        next_turn = conversation.next_turn
        continued = {
            "remaining_tools": next_turn.remaining_tools,
            "context": conversation.stored and conversation.stored.ref,
            "said": next_turn.said,
            "earlier_text": next_turn.earlier_text,
            "thread": next_turn.thread,
            "session_state": next_turn.seen,
        }
        return cls(store, request, turn.model_copy(update=continued), conversation)

    async def add_answer(self, result: TurnResult, *, has_saga: bool) -> TurnSummary:
        """Add the turn to the conversation, and store its result for its client."""
        context = self.turn.context
        if self.conversation:
            # Files are kept only if a model responded. A file that its provider rejects would fail every later turn.
            said = user_message(self.turn) if result.usage else HumanMessage(self.turn.text)
            written = f"{self.turn.earlier_text}\n{self.turn.text}".strip()[-_EARLIER_CHARACTERS:]
            earlier_text = written if result.no_effect else ""
            after = self.conversation.adding(
                [said, *result.conversation], earlier_text=earlier_text, thread=result.thread, seen=result.session_state
            )
            context = await self.store.write(after.as_context(), replacing=after.stored)
        summary = TurnSummary(context=context, ending=result.ending)
        await self._write_turn(summary, result, saga_id=self.request.saga_id if has_saga else None)
        return summary

    async def add_failure(self, failure: str) -> TurnSummary:
        """Store why the turn's saga has no answer. The conversation continues without the turn."""
        summary = TurnSummary(context=self.turn.context)
        await self._write_turn(summary, None, saga_id=self.request.saga_id, failure=failure)
        return summary

    async def _write_turn(
        self, summary: TurnSummary, result: TurnResult | None, *, saga_id: str | None, failure: str = ""
    ) -> None:
        turn = StoredTurn(
            message=self.request.message,
            text=self.turn.text,
            context=self.turn.context,
            saga_id=saga_id,
            result=result,
            failure=failure,
            summary=summary,
            ended=datetime.now(UTC),
        )
        await self.store.write_turn(self.request.session, self.request.turn, turn)


async def add_settlement(store: ConversationStore, late: LateRollback, text: str) -> ContextRef | None:
    """Add a notice that says how the rollback of an earlier turn has ended, and return the new context."""
    conversation = await _read(store, late.session, late.tenant, late.context)
    if conversation is None:
        return late.context
    notice = as_notice(AIMessage(text), NoticeKind.SETTLEMENT)
    seen = conversation.next_turn.seen.without_undone(late.report)
    return await store.write(conversation.adding([notice], seen=seen).as_context(), replacing=conversation.stored)


def user_message(turn: TurnInput) -> HumanMessage:
    """A turn's message for the transcript, which only refers to its files."""
    return HumanMessage(turn.text, additional_kwargs={_FILES: turn.message_id} if turn.has_files else {})


async def with_files(store: ConversationStore, message: AnyMessage) -> AnyMessage:
    """Return a message of the transcript with the content blocks of its files, for a graph."""
    if _FILES not in message.additional_kwargs:
        return message
    stored = await store.read_message(message.additional_kwargs[_FILES])
    files = stored.attachments if stored else [{"type": "text", "text": "(Its files are no longer stored.)"}]
    return HumanMessage([*files, {"type": "text", "text": message.text}], id=message.id)


async def _read(store: ConversationStore, session: str, tenant: str, ref: ContextRef | None) -> _WorkingContext | None:
    """The conversation as of a context; an empty one without a context, and None if that is no longer stored."""
    if ref is None:
        return _WorkingContext(session, tenant, 0, (), _NextTurnState())
    if ref.session != session:
        # An edit's reference comes from the client, and must not reach another conversation.
        return None
    context = await store.read(ref, tenant)
    if context is None:
        return None

    next_turn = _NextTurnState.model_validate(context.private_state)
    thread = next_turn.thread.model_copy(update={"values": context.state})
    next_turn = next_turn.model_copy(update={"thread": thread})
    return _WorkingContext(session, tenant, context.version, context.messages, next_turn, stored=context)


async def _cut_back(store: ConversationStore, now: _WorkingContext, edit: MessageEditRequest) -> _WorkingContext | None:
    """Store and return the conversation before an edited message. It keeps what the policy has learned since."""
    before = await _read(store, now.session, now.tenant, edit.context)
    if before is None:
        return None

    # Notices of late rollbacks are kept, because they may be about the sagas of messages before the edited one.
    added_since = from_json([message for message in now.messages if message not in before.messages])
    late_notices = [message for message in added_since if is_notice(message, NoticeKind.SETTLEMENT)]
    # The corrected order must not be charged, and then wait for staff because the old one has sent an e-mail.
    standing = [effect.tool for effect in edit.withdrawn.remains if not effect.is_void]
    remaining_tools = {*now.next_turn.remaining_tools, *standing}
    notices = edit_notices(edit.withdrawn, late_notices)
    # The messages go back, but the versions of a conversation keep rising.
    rewound = replace(before, version=now.version)
    rewound = rewound.adding(notices, seen=now.next_turn.seen, remaining_tools=tuple(sorted(remaining_tools)))
    context = rewound.as_context()
    await store.write(context, replacing=now.stored)
    return replace(rewound, stored=context)
