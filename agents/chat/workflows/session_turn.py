"""``SessionTurn``: takes one message from its conversation's context to the next context.

A workflow's history has the input and the result of each child. So the session does not start a turn itself, and sees
neither its messages nor its answer::

    ChatSession    s        starts SessionTurn with a reference to the context, and gets the next reference
    SessionTurn    s/m3     reads the context, starts the turn, and writes the context that follows it
    GraphTurn      s/t3     runs the graph as a saga

A ``SessionContext`` is one stored version of a conversation: its messages, and the state that the next turn needs.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Self

from langchain_core.messages import AIMessage, AnyMessage
from pydantic import Field
from pydantic_core import to_json
from temporalio import activity, workflow
from temporalio.client import WorkflowFailureError
from temporalio.exceptions import ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.chat.attachments import user_message
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import MessageEditRequest, SendMessageRequest
from countermand.agents.chat.store import EXPIRED, ConversationStore
from countermand.agents.chat.turn_io import (
    WRITE_NOTICE,
    RelayedTurnIds,
    ThreadState,
    TurnInput,
    TurnResult,
    result_of_turn,
)
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.chat.workflows.relayed_turn import start_turn
from countermand.agents.messages import (
    MAX_CONVERSATION_BYTES,
    NoticeKind,
    as_json,
    as_notice,
    drop_oldest_turns,
    edit_notices,
    from_json,
    is_notice,
)
from countermand.agents.notices import NoticeRequest
from countermand.cache.values import ContextRef, SessionContext
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.history.temporal_queries import if_found, read_start_input
from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT
from countermand.saga.model.local_activities import attempt_timeout, run_local_activity
from countermand.saga.model.masking import masked
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import FrozenModel, JsonObject, Principal, SagaOptions
from countermand.saga.model.workflow_helpers import cancel_workflow, uninterrupted, workflow_logger
from countermand.saga.policy.limits import SessionPolicyState

_STORE_TIMEOUT = timedelta(seconds=30)
"""The time limit of one attempt to read or write a context. While the database is down, the conversation waits."""

_RESET_TIMEOUT = timedelta(days=1)
"""The time limit of one attempt to wait for a workflow that was started before a reset."""


class TurnRequest(FrozenModel):
    """A message, with the settings of its session and the context that it continues; None for the first message."""

    session: str
    tenant: str
    turn: int
    message: SendMessageRequest
    context: ContextRef | None
    graph: ServedGraph
    model: str
    options: SagaOptions
    relay: RelayedTurnIds | None
    unresolved_sagas: tuple[str, ...] = ()


class TurnSummary(FrozenModel):
    """What a session learns of a turn.

    Attributes:
        context: The context that the next turn continues.
        ending: None if the turn's workflow was terminated.
    """

    context: ContextRef | None
    ending: TurnOutcome | None = None


class LateRollbackReports(FrozenModel):
    """The rollbacks that have ended after their turns, and the context to which their notices are added."""

    session: str
    tenant: str
    graph: str
    context: ContextRef | None
    reports: tuple[SagaReport, ...]


@workflow.defn(name="SessionTurn", sandboxed=False)
class SessionTurn:
    """Runs one turn of a session. Cancelling it cancels the turn."""

    def __init__(self) -> None:
        self._has_started_turn = False

    @workflow.run
    async def run(self, request: TurnRequest) -> TurnSummary:
        """Run the turn, and store the context that follows it."""
        # A cancel must not stop this task. The cancelled turn rolls back, and the context has to record that too.
        answering = asyncio.create_task(self._answer(request))
        try:
            await asyncio.shield(answering)
        except asyncio.CancelledError:
            await uninterrupted(self._cancel_turn(request))
            await uninterrupted(answering)  # pyright: ignore[reportArgumentType] - its result is read below
        return answering.result()

    async def _answer(self, request: TurnRequest) -> TurnSummary:
        turn: TurnInput = await _in_store("open_turn", [request], TurnInput)
        result = await self._run_turn(turn, turn_id_of(request.session, request.turn))
        if result is None:
            return TurnSummary(context=turn.context)

        if turn.refusal:
            # No context is written. A conversation whose state is gone must not start over without what its policy
            # remembers.
            context = turn.context
        else:
            context = await _in_store("keep_turn", [turn, result], ContextRef | None)
        return TurnSummary(context=context, ending=result.ending)

    async def _run_turn(self, turn: TurnInput, turn_id: str) -> TurnResult | None:
        """Start the turn's workflow and return its result; None if it was terminated."""
        try:
            handle = await start_turn(turn, turn_id)
        except WorkflowAlreadyStartedError:
            # The turn was started before this workflow was reset: it must not run again.
            self._has_started_turn = True
            return await after_reset(result_of_turn, turn_id)
        self._has_started_turn = True
        try:
            return await handle
        except ChildWorkflowError as error:
            # The turn was terminated. Recovery undoes its saga, and the conversation continues without the turn.
            workflow_logger.warning("turn %s ended without an answer: %s", turn_id, error)
            return None

    async def _cancel_turn(self, request: TurnRequest) -> None:
        """Pass this workflow's cancel on to the turn, as soon as there is a turn to receive it."""
        await workflow.wait_condition(lambda: self._has_started_turn)
        reason = workflow.cancellation_reason() or "the session was cancelled"
        await cancel_workflow(turn_id_of(request.session, request.turn), reason)


