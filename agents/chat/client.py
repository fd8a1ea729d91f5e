"""The client's side of a conversation: send a message, watch its saga, and receive the answer.

A turn can take days, so sending a message and getting its answer are separate steps::

    ticket = await chat.say(SendMessageRequest(text="Book the Ritz"))  # returns once the message is queued
    result = await chat.result(ticket)  # any process that has the ticket can wait for it

``PendingMessageEdit`` replaces an earlier message, after undoing what that message and the later ones did.
"""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Self

from pydantic import JsonValue, ValidationError
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import (
    Client,
    WorkflowFailureError,
    WorkflowUpdateFailedError,
    WorkflowUpdateRPCTimeoutOrCancelledError,
)
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError
from temporalio.service import RPCError

from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import (
    AcceptedTurn,
    MessageEditRequest,
    MessageRef,
    SendMessageRequest,
    SessionInput,
    StoredTurn,
    TurnRequest,
    TurnState,
    turn_id_of,
    why_number_is_reused,
)
from countermand.agents.chat.store import TEXT, conversations_of
from countermand.agents.chat.turn_io import TOOL_MISSING, TurnInput, TurnResult
from countermand.agents.chat.withdrawals import WithdrawnSaga, preview_withdrawal
from countermand.agents.chat.workflows.chat_session import (
    ANSWER_MESSAGE,
    BUSY,
    FOLLOW_SAGA,
    KEY_REUSED,
    NOT_EDITABLE,
    NOT_OWNER,
    UNKNOWN_TURN,
    ChatSession,
    reopen_session,
    start_session,
)
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.agents.messages import WithdrawnEffect, WithdrawnTurns
from countermand.cache.session_feed import BEGINNING, SessionFeed
from countermand.cache.values import FeedEvent
from countermand.saga.audit.entries import digest
from countermand.saga.client.admission import AdmissionController
from countermand.saga.history.load import read_report
from countermand.saga.history.owners import ownership_of_session
from countermand.saga.history.runs import describe_workflow, why_gone
from countermand.saga.history.temporal_queries import (
    bounded_gather,
    follow_history,
    if_found,
    read_start_input,
)
from countermand.saga.idempotency.requests import check_key
from countermand.saga.model.access import Ownership
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import AccessDenied, AuditError, CountermandError, IdempotencyError, SagaRolledBack
from countermand.saga.model.ids import RESERVED
from countermand.saga.model.reports import LASTING, SagaReport, SagaState
from countermand.saga.model.types import JsonObject, Principal, SagaOptions
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga

_QUERY_TIMEOUT = timedelta(seconds=1)

_BACKOFF = Backoff(0.05, 1, factor=1.5)
"""The pauses between requests for what has no long poll, such as a saga that has not been started yet."""

_UNDO_SECONDS = 60
"""How long the sender of an edit waits for its undos. The session continues them afterwards."""

type _Updates = asyncio.Queue[SagaReport | str | asyncio.Task[object]]
"""What a turn's readers have found, and each of their tasks once it has ended."""


class SessionClosed(CountermandError):
    """The session accepts no more messages: start another one."""


class SessionBusy(CountermandError):
    """Too many messages are waiting: send it again when a turn has ended."""


class MessageNotEditable(CountermandError):
    """The message can't be edited, or not now; the conversation was not cut back."""


class ToolNotServed(CountermandError):
    """The graph uses a tool that the worker does not serve; the turn was not started."""


class TurnTerminated(CountermandError):
    """The turn has no answer, as when its saga or its session was terminated. The message says what follows."""


