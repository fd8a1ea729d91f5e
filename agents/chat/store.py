"""Where conversations are kept: in checkpoints, with the context cache in front of them.

A conversation is a thread. Its graph writes the checkpoints of its own state there. After each turn, Countermand adds
a checkpoint in a namespace of its own, the ``SessionContext``. A context names the graph's checkpoint which the next
turn continues from. It also has what the graph does not: the transcript with the turns that were rolled back, and what
the policy remembers. The session's workflow holds only a reference to the newest context.
"""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, empty_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from temporalio import activity

from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import ContextRef, SessionContext
from countermand.saga.model.types import JsonObject, Principal, StepContext
from countermand.saga.pipeline.pipeline import AttemptPhase, ProgressListener
from countermand.saga.storage.envelope import UndecodableValue

if TYPE_CHECKING:
    from countermand.cache.sql_checkpointer import SqlCheckpointer

STEP = "step"
TEXT = "text"
"""The kinds of events in a session's feed, the stream from which clients show the progress of a turn."""

EXPIRED = "the conversation's state has expired, or was erased: start a new conversation"

_NAMESPACE = "countermand_context"
_CHANNEL = "context"

_OWNER_NAMESPACE = "countermand_owner"
"""Has an empty checkpoint whose id names the conversation's owner. Unlike encrypted metadata, an id can be queried."""


@dataclass(frozen=True)
class ConversationStore:
    """Reads and writes the contexts of conversations.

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

        stored = await asyncio.to_thread(self._load, ref)
        # ``stored.ref`` is computed from the content, so it differs if the checkpoint holds anything else.
        if stored is None or stored.ref != ref or stored.tenant != tenant:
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
        checkpoint = empty_checkpoint()
        checkpoint["id"] = _owner_id(owner)
        thread: RunnableConfig = {"configurable": {"thread_id": session, "checkpoint_ns": _OWNER_NAMESPACE}}
        await asyncio.to_thread(self.checkpointer.put, thread, checkpoint, {}, {})

    def _load(self, ref: ContextRef) -> SessionContext | None:
        at: RunnableConfig = {"configurable": _thread_of(ref) | {"checkpoint_id": _checkpoint_id(ref)}}
        try:
            saved = self.checkpointer.get_tuple(at)
        except UndecodableValue:
            # The row was altered, or is encrypted with a key that this process lacks. It counts as missing.
            return None
        if saved is None:
            return None
        return SessionContext.from_canonical(saved.checkpoint["channel_values"][_CHANNEL])

    def _save(self, context: SessionContext, replacing: SessionContext | None) -> None:
        from countermand.cache.sql_checkpointer import SqlCheckpointer  # noqa: PLC0415 - SQLAlchemy would slow every import

        store = self.checkpointer
        thread: RunnableConfig = {"configurable": _thread_of(context.ref)}
        checkpoint = _as_checkpoint(context)
        if replacing is None or not isinstance(store, SqlCheckpointer):
            store.put(thread, checkpoint, {}, checkpoint["channel_versions"])
            return
        newest = store.serialize_checkpoint(thread, checkpoint, {})
        previous = store.serialize_checkpoint(thread, _as_checkpoint(replacing), {})
        store.store([newest, previous.as_delta_of(newest)])

    async def _cache(self, context: SessionContext) -> None:
        if self.cache is not None:
            await self.cache.for_tenant(context.tenant).put(context.ref, context)


def _as_checkpoint(context: SessionContext) -> Checkpoint:
    checkpoint = empty_checkpoint()
    checkpoint["id"] = _checkpoint_id(context.ref)
    # A context that is stored again must have the same bytes, because it may be the base of a delta.
    checkpoint["ts"] = "1970-01-01T00:00:00+00:00"
    checkpoint["channel_values"] = {_CHANNEL: context.canonical}
    # A checkpointer stores only the channels whose versions ``put`` is given as new, in its last argument.
    checkpoint["channel_versions"] = {_CHANNEL: checkpoint["id"]}
    return checkpoint


def sessions_of(owner: Principal, threads: "SqlCheckpointer") -> set[str]:
    """Return the ids of the stored conversations that a user has begun. This call blocks."""
    return threads.threads_with(_OWNER_NAMESPACE, _owner_id(owner))


def _owner_id(owner: Principal) -> str:
    return f"{owner.tenant}/{owner.user}"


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
