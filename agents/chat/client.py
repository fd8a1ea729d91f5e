"""The client's side of a conversation: send a message, watch its saga, and receive the answer.

A turn can take days, so sending a message and getting its answer are separate steps::

    ticket = await chat.say(SendMessageRequest(text="Book the Ritz"))  # returns once the message is queued
    result = await chat.result(ticket)  # any process that has the ticket can wait for it

``PendingMessageEdit`` replaces an earlier message, after undoing what that message and the later ones did.
"""

import asyncio
import json
import mimetypes
import uuid
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Self

from pydantic import ValidationError
from temporalio.client import (
    Client,
    WithStartWorkflowOperation,
    WorkflowExecutionStatus,
    WorkflowFailureError,
    WorkflowUpdateFailedError,
)
from temporalio.common import Priority, WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.chat.attachments import (
    AttachmentRef,
    Attachments,
    store_file,
)
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import (
    MAX_INLINE,
    AcceptedTurn,
    MessageEditRequest,
    SendMessageRequest,
    SessionInput,
    StoredTextRef,
    TurnState,
)
from countermand.agents.chat.store import TEXT
from countermand.agents.chat.turn_io import TOOL_MISSING, TurnInput, TurnResult
from countermand.agents.chat.workflows.chat_session import BUSY, KEY_REUSED, NOT_EDITABLE, NOT_OWNER, ChatSession
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.chat.workflows.session_turn import turn_id_of
from countermand.agents.messages import WithdrawnEffect, WithdrawnTurns, cut_text
from countermand.cache.session_feed import BEGINNING, SessionFeed
from countermand.cache.values import FeedEvent
from countermand.saga.audit.entries import digest
from countermand.saga.history.owners import ownership_of_batch
from countermand.saga.history.restore_markers import STOPPED
from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.temporal_queries import (
    StoredData,
    bounded_gather,
    follow_history,
    if_found,
    owned_by,
    read_start_input,
)
from countermand.saga.idempotency.requests import check_key
from countermand.saga.model.access import TenantScope
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import AccessDenied, CountermandError, IdempotencyError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.ids import RESERVED
from countermand.saga.model.masking import masked_json
from countermand.saga.model.reports import LASTING, SagaReport, SagaState
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.types import EffectKind, Principal, SagaOptions
from countermand.saga.recovery.saga_reader import read_report, read_saga
from countermand.saga.recovery.undo_saga import NotRevocable, revocable, tools_for
from countermand.saga.revocation.client import revoke

POLL_INTERVAL = timedelta(milliseconds=100)
"""The time between two requests about a turn that is just starting or ending."""

_QUERY_TIMEOUT = timedelta(seconds=1)

_START_BACKOFF = Backoff(0.05, 2, factor=1.5)
"""The pauses between requests for a turn that has not started. Most start at once, but a queued one may wait."""

_STARTS_WITHIN = 0.15
"""Seconds after which a turn that has not started may be queued, or its session may have ended."""

_REASON = "its message was edited or answered again"
"""The reason, for the audit log, with which an edit undoes a saga."""

_MAX_ARGS = 200
"""How many characters of a call's arguments the list of an edit's effects shows."""


class SessionClosed(CountermandError):
    """The session accepts no more messages: start another one."""


class SessionBusy(CountermandError):
    """Too many messages are waiting: send it again when a turn has ended."""


class MessageNotEditable(CountermandError):
    """The message can't be edited, or not now; the conversation was not cut back."""


class ToolNotServed(CountermandError):
    """The graph uses a tool that the worker does not serve; the turn was not started."""


class TurnTerminated(CountermandError):
    """The turn's workflow was terminated; recovery undoes its effects."""


async def read_session(client: Client, session: str) -> SessionInput | None:
    """Return the start input of a session, which fixes its graph and model; None if the session does not exist.

    Raises:
        SessionClosed: The name is taken by another workflow, or by the sagas of a batch or an expired conversation.
    """
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    taken = SessionClosed(f"the name {session!r} is taken: choose another one for this conversation")
    try:
        began = await if_found(read_start_input(client, session, SessionInput))
    except ValidationError:
        # That error would quote the other workflow's input.
        raise taken from None
    if began is not None:
        return began
    # The new turns would get ids that those sagas have, or will have.
    if await ownership_of_batch(client, session) or await records_of(client).states_in_batch(session):
        raise taken
    return None