async def read_session(client: Client, session: str) -> SessionInput | None:
    """Return the start input of a session, which fixes its graph and model; None if the session does not exist.

    Raises:
        SessionClosed: The name is taken by another workflow, or by a batch, or by an expired or erased conversation.
    """
    from countermand.saga.records.jobs import ownership_of_batch  # noqa: PLC0415 - as below
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    taken = SessionClosed(f"the name {session!r} is taken: choose another one for this conversation")
    store = conversations_of(client)
    if idle := await store.read_idle_session(session):
        return idle
    try:
        began = await if_found(read_start_input(client, session, SessionInput))
    except ValidationError:
        # That error would quote the other workflow's input.
        raise taken from None
    if began is not None:
        return began
    # The new turns would get ids that those sagas have, or will have.
    if await ownership_of_batch(client, session) or await records_of(client).ids_in_batch(session):
        raise taken
    if await store.read_turn(session, 1) and not await describe_workflow(client, session):
        raise taken
    if await store.was_erased(session):
        raise taken
    # An erased conversation has lost its messages' keys, so a late copy of a message would take effect again.
    if await why_gone(client, turn_id_of(session, 1)) and await records_of(client).erased_sagas(f"{session}/"):
        raise taken
    return None


async def newest_request(client: Client, events: Sequence[HistoryEvent]) -> TurnRequest | None:
    """Return the last turn that a session has started in a history; None if it has started none."""
    for event in reversed(events):
        scheduled = event.activity_task_scheduled_event_attributes
        if scheduled.activity_type.name in {ANSWER_MESSAGE, FOLLOW_SAGA}:
            (request,) = await client.data_converter.decode(scheduled.input.payloads[:1], [TurnRequest])
            return request
    return None


async def read_newest_request(client: Client, session: str) -> TurnRequest | None:
    """Return the last turn that a session's newest run has started, if any. This needs no worker."""
    history = await if_found(client.get_workflow_handle(session).fetch_history())
    return history and await newest_request(client, history.events)


async def count_started_turns(client: Client, events: Sequence[HistoryEvent]) -> int:
    """Return how many turns a session has started, in a history or before it."""
    if request := await newest_request(client, events):
        return request.turn
    given = events[0].workflow_execution_started_event_attributes.input.payloads
    (start,) = await client.data_converter.decode(given, [SessionInput])
    return len(start.turn_ids) - len(start.queued)


async def ownership_of_conversation(client: Client, session: str) -> Ownership | None:
    """Who has sent a conversation's first message, also after Temporal has deleted its workflow."""
    if ownership := await ownership_of_session(client, session):
        return ownership
    first = await conversations_of(client).read_turn(session, 1)
    return Ownership.of(first.message.sender) if first else None


async def wait_for_turn(client: Client, session: str, turn: int) -> None:
    """Wait until a turn has ended, or its session has closed. All who wait for one turn share one update."""
    handle = client.get_workflow_handle(session)
    for pause in _BACKOFF.seconds():
        try:
            if await if_found(handle.execute_update(ChatSession.wait_for_turn, turn, id=f"turn-{turn}")):
                return
        except (WorkflowUpdateFailedError, WorkflowUpdateRPCTimeoutOrCancelledError) as error:
            # Temporal's client wraps a cancellation, which has to reach its sender unchanged.
            if isinstance(error.__cause__, asyncio.CancelledError):
                raise error.__cause__ from None
            if isinstance(error.cause, ApplicationError) and error.cause.type == UNKNOWN_TURN:
                return
        # The workflow has closed, or continues as new.
        described = await describe_workflow(client, session)
        if described is None or described.close_time:
            return
        await asyncio.sleep(pause)


