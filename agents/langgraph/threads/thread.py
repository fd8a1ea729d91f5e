# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false
"""Reads and updates a LangGraph thread, and the ``CheckpointSagaRef`` by which each of its checkpoints names its saga.

A run passes a saga ref in its metadata, and LangGraph copies it into every checkpoint. The next run, in any process,
reads it from its ``StartingCheckpoint``::

    checkpoint 7    written by a run    saga ref: run-8f3a      the origin
    checkpoint 8    update_state()      no saga ref             one edit; the next run starts here

A pause may end a turn, so that the run which resumes it has another saga. A checkpoint's metadata can't be changed, and
a chat within one node never writes another checkpoint. So pending writes revise the saga ref, and the last one counts::

    checkpoint 9    saga ref: run-8f3a    revision 1: its turn has ended    revision 2: run-c410

A ``run_id`` is the id that a server, such as LangGraph's Agent Server, assigns to a run.
"""

import uuid
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import lru_cache
from typing import Any, Literal, NamedTuple, Self, cast

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, CheckpointMetadata, CheckpointTuple, PendingWrite
from langgraph.pregel import Pregel
from langgraph.types import Interrupt, StateSnapshot
from pydantic import ValidationError

from countermand.agents.langgraph.internals import (
    CHECKPOINTER,
    CLEAR_RESUME,
    NO_TASK,
    AnyGraph,
    awaited_nodes,
    errors_after,
    has_failed_with,
    has_unaddressed_resume,
    interrupt_writes,
    interrupts_by_task,
    missing_nodes,
    pending_interrupts,
    writes_of,
    written_to,
)
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.errors import CountermandError, Overloaded
from countermand.saga.model.types import FrozenModel, JsonObject, Principal
from countermand.saga.policy.limits import SessionPolicyState

SAGA_REF_KEY = "countermand"
"""The entry of a run's metadata that holds its ``CheckpointSagaRef``. LangGraph copies it into each checkpoint."""

NAMESPACE_PREFIX = "countermand_"
"""Begins the name of each checkpoint namespace in which Countermand keeps data of its own."""

_EDITS = {"update", "fork"}
"""The sources of the checkpoints that no task has written."""

WRITER = "countermand_rollback"
"""The name of the node that adds a notice to a thread, and an entry in the metadata of that notice's checkpoints."""

MERGED = "countermand_merged"
"""The entry of a checkpoint's metadata that names the saga whose messages it has taken over from another branch."""

_REVISION = "countermand_revision"
"""The channel of a ``_SagaRefRevision``. LangGraph ignores such a write, since it belongs to none of its tasks."""


REMEMBERED = 50
"""How many committed sagas a thread remembers, to learn that they were revoked."""


class CheckpointSagaRef(FrozenModel):
    """What each checkpoint's metadata says about sagas: its own saga and run, and the thread's earlier sagas.

    The saga has a workflow only if its run had a step.

    Attributes:
        format: The version of these fields. The first is not written.
        saga: The id of the run's saga.
        run: The run's name in the positions of its calls. A run that resumes it takes the same name.
        owner: The principal to whom the thread belongs; None if 0.6 has written the checkpoint.
        earlier: What the thread has spent and read before the run.
        may_stay_open: Whether the saga may wait for the thread's next message (``keep_open``).
        committed: The last committed sagas, so that the thread learns if one is revoked.
        unresolved: The sagas that are still being undone, or need an operator.
        finishes: If 0.6 has resumed the run after its pivot in a second saga, the first.
        since: The thread's newest checkpoint before the run began. Later ones of other runs overlap with it.
        asks: The tools whose calls the run's fork could not undo. Another call of one needs an approval.
        asks_if_equal: The tools and fingerprints of the calls on other branches whose repeats need an approval.
        answered_at: The last checkpoints at which the run got answers. They have the digests of those answers.
        has_ended_turn: Whether the saga has ended at the run's pause.
        committed_within: The last checkpoint whose paused node has made calls that were committed at such a pause.
        settled_calls: The ids of the calls with which the messages ended at the last such pause.
        untold: The notices of earlier rollbacks that no reply has had, because the run has raised an error.
    """

    format: Literal[1] = 1
    saga: str
    run: str
    owner: Principal | None = None
    earlier: SessionPolicyState = SessionPolicyState()
    may_stay_open: bool = False
    committed: tuple[str, ...] = ()
    unresolved: tuple[str, ...] = ()
    finishes: str = ""
    since: str = ""
    asks: tuple[str, ...] = ()
    asks_if_equal: tuple[tuple[str, str], ...] = ()
    answered_at: tuple[str, ...] = ()
    has_ended_turn: bool = False
    committed_within: str = ""
    settled_calls: tuple[str, ...] = ()
    untold: tuple[str, ...] = ()