def turn_id_of(session: str, turn: int) -> str:
    """The id of the workflow whose result is a turn's answer."""
    return f"{session}/t{turn}"


def message_id_of(session: str, turn: int) -> str:
    """The id of a turn's ``SessionTurn``."""
    return f"{session}/m{turn}"


async def after_reset(waiting_activity: Any, workflow_id: str) -> Any:  # noqa: ANN401 - an activity, and its result
    """Wait for a child that was started before the calling workflow was reset.

    The new run has no handle for that child, so an activity waits for it through a client.
    """
    return await workflow.execute_activity(
        waiting_activity,
        workflow_id,
        summary="result of the turn before the reset",
        start_to_close_timeout=_RESET_TIMEOUT,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
    )


@activity.defn(name="summary_of_turn")
async def summary_of_turn(message_id: str) -> TurnSummary | None:
    """Wait for the result of a ``SessionTurn``; None if it was terminated."""
    async with heartbeats():
        try:
            return await activity.client().get_workflow_handle(message_id, result_type=TurnSummary).result()
        except WorkflowFailureError:
            return None


async def add_late_reports(late: LateRollbackReports) -> ContextRef | None:
    """Add notices of rollbacks to a conversation, from its workflow, and return the new context."""
    principal = Principal(tenant=late.tenant)
    texts: list[str] = []
    for report in late.reports:
        request = NoticeRequest(report=report, principal=principal, thread_id=late.session, earlier=True)
        texts.append(await run_local_activity(WRITE_NOTICE, late.graph, request, result_type=str))
    return await _in_store("add_settlements", [late, texts], ContextRef | None)


async def _in_store(name: str, args: list[object], result_type: Any) -> Any:  # noqa: ANN401 - of that type
    """Run one of ``ContextActivities`` as a local activity, whose large arguments stay out of the history."""
    return await run_local_activity(name, *args, result_type=result_type)


# How a context changes: by a turn, by an edit, and by a rollback that ends after its turn.


class _NextTurnState(FrozenModel):
    """The part of a context that only the next turn reads.

    Attributes:
        said: How many messages the conversation has had, with those that were dropped.
        thread: The graph's checkpoint at the end of the last committed turn.
        seen: What the policy remembers.
        remaining_tools: The tools with an effect that an edit could not undo.
    """

    said: int = 0
    thread: ThreadState = ThreadState()
    seen: SessionPolicyState = Field(default_factory=SessionPolicyState)
    remaining_tools: tuple[str, ...] = ()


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
        kept = (*self.messages, *as_json(messages))
        if len(to_json(kept)) > MAX_CONVERSATION_BYTES:
            kept = as_json(drop_oldest_turns(from_json(kept)))
        return replace(self, version=self.version + 1, messages=kept, next_turn=changed)

    def as_context(self) -> SessionContext:
        """Convert to the stored form. The graph's values are stored once, as ``state``; ``_read`` moves them back."""
        return SessionContext(
            tenant=self.tenant,
            session=self.session,
            version=self.version,
            messages=tuple(self.messages),
            state=self.next_turn.thread.values,
            carried=self.next_turn.model_dump(mode="json", exclude={"thread": {"values"}}),
        )