@dataclass(frozen=True, kw_only=True)
class ChatClient:
    """A client's view of one session. Its copies for other sessions share the queue ``admission``."""

    client: Client
    task_queue: str
    session: str
    graph: ServedGraph
    model: str = ""
    options: SagaOptions = field(default_factory=SagaOptions)
    tenant: str = "default"
    feed: SessionFeed | None = None
    admission: AdmissionController = field(default_factory=partial(AdmissionController, timedelta(minutes=10)))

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
            MessageRefused: It seems to have a secret.
            MessageNotEditable: It is an edit that the session refuses.
            SagaRolledBack: It is a repeat, and its saga was undone after its answer.
            AuditError: The database is unavailable, so the message was not sent.
            Overloaded: Temporal or the workers are so far behind that the message was not sent.
        """
        # The search takes half a second for each megabyte of its files.
        await asyncio.to_thread(message.check_has_no_secret)
        ref = MessageRef(
            id=f"message/{uuid.uuid4().hex}",
            turn_id=message.turn_id if idempotency_key is None else digest(check_key(idempotency_key))[-32:],
            content=message.content,
            sender=Principal(user=message.by, tenant=self.tenant),
            edit=message.edit,
            former_id=digest([message.by, idempotency_key])[-32:] if idempotency_key else "",
        )
        session = self.client.get_workflow_handle(self.session)
        permit = await self.admission.enter(is_new=True)
        try:
            with permit.sending():
                await conversations_of(self.client).write_message(ref.id, ref.sender, message)
                while (ticket := await if_found(session.execute_update(ChatSession.say, ref))) is None:
                    await self._open_session(message.by)
        except (WorkflowUpdateFailedError, WorkflowAlreadyStartedError) as error:
            raise self._error_for(error.cause, idempotency_key or message.turn_id) from error
        stored = await self._read_turn(ticket.turn) if ticket.is_repeat else None
        if stored and stored.result:
            await _check_not_undone(self.client, stored.result.saga)
        return ticket

    async def _open_session(self, user: str | None) -> None:
        """Start the workflow of an idle or a new session. Raises if the session has closed, or its name is taken."""
        if await reopen_session(self.client, self.session):
            return
        await read_session(self.client, self.session)
        start = SessionInput(
            task_queue=self.task_queue,
            graph=self.graph,
            model=self.model,
            options=self.options,
            tenant=self.tenant,
            user=user,
        )
        await start_session(self.client, self.session, start)

    def _error_for(self, refusal: BaseException | None, key: str) -> CountermandError:
        """Translate the session's refusal of a message."""
        closed = SessionClosed(f"session {self.session!r} is closed: choose another --session")
        if not isinstance(refusal, ApplicationError):
            return closed
        errors: dict[str | None, CountermandError] = {
            KEY_REUSED: IdempotencyError(key),
            NOT_OWNER: AccessDenied(f"conversation {self.session!r}: {refusal.message}"),
            NOT_EDITABLE: MessageNotEditable(refusal.message),
            BUSY: SessionBusy(f"session {self.session!r}: {refusal.message}"),
            TOOL_MISSING: ToolNotServed(f"the graph can't run: {refusal.message}"),
        }
        return errors.get(refusal.type, closed)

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
        request = await read_newest_request(self.client, self.session)
        if request is None or await conversations_of(self.client).read_turn(self.session, request.turn):
            return None
        return request.turn

    async def tickets_from(self, turn: int) -> list[AcceptedTurn]:
        """Return the tickets of a turn and of all later ones."""
        status = await self.client.get_workflow_handle(self.session).query(ChatSession.status)
        return [ticket for ticket in status.turns if ticket.turn >= turn]

    async def watch(self, ticket: AcceptedTurn) -> AsyncGenerator[SagaReport | str]:
        """Yield the saga's report whenever it changes, and the model's tokens as they arrive, until the turn ends.

        While nothing happens, this only waits on open requests. Without a feed, no tokens are streamed.
        """
        updates: _Updates = asyncio.Queue()
        answer = asyncio.create_task(self.result(ticket))
        tokens = asyncio.create_task(self._read_tokens(ticket, updates))
        reports = asyncio.create_task(self._read_reports(ticket, updates))
        for task in (answer, tokens, reports):
            task.add_done_callback(updates.put_nowait)

        last_report: SagaReport | None = None
        try:
            while (update := await updates.get()) is not answer:
                if isinstance(update, str):
                    yield update
                elif isinstance(update, asyncio.Task):
                    # This raises the error of a reader that has failed.
                    update.result()
                elif update != last_report:
                    last_report = update
                    yield update
            if answer.exception() is None and answer.result().saga != last_report:
                yield answer.result().saga
        finally:
            for task in (answer, tokens, reports):
                task.cancel()

    async def report(self, ticket: AcceptedTurn) -> SagaReport | None:
        """The report of a turn's saga; None if it has not started, or no worker responds."""
        try:
            return await read_report(self.client, await self._saga_of(ticket), within=_QUERY_TIMEOUT)
        except RPCError:
            return None

    async def _saga_of(self, ticket: AcceptedTurn) -> str:
        """The id of the saga that a turn has, or may begin. With ``keep_open``, an earlier turn may have begun it."""
        request = await read_newest_request(self.client, self.session) if self.graph.keep_open else None
        return request.saga_id if request and request.turn == ticket.turn else ticket.saga_id

    async def _read_reports(self, ticket: AcceptedTurn, updates: _Updates) -> None:
        """Query the turn's saga whenever its history has grown, until it has ended."""
        if ticket.state is TurnState.QUEUED:
            await wait_for_turn(self.client, self.session, ticket.turn - 1)
        for pause in _BACKOFF.seconds():
            # The turn may have needed no saga so far, or Temporal may be restarting.
            with suppress(RPCError):
                saga_id = await self._saga_of(ticket)
                async for _ in follow_history(self.client, saga_id):
                    while (report := await read_report(self.client, saga_id, within=_QUERY_TIMEOUT)) is None:  # noqa: ASYNC110 - no event says that a worker is back
                        await asyncio.sleep(_QUERY_TIMEOUT.total_seconds())
                    updates.put_nowait(report)
                return
            await asyncio.sleep(pause)

    async def _read_tokens(self, ticket: AcceptedTurn, updates: _Updates) -> None:
        """Forward the model's tokens from the session's feed."""
        if self.feed is None:
            return
        async for event in self.feed.for_tenant(self.tenant).tail(self.session, BEGINNING):
            if isinstance(event, FeedEvent) and event.kind == TEXT and event.data.get("saga") == ticket.saga_id:
                updates.put_nowait(str(event.data.get("text", "")))

    async def result(self, ticket: AcceptedTurn) -> TurnResult:
        """Wait for the turn's result.

        Raises:
            TurnTerminated: Its saga or its session was terminated, or its conversation has expired.
        """
        if ticket.state is not TurnState.ENDED:
            await wait_for_turn(self.client, self.session, ticket.turn)
        stored = await self._read_turn(ticket.turn)
        if stored is None:
            return await self._result_of_saga(ticket)
        _check_same_message(ticket, stored.message.turn_id)
        if stored.result is None:
            raise TurnTerminated(stored.failure)
        return stored.result

    async def _result_of_saga(self, ticket: AcceptedTurn) -> TurnResult:
        """Wait for a turn whose session has stored no answer. Its saga outlives a session that is terminated."""
        with suppress(WorkflowFailureError):
            result = await if_found(self.client.get_workflow_handle_for(GraphTurn.run, ticket.saga_id).result())
            # A saga that spans messages returns the answer to the last of them.
            if result and result.turn == ticket.turn:
                _check_same_message(ticket, result.turn_id)
                return result
        raise TurnTerminated(
            f"session {self.session!r} has ended or expired without an answer to turn {ticket.turn}: "
            "see 'countermand saga list' for any calls that it has made"
        )

    async def _read_turn(self, turn: int) -> StoredTurn | None:
        """Read a turn that has ended. An error would suggest that it has failed, so this waits out an outage."""
        while True:
            with suppress(AuditError):
                return await conversations_of(self.client).read_turn(self.session, turn)
            await asyncio.sleep(_BACKOFF.longest)

    async def cancel(self, ticket: AcceptedTurn, reason: str) -> None:
        """Ask to stop and undo a turn that is running or queued, or the saga that it has left open.

        The turn may end before the request reaches it, so read its ``result``.
        """
        await cancel_turn(self.client, self.session, ticket.turn, reason, turn_id=ticket.turn_id)