class _SagaRefRevision(FrozenModel):
    """Replaces the saga ref of a checkpoint. ``calls`` has the changes to ``StartingCheckpoint.earlier_calls``."""

    number: int
    saga_ref: CheckpointSagaRef
    calls: JsonObject


def _revisions_of(saved: CheckpointTuple) -> list[_SagaRefRevision]:
    written = written_to(_REVISION, writes_of(saved))
    return sorted(map(_SagaRefRevision.model_validate_json, written), key=lambda revision: revision.number)


def later_sagas_of(saved: CheckpointTuple) -> list[str]:
    """The sagas of the turns that have begun or ended at a checkpoint, the newest first."""
    return [revision.saga_ref.saga for revision in reversed(_revisions_of(saved))]


def without_repeats(*saga_ids: str) -> tuple[str, ...]:
    """Return the ids in their order, each once."""
    return tuple(dict.fromkeys(saga_ids))


def saga_ref_of(saved: CheckpointTuple) -> CheckpointSagaRef | None:
    """The saga ref of a checkpoint that a run of a wrapped graph has written; None for an update or a fork."""
    if saved.metadata.get("source") in _EDITS:
        return None
    saga_ref = saved.metadata.get(SAGA_REF_KEY)
    return None if saga_ref is None else _parsed(saga_ref)


@lru_cache(maxsize=64)
def _parsed(saga_ref: str) -> CheckpointSagaRef:
    """Parse a saga ref. The result is cached, since all checkpoints of a run have the same one."""
    try:
        return CheckpointSagaRef.model_validate_json(saga_ref)
    except ValidationError as error:
        raise CountermandError(
            "the thread's checkpoint is from an older or newer version of Countermand, or its metadata was changed: "
            "use that version, or begin a new thread"
        ) from error


@dataclass(frozen=True)
class StartingCheckpoint:
    """Where a run starts: the last checkpoint that a run has written, and the ``edits`` (updates and forks) since.

    Attributes:
        config: Identifies the checkpoint that the earlier run has written.
        step: That checkpoint's superstep.
        written: When that checkpoint was written.
        run_id: The id that a server has given to the earlier run, if one has.
        is_named: The new run names its checkpoint, as a replay does.
        writes: That checkpoint's pending writes.
        awaited: The nodes that the thread has yet to run.
        is_paused_here: The very checkpoint that the new run starts from has interrupts without an answer.
        interrupts: Those interrupts; or if that checkpoint has none, those that an update has come after.
        has_failed: A task after the starting checkpoint has raised an error.
        was_overloaded: A task of the earlier run failed with ``Overloaded``.
        has_unaddressed_resume: The starting checkpoint still has an earlier resume value without an interrupt id.
        listed: The interrupts that it lists, by task id. A task whose text approval was withdrawn has none.
        revisions: How often the saga ref was revised.
        earlier_calls: The calls of earlier turns that the paused tasks may repeat (``RunState.dump_for_next_turn``).
        is_answered: The new run's input answers an interrupt.
    """

    saga_ref: CheckpointSagaRef
    config: RunnableConfig
    step: int
    edits: int
    written: datetime
    run_id: object
    is_named: bool
    writes: Sequence[PendingWrite]
    awaited: set[str]
    is_paused_here: bool
    interrupts: tuple[Interrupt, ...]
    has_failed: bool
    was_overloaded: bool
    has_unaddressed_resume: bool
    listed: dict[str, tuple[Interrupt, ...]]
    revisions: int
    earlier_calls: JsonObject
    is_answered: bool = False

    @property
    def checkpoint_id(self) -> str:
        """The id of the checkpoint that the earlier run has written."""
        return self.config.get("configurable", {})["checkpoint_id"]

    @property
    def is_unfinished(self) -> bool:
        """Whether a task of the earlier run has failed, or was interrupted."""
        return bool(self.writes)

    def with_saga_ref(self, **changes: object) -> Self:
        """Return a copy with some fields of its saga ref changed, as if the checkpoint belonged to another saga."""
        return replace(self, saga_ref=self.saga_ref.model_copy(update=changes))