@dataclass(frozen=True, kw_only=True)
class ChatClient:
    """A client's view of one session."""

    client: Client
    task_queue: str
    session: str
    graph: ServedGraph
    model: str = ""
    options: SagaOptions = field(default_factory=SagaOptions)
    tenant: str = "default"
    feed: SessionFeed | None = None

    def __post_init__(self) -> None:
        if self.session in RESERVED:
            raise CountermandError(f"the session name {self.session!r} is reserved: choose another one")

    async def say(self, message: SendMessageRequest, idempotency_key: str | None = None) -> AcceptedTurn:
        """Send a message, and start the session if it does not exist; returns without waiting for the answer.

        Raises:
            AccessDenied: Another user or tenant has started the session.
            SessionClosed: The session has ended, or has reached its maximum number of turns.
            SessionBusy: Too many messages are waiting.
            ToolNotServed: The graph uses a tool that the worker does not serve.
            IdempotencyError: Its user has used the key for another message in this session.
            MessageNotEditable: It is an edit that the session refuses.
        """
        if idempotency_key is not None:
            turn_id = digest(check_key(idempotency_key))[-32:]
            message = message.model_copy(update={"turn_id": turn_id})
        message = await self._shortened(message.model_copy(update={"tenant": self.tenant}))

        while True:
            ticket = await self._send(message, idempotency_key)
            if not await self._is_outdated(ticket):
                return ticket
            # The session has to learn of the turn's end first: if the turn was rolled back, the message runs again.
            await asyncio.sleep(POLL_INTERVAL.total_seconds())

    async def _is_outdated(self, ticket: AcceptedTurn) -> bool:
        """Whether a repeated message got a turn that has ended, but that the session still considers running."""
        if not ticket.is_repeat or ticket.state is not TurnState.RUNNING:
            return False
        turn = await describe_workflow(self.client, ticket.saga_id)
        return turn is not None and turn.close_time is not None

    async def _shortened(self, message: SendMessageRequest) -> SendMessageRequest:
        """Store a long text in a workflow of its own, so that the session's history does not grow with it."""
        if len(message.text) <= MAX_INLINE:
            return message
        stored = StoredTextRef(workflow_id=f"{self.session}/text/{uuid.uuid4().hex}", digest=digest(message.text))
        await self.client.start_workflow(
            StoredData.run,
            message.text,
            id=stored.workflow_id,
            task_queue=self.task_queue,
            search_attributes=owned_by(self.options, Principal(user=message.by, tenant=self.tenant)),
        )
        return message.model_copy(update={"text": "…", "stored": stored})

    async def _send(self, message: SendMessageRequest, idempotency_key: str | None) -> AcceptedTurn:
        """Send a message once, as an update that also starts the session if necessary."""
        start = WithStartWorkflowOperation(
            ChatSession.run,
            SessionInput(
                graph=self.graph,
                model=self.model,
                options=self.options,
                tenant=self.tenant,
                user=message.by,
            ),
            id=self.session,
            task_queue=self.task_queue,
            id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
            # Turn numbers are part of saga ids, which are never reused: so a closed session stays closed.
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            search_attributes=owned_by(self.options, Principal(user=message.by, tenant=self.tenant)),
            # All that the session starts inherits this key, so that tenants share busy workers equally.
            priority=Priority(fairness_key=self.tenant),
        )
        try:
            return await self.client.execute_update_with_start_workflow(
                "countermand.say", message, result_type=AcceptedTurn, start_workflow_operation=start
            )
        except (WorkflowUpdateFailedError, WorkflowAlreadyStartedError) as error:
            # The start operation holds the error too; if that is never retrieved, Python prints a warning.
            with suppress(WorkflowAlreadyStartedError):
                await start.workflow_handle()
            refused = error.cause if isinstance(error.cause, ApplicationError) else None
            if refused is not None and refused.type == KEY_REUSED:
                raise IdempotencyError(idempotency_key or message.turn_id) from None
            raise self._error_for(refused) from error

    def _error_for(self, refused: ApplicationError | None) -> CountermandError:
        """Translate the session's refusal of a message. None means that the session's workflow has ended."""
        if refused is not None:
            if refused.type == NOT_OWNER:
                return AccessDenied(f"conversation {self.session!r}: {refused.message}")
            if refused.type == NOT_EDITABLE:
                return MessageNotEditable(refused.message)
            if refused.type == BUSY:
                return SessionBusy(f"session {self.session!r}: {refused.message}")
            if refused.type == TOOL_MISSING:
                return ToolNotServed(f"the graph can't run: {refused.message}")
        return SessionClosed(f"session {self.session!r} is closed: choose another --session")

    async def check_unchanged(self, name: str) -> None:
        """Check that an existing session has this chat's settings, so that reusing it can't bypass a stricter policy.

        Raises:
            SessionClosed: The session began with another model, graph or policy.
        """
        began = await read_session(self.client, self.session)
        if began is not None and _fixed_settings(began) != _fixed_settings(self):
            raise SessionClosed(f"conversation {name!r} began with another graph, policy or model: start a new one")

    async def first_unfinished_turn(self) -> int | None:
        """Return the number of the turn that is being answered; None if there is none. This needs no worker."""
        session = await if_found(self.client.get_workflow_handle(self.session).describe())
        if session is None:
            return None
        for child in session.raw_description.pending_children:
            # The child is a ``SessionTurn``, which begins before its turn's workflow and ends after it.
            turn = int(child.workflow_id.removeprefix(f"{self.session}/m"))
            saga = await if_found(self.client.get_workflow_handle(turn_id_of(self.session, turn)).describe())
            # Without a workflow, the turn is about to start.
            if saga is None or saga.status is WorkflowExecutionStatus.RUNNING:
                return turn
        return None

    async def tickets_from(self, turn: int) -> list[AcceptedTurn]:
        """Return the tickets of a turn and of all later ones."""
        status = await self.client.get_workflow_handle(self.session).query(ChatSession.status)
        return [ticket for ticket in status.turns if ticket.turn >= turn]

    async def attach(self, name: str, content: bytes) -> AttachmentRef:
        """Store a file for ``SendMessageRequest(attachments=...)``; the extension of ``name`` gives its type.

        Raises:
            CountermandError: Its type is unknown, or it is empty or has over 20 MB.
        """
        mime_type, _ = mimetypes.guess_type(name)
        if mime_type is None:
            raise CountermandError(f"the type of {name!r} is unknown: give it an extension such as .png, .pdf or .txt")
        return await store_file(
            self.client, content, name=name, mime_type=mime_type, tenant=self.tenant, task_queue=self.task_queue
        )

    async def watch(self, ticket: AcceptedTurn) -> AsyncGenerator[SagaReport | str]:
        """Yield the saga's report whenever it changes, and the model's tokens as they arrive, until the turn ends.

        While nothing happens, this only waits on open requests. Without a feed, no tokens are streamed.
        """
        # None follows the end of the turn, or an error of one of the tasks.
        updates: asyncio.Queue[SagaReport | str | None] = asyncio.Queue()
        answer = asyncio.create_task(self.result(ticket))
        readers = [asyncio.create_task(read(ticket, updates)) for read in (self._read_tokens, self._read_reports)]
        for task in (answer, *readers):
            task.add_done_callback(lambda _: updates.put_nowait(None))

        last_report: SagaReport | None = None
        try:
            while not (answer.done() and updates.empty()):
                update = await updates.get()
                if isinstance(update, str):
                    yield update
                elif update is None:
                    _raise_errors_of(readers)
                elif update != last_report:
                    last_report = update
                    yield update
            if answer.exception() is None and answer.result().saga != last_report:
                yield answer.result().saga
        finally:
            for task in (answer, *readers):
                task.cancel()

    async def report(self, ticket: AcceptedTurn) -> SagaReport | None:
        """The report of a turn's saga; None if it has not started, or no worker responds."""
        try:
            return await read_report(self.client, await self._saga_of(ticket), within=_QUERY_TIMEOUT)
        except RPCError:
            return None

    async def _saga_of(self, ticket: AcceptedTurn) -> str:
        """The id of a turn's saga. Raises ``RPCError`` if that is not known before the turn has started."""
        if not self.graph.keep_open:
            return ticket.saga_id
        # The ticket names a ``RelayedTurn``, whose input names the saga.
        turn = await read_start_input(self.client, ticket.saga_id, TurnInput)
        return turn.relay.saga if turn.relay else ticket.saga_id

    async def _read_reports(self, ticket: AcceptedTurn, updates: asyncio.Queue[SagaReport | str | None]) -> None:
        """Query the turn's saga whenever its history has grown, until it has ended."""
        for pause in _START_BACKOFF.seconds():
            # The turn may be queued, or Temporal may be restarting.
            with suppress(RPCError):
                saga_id = await self._saga_of(ticket)
                async for _ in follow_history(self.client, saga_id):
                    while (report := await read_report(self.client, saga_id, within=_QUERY_TIMEOUT)) is None:  # noqa: ASYNC110 - no event says that a worker is back
                        await asyncio.sleep(_QUERY_TIMEOUT.total_seconds())
                    updates.put_nowait(report)
                return
            await asyncio.sleep(pause)

    async def _read_tokens(self, ticket: AcceptedTurn, updates: asyncio.Queue[SagaReport | str | None]) -> None:
        """Forward the model's tokens from the session's feed."""
        if self.feed is None:
            return
        async for event in self.feed.for_tenant(self.tenant).tail(self.session, BEGINNING):
            if isinstance(event, FeedEvent) and event.kind == TEXT and event.data.get("saga") == ticket.saga_id:
                updates.put_nowait(str(event.data.get("text", "")))

    async def result(self, ticket: AcceptedTurn) -> TurnResult:
        """Wait for the turn's result.

        Raises:
            TurnTerminated: The turn's workflow was terminated, or Temporal has deleted it, or it was never started.
        """
        handle = self.client.get_workflow_handle_for(GraphTurn.run, ticket.saga_id)
        pauses = _START_BACKOFF.seconds()
        while True:
            try:
                return await handle.result()
            except RPCError as error:
                if error.status is not RPCStatusCode.NOT_FOUND:
                    raise
                if ticket.state is TurnState.ENDED:
                    raise TurnTerminated(f"{ticket.saga_id} has ended, but its answer is no longer stored") from error
                # The turn's workflow does not exist yet. Usually it is just being started.
                pause = next(pauses)
                if pause > _STARTS_WITHIN and await self._is_closed():
                    raise TurnTerminated(
                        f"session {self.session!r} ended before turn {ticket.turn} was started"
                    ) from error
                await asyncio.sleep(pause)
            except WorkflowFailureError as error:
                why = as_one_line(str(error.cause))
                # ``STOPPED`` is the reason with which the restore of a backup terminates a saga.
                outcome = "a person has to resolve it" if why == STOPPED else "recovery undoes it"
                raise TurnTerminated(f"{ticket.saga_id} was terminated ({why}); {outcome}") from error

    async def _is_closed(self) -> bool:
        session = await self.client.get_workflow_handle(self.session).describe()
        return session.close_time is not None

    async def cancel(self, ticket: AcceptedTurn, reason: str) -> None:
        """Cancel the turn's saga as soon as it has started; does nothing if it has ended."""
        ended = asyncio.create_task(self._wait_until_ended(ticket))
        try:
            while not ended.done():
                # The request fails while the turn is queued, because its workflow does not exist yet.
                with suppress(RPCError):
                    await self.client.get_workflow_handle(ticket.saga_id).cancel(reason=reason)
                    return
                await asyncio.wait({ended}, timeout=POLL_INTERVAL.total_seconds())
        finally:
            ended.cancel()

    async def _wait_until_ended(self, ticket: AcceptedTurn) -> None:
        """Wait until the turn has ended in any way."""
        with suppress(CountermandError, RPCError):
            await self.result(ticket)


