"""Where conversations are kept: in checkpoints, with the context cache in front of them.

A conversation is a thread. Its graph writes the checkpoints of its own state there. After each turn, Countermand adds
a checkpoint in a namespace of its own, the ``SessionContext``. A context names the graph's checkpoint which the next
turn continues from. It also has what the graph does not: the transcript with the turns that were rolled back, and what
the policy remembers. The session's workflow holds only a reference to the newest context.

Clients and workers also pass each other messages and answers through the store, and an idle session leaves its state
there. Each of these values is a checkpoint too, so that it is encrypted, expires and is erased like the others.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from pydantic import BaseModel
from temporalio import activity
from temporalio.client import Client, Interceptor

from countermand.agents.chat.session_state import SendMessageRequest, SessionInput, StoredTurn
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import ContextRef, SessionContext
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import AuditError, CountermandError
from countermand.saga.model.types import JsonObject, Principal, StepContext
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.pipeline.pipeline import AttemptPhase, ProgressListener
from countermand.saga.storage.envelope import UndecodableValue

if TYPE_CHECKING:
    from countermand.cache.sql_checkpointer import SqlCheckpointer


STEP = "step"
TEXT = "text"
"""The kinds of events in a session's feed, the stream from which clients show the progress of a turn."""

EXPIRED = "the conversation's state has expired, or was erased: start a new conversation"
CHANGED_OUTSIDE = "the conversation's state was changed outside this chat: start a new conversation"

_FAILOVER_SECONDS = 30

_NAMESPACE = "countermand_context"
_CHANNEL = "context"

_OWNER_NAMESPACE = "countermand_owner"
"""Has an empty checkpoint whose id names the conversation's owner. Unlike encrypted metadata, an id can be queried."""

_MESSAGE_NAMESPACE = "countermand_message"
"""Has a message, under the id of its sender. Each message has its own thread, since its session may still refuse it."""

_TURN_NAMESPACE = "countermand_turn_"

_SESSION_NAMESPACE = "countermand_idle_session"
_IDLE_STATE = "1"
_ERASURE = "2"
"""The ids of that namespace's checkpoints. Readers get the highest, so no session can overwrite an erasure's mark."""