def _is_application_setting(name: str) -> bool:
    """Whether an entry of a config is the application's, and not one of LangChain, LangGraph or Countermand."""
    is_reserved = name in RunnableConfig.__annotations__ or name in {"checkpoint_id", "checkpoint_ns", "checkpoint_map"}
    return not is_reserved and not name.startswith(("__pregel_", "__countermand", "countermand"))


class LoadedCheckpoint(NamedTuple):
    """The result of reading the checkpoint that a run starts from. ``saved`` is None for a new thread."""

    saved: CheckpointTuple | None


@dataclass
class GraphThread:
    """A thread of a graph. Its checkpointer is used in the caller's thread or loop.

    Attributes:
        graph: The graph, with the checkpointer of the run.
        checkpoint_id: The checkpoint that the run names, if it does not start from the newest.
        start: The id of the checkpoint that the run starts from, once ``origin`` has read it; None if there is none.
        settings: The application's entries in the run's config. A checkpointer may tell threads apart by one of them,
            such as a user, so each read and write has them all.
        changed: When anything but our own notices has last changed the thread, once ``origin`` has read that.
        loaded: What ``origin`` has read, unless that has work left. Any other read or write of the state drops it.
    """

    graph: AnyGraph
    id: str
    checkpoint_id: str | None
    start: str | None = None
    settings: dict[str, Any] = field(default_factory=dict[str, Any], repr=False)
    changed: datetime | None = field(default=None, init=False)
    loaded: LoadedCheckpoint | None = field(default=None, init=False, repr=False)

    @classmethod
    def of(cls, graph: AnyGraph, config: RunnableConfig) -> Self | None:
        """The thread of a run; None if it has no checkpointer."""
        # False, unlike None, also declines a checkpointer that the config brings along.
        if graph.checkpointer is False:
            return None
        bound = (graph.config or {}).get("configurable", {})
        # LangChain also takes a ``thread_id`` at the top level of a config.
        settings: dict[str, Any] = {**bound, **config, **(config.get("configurable") or {})}
        if "thread_id" not in settings:
            # The graph runs within another runnable, and inherits its config.
            settings = {**ensure_config().get("configurable", {}), **settings}
        saver = settings.get(CHECKPOINTER, graph.checkpointer)
        if not (isinstance(saver, BaseCheckpointSaver) and "thread_id" in settings):
            return None
        # ``Pregel.copy`` would lose the list of the types that its checkpoints may contain.
        graph = copy(graph)
        graph.checkpointer = saver
        own = {name: value for name, value in settings.items() if _is_application_setting(name)}
        return cls(graph, str(settings["thread_id"]), settings.get("checkpoint_id"), settings=own)

    @property
    def config(self) -> RunnableConfig:
        """The config that identifies the thread's checkpoint."""
        return self.at(checkpoint_id=self.checkpoint_id)

    def at(self, namespace: str = "", checkpoint_id: str | None = None) -> RunnableConfig:
        """The config that identifies a checkpoint of the thread; by default the newest of its outermost graph."""
        checkpoint = {"checkpoint_id": checkpoint_id} if checkpoint_id else {}
        return {"configurable": {**self.settings, "thread_id": self.id, "checkpoint_ns": namespace, **checkpoint}}

    def _with_settings(self, at: RunnableConfig) -> RunnableConfig:
        """Complete a config that LangGraph or the checkpointer has returned."""
        return {"configurable": self.settings | at.get("configurable", {})}

    @property
    def saver(self) -> BaseCheckpointSaver[Any]:
        """The thread's checkpointer."""
        return cast("BaseCheckpointSaver[Any]", self.graph.checkpointer)

    async def origin(self, caller: WaitingCaller) -> StartingCheckpoint | None:
        """Where a run starts from; None for a new thread, or one that has not run in a wrapped graph."""
        edits: list[CheckpointTuple] = []
        at: RunnableConfig | None = self.config
        while at:
            saved = await self.read(at, caller)
            is_first_read = not edits
            if is_first_read:
                has_work_left = saved is not None and (awaited_nodes(saved) or saved.pending_writes)
                self.loaded = None if has_work_left else LoadedCheckpoint(saved)
            if saved is None:
                return None
            if is_first_read:
                self.start = saved.checkpoint["id"]
            if self.changed is None and WRITER not in saved.metadata:
                self.changed = datetime.fromisoformat(saved.checkpoint["ts"])
            if saga_ref := saga_ref_of(saved):
                return self._origin(saved, saga_ref, edits)
            if saved.metadata.get("source") not in _EDITS:
                # A graph that was not wrapped has written this checkpoint.
                return None
            edits.append(saved)
            at = saved.parent_config
        return None

    def _origin(
        self, saved: CheckpointTuple, saga_ref: CheckpointSagaRef, edits: list[CheckpointTuple]
    ) -> StartingCheckpoint:
        """Describe the checkpoint that a run has ``saved``, and the ``edits`` after it, which come newest first."""
        newest_first = [*edits, saved]
        start = newest_first[0]
        interrupts = [pending_interrupts(checkpoint) for checkpoint in newest_first]

        revisions = 0
        earlier_calls: JsonObject = {}
        for checkpoint in reversed(newest_first):
            # A run from an older checkpoint begins with a copy of it, and may have paused before it wrote another.
            # Only that copy then names the run's saga.
            if checkpoint.metadata.get("source") == "fork" and (fork_ref := checkpoint.metadata.get(SAGA_REF_KEY)):
                saga_ref = _parsed(fork_ref)
            for revision in _revisions_of(checkpoint):
                saga_ref = revision.saga_ref
                earlier_calls |= revision.calls
                revisions += 1

        return StartingCheckpoint(
            saga_ref=saga_ref,
            config=saved.config,
            step=saved.metadata.get("step", -1),
            edits=len(edits),
            written=datetime.fromisoformat(saved.checkpoint["ts"]),
            run_id=saved.metadata.get("run_id"),
            is_named=self.checkpoint_id is not None,
            writes=writes_of(saved),
            awaited=awaited_nodes(start),
            is_paused_here=bool(interrupts[0]),
            interrupts=next((pending for pending in interrupts if pending), ()),
            has_failed=bool(errors_after(start)),
            was_overloaded=has_failed_with(start, Overloaded),
            has_unaddressed_resume=has_unaddressed_resume(start),
            listed=interrupts_by_task(start),
            revisions=revisions,
            earlier_calls=earlier_calls,
        )

    async def revise_saga_ref(
        self, origin: StartingCheckpoint, saga_ref: CheckpointSagaRef, calls: JsonObject, caller: WaitingCaller
    ) -> None:
        """Replace the saga ref of the checkpoint that ``origin`` has read, and add to its ``earlier_calls``."""
        changed = {name: value for name, value in calls.items() if origin.earlier_calls.get(name) != value}
        revision = _SagaRefRevision(number=origin.revisions + 1, saga_ref=saga_ref, calls=changed)
        await self.put_writes([(_REVISION, revision.model_dump_json(exclude_defaults=True))], str(uuid.uuid4()), caller)

    async def read(self, at: RunnableConfig, caller: WaitingCaller) -> CheckpointTuple | None:
        """Read a checkpoint."""
        return await caller.call(self.saver.get_tuple, self.saver.aget_tuple, self._with_settings(at))

    async def put_marker(
        self, namespace: str, marker: Checkpoint, caller: WaitingCaller, *, in_background: bool = False
    ) -> None:
        """Store a checkpoint that is no state of the graph. ``in_background`` does so even if the caller has left."""
        # A checkpointer copies the settings that the metadata lacks into it. An application that lists checkpoints by
        # their user must not get a marker.
        metadata = cast("CheckpointMetadata", {**dict.fromkeys(self.settings), "step": -1})
        call = caller.call_in_background if in_background else caller.call
        await call(self.saver.put, self.saver.aput, self.at(namespace), marker, metadata, marker["channel_versions"])

    async def put_values(
        self, namespace: str, marker: Checkpoint, values: dict[str, Any], caller: WaitingCaller
    ) -> None:
        """Store a marker with some values."""
        marker["channel_values"] = values
        # A checkpointer stores only the values that have a version.
        marker["channel_versions"] = dict.fromkeys(values, marker["id"])
        await self.put_marker(namespace, marker, caller)

    async def newest(
        self, at: RunnableConfig, caller: WaitingCaller, *, limit: int, before: RunnableConfig | None = None
    ) -> list[CheckpointTuple]:
        """Read the newest checkpoints of a namespace, or those ``before`` one of them; the newest first."""

        def page() -> list[CheckpointTuple]:
            return [*self.saver.list(at, before=before, limit=limit)]

        async def apage() -> list[CheckpointTuple]:
            return [saved async for saved in self.saver.alist(at, before=before, limit=limit)]

        return await caller.call(page, apage)

    async def missing_nodes(self, graph: AnyGraph, at: RunnableConfig, caller: WaitingCaller) -> list[str]:
        """The nodes that a checkpoint has yet to run, and that its graph lacks; also those of its subgraph nodes."""
        saved = await self.read(at, caller)
        if saved is None:
            return []
        missing = missing_nodes(graph, saved)
        # Only graphs that are nodes themselves are checked. If a node's function calls graphs, LangGraph can only guess
        # which one a checkpoint belongs to.
        subgraphs: dict[str, AnyGraph] = {
            name: node.bound for name, node in graph.nodes.items() if isinstance(node.bound, Pregel)
        }
        if subgraphs:
            state = await caller.call(self.graph.get_state, self.graph.aget_state, self._with_settings(at))
            for task in state.tasks:
                if task.name in subgraphs and isinstance(task.state, dict):
                    missing += await self.missing_nodes(subgraphs[task.name], task.state, caller)
        return missing

    async def clear_resume_value(self, caller: WaitingCaller) -> None:
        """Remove the resume value without an interrupt id from the checkpoint that the run starts from."""
        await self.put_writes(CLEAR_RESUME, NO_TASK, caller)

    async def set_interrupts(self, task_id: str, interrupts: tuple[Interrupt, ...], caller: WaitingCaller) -> None:
        """Replace the interrupts of a task in the checkpoint that the run starts from."""
        await self.put_writes(interrupt_writes(interrupts), task_id, caller)

    async def put_writes(self, writes: Sequence[tuple[str, Any]], task_id: str, caller: WaitingCaller) -> None:
        """Add pending writes to the checkpoint that the run starts from."""
        self.loaded = None
        start = self.at(checkpoint_id=self.start)
        await caller.call(self.saver.put_writes, self.saver.aput_writes, start, writes, task_id)

    async def state(self, caller: WaitingCaller) -> StateSnapshot:
        """Read the thread's state at its checkpoint."""
        self.loaded = None
        return await caller.call(self.graph.get_state, self.graph.aget_state, self.config)