async def cancel_turn(client: Client, session: str, turn: int, reason: str, *, turn_id: str | None = None) -> None:
    """Do what ``ChatClient.cancel`` does.

    After a reset or a restore, two messages may have one number. Without a ``turn_id``, both are cancelled.
    """
    # The order matters: see ``DeferredSaga``.
    await if_found(client.get_workflow_handle(session).signal(ChatSession.cancel_turn, args=[turn, turn_id, reason]))
    async for saga_id, message_turn_id in _sagas_of_turn(client, session, turn):
        if turn_id in {None, message_turn_id}:
            await if_found(client.get_workflow_handle(saga_id).cancel(reason=reason))


async def _sagas_of_turn(client: Client, session: str, turn: int) -> AsyncGenerator[tuple[str, str]]:
    """Yield the sagas that a turn may have begun or continued, each with the ``turn_id`` of that turn's message."""
    own_id = turn_id_of(session, turn)
    began = None
    # An application may give such an id to a saga of its own, which has another input.
    with suppress(ValueError):
        began = await if_found(read_start_input(client, own_id, TurnInput))
    yield own_id, began.turn_id if began else ""

    request = await read_newest_request(client, session)
    if request and request.turn == turn:
        yield request.saga_id, request.message.turn_id
    # The turn may have left an earlier one's saga open, which a new run of the session does not show.
    stored = await conversations_of(client).read_turn(session, turn)
    if stored and stored.saga_id:
        yield stored.saga_id, stored.message.turn_id