@dataclass(eq=False)
class ConversationStore(Interceptor):
    """Reads and writes conversations. It intercepts nothing: as an interceptor, ``conversations_of`` can find it.

    Attributes:
        checkpointer: Keeps the contexts, and the threads of graphs that have no checkpointer of their own.
        cache: Shared by all workers; without it, each read goes to the checkpointer.
    """

    checkpointer: BaseCheckpointSaver[Any] = field(default_factory=InMemorySaver)
    cache: ContextCache | None = None

    async def read(self, ref: ContextRef, tenant: str) -> SessionContext | None:
        """Return exactly the context that ``ref`` names; None if it has expired, or is another tenant's."""
        cached = await self.cache.for_tenant(tenant).get(ref) if self.cache else None
        if activity.in_activity():
            reads = activity.metric_meter().create_counter("countermand_context_reads", "Contexts read, by source.")
            reads.add(1, {"source": "database" if cached is None else "cache"})
        if cached is not None:
            return cached

        canonical = await asyncio.to_thread(self._load, _thread_of(ref) | {"checkpoint_id": _checkpoint_id(ref)})
        if canonical is None:
            return None
        stored = SessionContext.from_canonical(canonical)
        # ``stored.ref`` is computed from the content, so it differs if the checkpoint holds anything else.
        if stored.ref != ref or stored.tenant != tenant:
            return None
        await self._cache(stored)
        return stored

    async def write(self, context: SessionContext, *, replacing: SessionContext | None = None) -> ContextRef:
        """Store a context, and return its reference. Storing it again changes nothing.

        ``replacing`` is the conversation's newest context so far. It stays readable, but takes little space from now.
        """
        await asyncio.to_thread(self._save, context, replacing)
        await self._cache(context)
        return context.ref

    async def record_owner(self, session: str, owner: Principal) -> None:
        """Record who has begun a conversation, so that an erasure finds it after Temporal has deleted its workflow."""
        await self._put(session, _OWNER_NAMESPACE, _owner_id(owner), None)

    async def write_message(self, message_id: str, sender: Principal, message: SendMessageRequest) -> None:
        """Store a message, with its files."""
        await self._put(message_id, _MESSAGE_NAMESPACE, _owner_id(sender), message)

    async def read_message(self, message_id: str) -> SendMessageRequest | None:
        """Return a message; None if it has expired."""
        return await self._get(message_id, _MESSAGE_NAMESPACE, SendMessageRequest)

    async def write_turn(self, session: str, number: int, turn: StoredTurn) -> None:
        """Store how a turn has ended."""
        # A run that seemed lost may finish after a saga has taken its turn over. Readers get the highest id.
        checkpoint_id = "2" if turn.saga_id else "1"
        await self._put(session, f"{_TURN_NAMESPACE}{number}", checkpoint_id, turn)

    async def read_turn(self, session: str, number: int) -> StoredTurn | None:
        """Return a turn; None if it has no answer, or has expired. It is final once its session counts it as ended."""
        return await self._get(session, f"{_TURN_NAMESPACE}{number}", StoredTurn)

    async def count_turns(self, session: str) -> int:
        """Return how many turns of a conversation are stored, including those that can't be decrypted."""

        def is_missing(number: int) -> bool:
            at = {"thread_id": session, "checkpoint_ns": f"{_TURN_NAMESPACE}{number}"}
            try:
                return self.checkpointer.get_tuple({"configurable": at}) is None
            except UndecodableValue:
                return False

        # Turns are stored in order, and their numbers have at most four digits.
        return await asyncio.to_thread(bisect_left, range(1, 10_000), x=True, key=is_missing)

    async def write_idle_session(self, session: str, state: SessionInput | None) -> None:
        """Store the state with which a session's workflow can be started again; None if it must not be."""
        await self._put(session, _SESSION_NAMESPACE, _IDLE_STATE, state)

    async def read_idle_session(self, session: str) -> SessionInput | None:
        """Return the state of a session that has closed because it was idle; None for any other."""
        return await self._get(session, _SESSION_NAMESPACE, SessionInput)

    async def begin_erasure(self, session: str) -> None:
        """Mark a conversation as about to be erased, so that its workflow is never started again."""
        await self._put(session, _SESSION_NAMESPACE, _ERASURE, None)

    async def was_erased(self, session: str) -> bool:
        """Whether an erased conversation has had this name, so that a stalled worker may still write under it."""
        from countermand.cache.sql_checkpointer import SqlCheckpointer  # noqa: PLC0415 - SQLAlchemy would slow every import

        store = self.checkpointer
        return isinstance(store, SqlCheckpointer) and await _despite_failover(partial(store.has_tombstone, session))

    async def may_reopen(self, session: str) -> bool:
        """Whether a session that has been idle is still stored, and is not being erased."""
        at: RunnableConfig = {"configurable": {"thread_id": session, "checkpoint_ns": _SESSION_NAMESPACE}}
        newest = await self.checkpointer.aget_tuple(at)
        return newest is not None and newest.checkpoint["id"] == _IDLE_STATE

    async def _put(self, thread: str, namespace: str, checkpoint_id: str, value: BaseModel | None) -> None:
        checkpoint = _as_checkpoint(checkpoint_id, value.model_dump_json().encode() if value else b"")
        at: RunnableConfig = {"configurable": {"thread_id": thread, "checkpoint_ns": namespace}}
        await _despite_failover(lambda: self.checkpointer.put(at, checkpoint, {}, checkpoint["channel_versions"]))

    async def _get[ModelT: BaseModel](self, thread: str, namespace: str, kind: type[ModelT]) -> ModelT | None:
        stored = await _despite_failover(lambda: self._load({"thread_id": thread, "checkpoint_ns": namespace}))
        return kind.model_validate_json(stored) if stored else None

    def _load(self, at: dict[str, str]) -> bytes | None:
        try:
            saved = self.checkpointer.get_tuple({"configurable": at})
        except UndecodableValue:
            # The row was altered, or is encrypted with a key that this process lacks. It counts as missing.
            return None
        return saved and saved.checkpoint["channel_values"][_CHANNEL]

    def _save(self, context: SessionContext, replacing: SessionContext | None) -> None:
        from countermand.cache.sql_checkpointer import SqlCheckpointer  # noqa: PLC0415 - SQLAlchemy would slow every import

        store = self.checkpointer
        thread: RunnableConfig = {"configurable": _thread_of(context.ref)}
        checkpoint = _as_checkpoint(_checkpoint_id(context.ref), context.canonical)
        if replacing is None or not isinstance(store, SqlCheckpointer):
            store.put(thread, checkpoint, {}, checkpoint["channel_versions"])
            return
        newest = store.serialize_checkpoint(thread, checkpoint, {})
        replaced = _as_checkpoint(_checkpoint_id(replacing.ref), replacing.canonical)
        previous = store.serialize_checkpoint(thread, replaced, {})
        store.store([newest, previous.as_delta_of(newest)])

    async def _cache(self, context: SessionContext) -> None:
        if self.cache is not None:
            await self.cache.for_tenant(context.tenant).put(context.ref, context)