def _raise_errors_of(tasks: Iterable[asyncio.Task[None]]) -> None:
    for task in tasks:
        if task.done():
            task.result()


def _fixed_settings(session: SessionInput | ChatClient) -> object:
    """The settings that can't change during a conversation."""
    return session.model, session.graph.authority


# Edit a message, or have it answered again: undo the sagas from there on, cut the conversation back, and send it.
#
# Each undo is durable, and reports to the conversation. So an edit that stops halfway leaves a conversation that knows
# what was undone, and can be repeated.


@dataclass(frozen=True)
class _WithdrawnSaga:
    """A saga that an edit withdraws, with its effects that may still be in place."""

    id: str
    is_open: bool
    effects: tuple[WithdrawnEffect, ...]

    @property
    def is_undoable(self) -> bool:
        return any(effect.undo for effect in self.effects)


@dataclass(frozen=True)
class PendingMessageEdit:
    """An edit that is about to be made.

    Attributes:
        problem: Why the session would refuse the edit; empty if it would accept it.
        sagas: The sagas of the edited message and all later ones, newest first; empty if there is a problem.
    """

    chat: ChatClient
    edit: MessageEditRequest
    attachments: Attachments
    problem: str
    sagas: tuple[_WithdrawnSaga, ...] = ()

    @classmethod
    async def read(cls, chat: ChatClient, turn: int, newest: int | None = None) -> Self:
        """Read what an edit would undo, up to the turn ``newest`` or the last one. Raises ``MessageNotEditable``."""
        edited = await _input_of(chat, turn)
        session = chat.client.get_workflow_handle(chat.session)
        if not newest:
            status = await session.query(ChatSession.status)
            newest = status.turns[-1].turn

        # If this message has itself replaced another, the effects that the earlier edit has left are listed again.
        first = edited.withdrawn.first if edited.withdrawn else turn
        edit = MessageEditRequest(
            turn=turn, newest=newest, withdrawn=WithdrawnTurns(first=first), context=edited.context
        )
        if problem := await session.query(ChatSession.why_not_editable, edit):
            return cls(chat, edit, edited.attachments, problem)

        sagas = await _read_sagas_of_turns(chat, first, newest)
        return cls(chat, edit, edited.attachments, problem="", sagas=tuple(sagas))

    @property
    def effects(self) -> list[WithdrawnEffect]:
        """The effects of these sagas that may still be in place, newest first."""
        return [effect for saga in self.sagas for effect in saga.effects]

    @property
    def revokes(self) -> bool:
        """Whether the edit undoes a saga that has committed."""
        return any(saga.is_undoable and not saga.is_open for saga in self.sagas)

    async def send(
        self, message: SendMessageRequest, *, actor: str, idempotency_key: str | None = None
    ) -> AcceptedTurn:
        """Undo the sagas, then send the new message with the old one's attachments. Raises like ``ChatClient.say``.

        Args:
            message: The new message.
            actor: Who has confirmed the undos, as the audit log names people.
            idempotency_key: As in ``ChatClient.say``.
        """
        message = message.model_copy(update={"attachments": self.attachments})
        # The session has to see the key before anything is undone. So it first gets an edit with a wrong ``newest``,
        # which it can't accept. A repeat of an earlier edit gets that edit's ticket, and a reused key raises.
        try:
            return await self._say(message, self.edit.model_copy(update={"newest": 0}), idempotency_key)
        except MessageNotEditable as error:
            if self.problem:
                raise MessageNotEditable(self.problem) from error

        residual_effects: list[WithdrawnEffect] = []
        for saga in self.sagas:
            residual_effects += await _undo(self.chat, saga, actor)
        withdrawn = WithdrawnTurns(first=self.edit.withdrawn.first, remains=tuple(residual_effects))
        return await self._say(message, self.edit.model_copy(update={"withdrawn": withdrawn}), idempotency_key)

    async def _say(
        self, message: SendMessageRequest, edit: MessageEditRequest, idempotency_key: str | None
    ) -> AcceptedTurn:
        return await self.chat.say(message.model_copy(update={"edit": edit}), idempotency_key)