async def _check_not_undone(client: Client, answered: SagaReport) -> None:
    """Raise ``SagaRolledBack`` if a stored answer confirms an order that was undone since, as by a revocation."""
    in_effect = {SagaState.OPEN, *LASTING}
    with suppress(SagaNotFound):
        report = (await read_saga(client, answered.id)).as_report()
        if answered.state in in_effect and report.state not in in_effect:
            raise SagaRolledBack(report.for_customer())


def _check_same_message(ticket: AcceptedTurn, turn_id: str) -> None:
    if turn_id != ticket.turn_id:
        raise TurnTerminated(why_number_is_reused(ticket.saga_id))


def _fixed_settings(session: SessionInput | ChatClient) -> object:
    """The settings that can't change during a conversation."""
    return session.model, session.graph.authority


# Edit a message, or have it answered again: undo the sagas from there on, cut the conversation back, and answer it.
#
# The client only lists those sagas. The session does the rest, so that an edit outlives its client.


@dataclass(frozen=True)
class PendingMessageEdit:
    """An edit that is about to be made.

    Attributes:
        problem: Why the session would refuse the edit; empty if it would accept it.
        sagas: The sagas of the edited message and all later ones, newest first; empty if there is a problem.
    """

    chat: ChatClient
    edit: MessageEditRequest
    attachments: tuple[JsonObject, ...]
    problem: str
    sagas: tuple[WithdrawnSaga, ...] = ()

    @classmethod
    async def read(cls, chat: ChatClient, turn: int, newest: int | None = None) -> Self:
        """Read what an edit would undo, up to the turn ``newest`` or the last one. Raises ``MessageNotEditable``."""
        edited = await _stored_turn(chat, turn)
        message = await conversations_of(chat.client).read_message(edited.message.id)
        if message is None:
            raise MessageNotEditable(f"message {turn} is too old to be edited")
        await reopen_session(chat.client, chat.session)
        session = chat.client.get_workflow_handle(chat.session)
        if not newest:
            status = await session.query(ChatSession.status)
            newest = status.turns[-1].turn

        # If this message has itself replaced another, the effects that the earlier edit has left are listed again.
        first = message.edit.withdrawn.first if message.edit else turn
        edit = MessageEditRequest(
            turn=turn, newest=newest, withdrawn=WithdrawnTurns(first=first), context=edited.context
        )
        if problem := await session.query(ChatSession.why_not_editable, edit):
            return cls(chat, edit, message.attachments, problem)

        sagas = await _read_sagas_of_turns(chat, first, newest)
        return cls(chat, edit, message.attachments, problem="", sagas=tuple(sagas))

    @property
    def effects(self) -> list[WithdrawnEffect]:
        """The effects of these sagas that may still be in place, newest first."""
        return [effect for saga in self.sagas for effect in saga.effects]

    @property
    def digest(self) -> str:
        """Identifies what the edit would undo, leave and refund, to bind it to its preview; empty if nothing."""
        shown: list[JsonValue] = [[effect.saga, effect.tool, effect.args, bool(effect.undo)] for effect in self.effects]
        shown += [refund for saga in self.sagas for refund in saga.refunds]
        return digest(shown) if shown else ""

    @property
    def revokes(self) -> bool:
        """Whether the edit undoes a saga that has committed."""
        return any(saga.is_undoable and not saga.is_open for saga in self.sagas)

    async def send(
        self, message: SendMessageRequest, *, actor: str, idempotency_key: str | None = None
    ) -> AcceptedTurn:
        """Send the new message with the old one's attachments, and wait for the undos. Raises like ``say``.

        Args:
            message: The new message.
            actor: Who has confirmed the undos, as the audit log names people.
            idempotency_key: As in ``ChatClient.say``.
        """
        undoes = [saga.id for saga in self.sagas if saga.is_open or saga.is_undoable]
        remains = tuple(effect for effect in self.effects if effect.saga not in undoes)
        withdrawn = WithdrawnTurns(first=self.edit.withdrawn.first, remains=remains)
        edit = self.edit.model_copy(update={"withdrawn": withdrawn, "undoes": tuple(undoes), "actor": actor})
        if self.problem:
            # No sagas are listed, so the session must not accept it. But a repeat of an earlier edit gets its ticket.
            edit = edit.model_copy(update={"newest": 0})
        message = message.model_copy(update={"attachments": self.attachments, "edit": edit})
        try:
            ticket = await self.chat.say(message, idempotency_key)
        except MessageNotEditable as error:
            raise MessageNotEditable(self.problem or str(error)) from error
        if undoes:
            await self._wait_for_undos(ticket)
        return ticket

    async def _wait_for_undos(self, ticket: AcceptedTurn) -> None:
        """Wait until the edit's turn has begun. Until then, its conversation still shows the turns that it replaces."""
        for pause in _BACKOFF.seconds(_UNDO_SECONDS):
            request = await read_newest_request(self.chat.client, self.chat.session)
            if request and request.turn >= ticket.turn:
                return
            await asyncio.sleep(pause)


async def _stored_turn(chat: ChatClient, turn: int) -> StoredTurn:
    stored = await conversations_of(chat.client).read_turn(chat.session, turn)
    if stored is None:
        raise MessageNotEditable(f"message {turn} has not been answered: wait for it, or stop it")
    return stored


async def _read_sagas_of_turns(chat: ChatClient, first: int, last: int) -> list[WithdrawnSaga]:
    """Preview the sagas of the turns from ``first`` to ``last``, newest first."""
    turns = await bounded_gather(lambda number: _stored_turn(chat, number), range(last, first - 1, -1))
    # With ``keep_open``, several turns share one saga.
    saga_ids = dict.fromkeys(turn.saga_id for turn in turns if turn.saga_id)
    try:
        return await preview_withdrawal(chat.client, saga_ids)
    except SagaNotFound as error:
        raise MessageNotEditable(f"message {first} is too old to be edited") from error