@dataclass(frozen=True)
class ContextActivities:
    """The activities that read and write the contexts of conversations."""

    store: ConversationStore

    @activity.defn(name="open_turn")
    @attempt_timeout(_STORE_TIMEOUT)
    async def open_turn(self, request: TurnRequest) -> TurnInput:
        """Return the start input of a turn. For an edited message, cut its conversation back first."""
        message = request.message
        turn = TurnInput(
            text=message.text,
            attachments=message.attachments,
            model=request.model,
            graph=request.graph,
            session=request.session,
            turn=request.turn,
            context=request.context,
            principal=Principal(user=message.by, tenant=request.tenant),
            confirmed=message.confirmed,
            relay=request.relay,
            withdrawn=message.edit.withdrawn if message.edit else None,
            unresolved_sagas=request.unresolved_sagas,
            options=request.options,
        )

        if request.context is None and turn.principal.user:
            await self.store.record_owner(request.session, turn.principal)

        text = await _text_of(message)
        conversation = await self._read(request.session, request.tenant, request.context)
        context = request.context
        if conversation is not None and message.edit is not None:
            conversation = await self._cut_back(conversation, message.edit)
            if conversation is not None:
                context = await self._write(conversation)
        # A turn with a ``refusal`` is still started, because its client waits for that workflow's result.
        if conversation is None:
            return turn.model_copy(update={"refusal": EXPIRED})
        if text is None:
            return turn.model_copy(update={"refusal": "the message is no longer stored: send it again"})

        next_turn = conversation.next_turn
        continued = {
            # ``model_copy`` skips the validator that masks secrets.
            "text": masked(text),
            "remaining_tools": next_turn.remaining_tools,
            "context": context,
            "said": next_turn.said,
            "thread": next_turn.thread,
            "session_state": next_turn.seen,
        }
        return turn.model_copy(update=continued)

    @activity.defn(name="keep_turn")
    @attempt_timeout(_STORE_TIMEOUT)
    async def keep_turn(self, turn: TurnInput, result: TurnResult) -> ContextRef | None:
        """Add a turn to its conversation, and return the new context."""
        conversation = await self._read(turn.session or "", turn.principal.tenant, turn.context)
        if conversation is None:
            # The context has expired during the turn. With the old reference, the next turn finds that out.
            return turn.context
        # Files are kept only if a model responded. A file that its provider rejects would fail every later turn.
        has_model_answered = bool(result.usage)
        said = user_message(turn.text, turn.attachments if has_model_answered else ())
        conversation = conversation.adding(
            [said, *result.conversation], thread=result.thread, seen=result.session_state
        )
        return await self._write(conversation)

    @activity.defn(name="add_settlements")
    @attempt_timeout(_STORE_TIMEOUT)
    async def add_settlements(self, late: LateRollbackReports, texts: list[str]) -> ContextRef | None:
        """Add notices that say how the rollbacks of earlier turns have ended, and return the new context."""
        conversation = await self._read(late.session, late.tenant, late.context)
        if conversation is None:
            return late.context
        notices = [as_notice(AIMessage(text), NoticeKind.SETTLEMENT) for text in texts]
        return await self._write(conversation.adding(notices))

    async def _write(self, conversation: _WorkingContext) -> ContextRef:
        return await self.store.write(conversation.as_context(), replacing=conversation.stored)

    async def _read(self, session: str, tenant: str, ref: ContextRef | None) -> _WorkingContext | None:
        """The conversation as of a context; an empty one without a context, and None if that is no longer stored."""
        if ref is None:
            return _WorkingContext(session, tenant, 0, (), _NextTurnState())
        if ref.session != session:
            # An edit's reference comes from the client, and must not reach another conversation.
            return None
        context = await self.store.read(ref, tenant)
        if context is None:
            return None

        next_turn = _NextTurnState.model_validate(context.carried)
        thread = next_turn.thread.model_copy(update={"values": context.state})
        next_turn = next_turn.model_copy(update={"thread": thread})
        return _WorkingContext(session, tenant, context.version, context.messages, next_turn, stored=context)

    async def _cut_back(self, now: _WorkingContext, edit: MessageEditRequest) -> _WorkingContext | None:
        """The conversation before an edited message. It keeps what the policy has learned since."""
        before = await self._read(now.session, now.tenant, edit.context)
        if before is None:
            return None

        # Notices of late rollbacks are kept, because they may be about the sagas of messages before the edited one.
        added_since = from_json([message for message in now.messages if message not in before.messages])
        late_notices = [message for message in added_since if is_notice(message, NoticeKind.SETTLEMENT)]
        remaining_tools = {*now.next_turn.remaining_tools, *(effect.tool for effect in edit.withdrawn.remains)}
        notices = edit_notices(edit.withdrawn, late_notices)
        # The messages go back, but the versions of a conversation keep rising.
        rewound = replace(before, version=now.version, stored=now.stored)
        return rewound.adding(notices, seen=now.next_turn.seen, remaining_tools=tuple(sorted(remaining_tools)))


async def _text_of(message: SendMessageRequest) -> str | None:
    """The whole text of a message; None if it was stored separately, and has expired."""
    if message.stored is None:
        return message.text
    return await if_found(read_start_input(activity.client(), message.stored.workflow_id, str))