def conversations_of(client: Client) -> ConversationStore:
    """Return the store that a client was connected with. Raises ``CountermandError`` if it has none."""
    for carrier in client.config(active_config=True)["interceptors"]:
        if isinstance(carrier, ConversationStore):
            return carrier
    raise CountermandError("this client can't read conversations: connect it with CountermandPlugin(checkpointer=...)")


async def _despite_failover[T](request: Callable[[], T]) -> T:
    """Make an idempotent request in a thread, and retry it during a short outage. Temporal retries no client's."""
    for pause in Backoff(0.1, 2).seconds(total=_FAILOVER_SECONDS):
        with suppress(AuditError):
            return await asyncio.to_thread(request)
        await asyncio.sleep(pause)
    return await asyncio.to_thread(request)


def _as_checkpoint(checkpoint_id: str, value: bytes) -> Checkpoint:
    checkpoint = empty_checkpoint()
    checkpoint["id"] = checkpoint_id
    # A context that is stored again must have the same bytes, because it may be the base of a delta.
    checkpoint["ts"] = "1970-01-01T00:00:00+00:00"
    checkpoint["channel_values"] = {_CHANNEL: value}
    # A checkpointer stores only the channels whose versions ``put`` is given as new, in its last argument.
    checkpoint["channel_versions"] = {_CHANNEL: checkpoint["id"]}
    return checkpoint


def sessions_of(owner: Principal, threads: SqlCheckpointer) -> set[str]:
    """Return the ids of the stored conversations that a user has begun. This call blocks."""
    return threads.threads_with(_OWNER_NAMESPACE, _owner_id(owner))


def newest_sessions_of(tenant: str, threads: SqlCheckpointer, limit: int) -> Sequence[str]:
    """Return the ids of a tenant's stored conversations, the one that has begun last first. This call blocks."""
    return threads.newest_threads_with(_OWNER_NAMESPACE, f"{stored_name(tenant)}/", limit)


def messages_of(sender: Principal, threads: SqlCheckpointer) -> set[str]:
    """Return the threads of the stored messages that a user has sent. This call blocks."""
    return threads.threads_with(_MESSAGE_NAMESPACE, _owner_id(sender))


def _owner_id(owner: Principal) -> str:
    return f"{owner.stored.tenant}/{owner.stored.user}"


def _thread_of(ref: ContextRef) -> dict[str, str]:
    return {"thread_id": ref.session, "checkpoint_ns": _NAMESPACE}


def _checkpoint_id(ref: ContextRef) -> str:
    # The digest is part of the id, because a session that was reset may write another context with the same version.
    return f"{ref.version:016}-{ref.digest}"


# The events of a session's feed: steps as they run and are undone, and the model's tokens as they arrive.


def progress_listener(feed: SessionFeed) -> ProgressListener:
    """Return a listener that appends each step's phases to its session's feed. It skips calls without a session."""

    async def watch(call: StepContext, phase: AttemptPhase) -> None:
        if call.session is None:
            return
        # ``key`` is the idempotency key of this request. An undo has one of its own, which differs from its step's.
        is_undo = call.key != call.step_key
        step: JsonObject = {
            "saga": call.saga_id,
            "step": call.step_no,
            "undo": is_undo,
            "phase": phase,
            "agent": call.agent,
        }
        await feed.for_tenant(call.principal.tenant).append(call.session, STEP, step)

    return watch