async def _input_of(chat: ChatClient, turn: int) -> TurnInput:
    turn_input = await if_found(read_start_input(chat.client, turn_id_of(chat.session, turn), TurnInput))
    if turn_input is None:
        raise MessageNotEditable(f"message {turn} has not been answered, or is too old to be edited")
    return turn_input


async def _read_sagas_of_turns(chat: ChatClient, first: int, last: int) -> list[_WithdrawnSaga]:
    """Read the sagas of the turns from ``first`` to ``last``, newest first."""
    turns = await bounded_gather(lambda number: _input_of(chat, number), range(last, first - 1, -1))
    saga_ids = [turn.relay.saga if turn.relay else turn_id_of(chat.session, turn.turn) for turn in turns]
    # With ``keep_open``, several turns share one saga.
    distinct_ids = dict.fromkeys(saga_ids)
    return await bounded_gather(lambda saga_id: _read_saga(chat.client, saga_id), distinct_ids)


async def _read_saga(client: Client, saga_id: str) -> _WithdrawnSaga:
    """Read which effects of a saga may be in place, and which of them an edit can undo."""
    saga = await read_saga(client, saga_id)
    tools = await tools_for(client, saga_id)
    is_open = saga.running and saga.state is SagaState.OPEN
    if saga.state is SagaState.COMPENSATED:
        return _WithdrawnSaga(saga_id, is_open, effects=())

    residual_steps = {residual.step_no for residual in saga.residuals}
    writes = [step for step in reversed(saga.steps) if tools.named(step.tool).effect is not EffectKind.READ]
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
    return _WithdrawnSaga(saga_id, is_open, tuple(effects))


async def _undo(chat: ChatClient, saga: _WithdrawnSaga, actor: str) -> tuple[WithdrawnEffect, ...]:
    """Roll back an open saga or revoke a committed one, and return the effects that remain."""
    client = chat.client
    if saga.is_open:
        handle = client.get_workflow_handle(saga.id)
        await if_found(handle.cancel(reason=_REASON))
        with suppress(WorkflowFailureError):
            await handle.result()
    elif saga.is_undoable and await revocable(client, saga.id):
        # With a conflict or ``four_eyes``, the saga stays as it is, and its effects are returned below.
        with suppress(NotRevocable):
            await revoke(client, saga.id, by=actor, actor=actor, reason=_REASON, scope=TenantScope(tenant=chat.tenant))

    if not saga.effects:
        return ()
    afterwards = await _read_saga(client, saga.id)
    return afterwards.effects
