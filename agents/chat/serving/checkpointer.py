# LangGraph's checkpoints and configs have keys that are declared optional, but always set.
# pyright: reportTypedDictNotRequiredAccess=false
"""A served run's view of its thread: which checkpoint is the newest, and when the run may write another.

A run can be lost with its worker at any moment, and the next run continues from the last checkpoint. Say a model chose
``book("Ritz")``, and the tool ran before that choice was stored. The next run would ask the model again, and might book
the Plaza too. Or say a run that only seemed lost kept writing checkpoints: two runs would then share one thread.

``CheckpointWriteBarrier`` prevents both, by ordering tools and writes. ``TurnCheckpointer`` is the checkpointer that
the graph gets. It consults the barrier before each write. ``BufferedTurnCheckpointer`` also saves transactions, by
storing several writes at once.

The saga doesn't record an undeclared tool's result, so rerunning its task would call the tool again.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self, cast, override

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_id,
)

from countermand.agents.chat.session_state import turn_id_of
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.internals import TranscriptChannelConverter
from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX
from countermand.agents.langgraph.transaction.transaction import ServedRunState, Transaction
from countermand.cache.sql_checkpointer import (
    SerializedRow,
    SqlCheckpointer,
    ThreadedCheckpointer,
    checkpoint_row,
    dump_checkpoint,
    load_checkpoint,
)
from countermand.cache.values import CachedCheckpoint
from countermand.saga.client.loop_bridge import SyncCaller
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import EffectKind, FrozenModel
from countermand.tools.adapters.saga_tool import DECLARED, TASK, current_scope

_WRITE_LEASE = 1.5
"""Seconds for which a run may start writes after it has asked Temporal whether it is current."""

TAKEOVER_DELAY = _WRITE_LEASE + 0.5
"""Seconds that a run waits before it reads a lost run's thread: that run's lease, and time for its last write."""

_QUIET = 1.0
"""Seconds without a write after which a tool stops waiting for its checkpoint."""

_BUFFERED_FOR = 1.0
"""The most seconds for which a checkpoint is only in memory."""

TURN = "countermand_turn"
"""The entry of a checkpoint's metadata that names the turn which has written it."""

_LINEAGE = "countermand_lineage"
"""The entry of a checkpoint's metadata that holds its ``_TurnLineage``."""

_DECISIONS = "countermand_decisions"
"""The metadata entry with the model decisions not yet sent to the saga, so that they survive a lost run."""


class _UncheckpointedState(NamedTuple):
    """What the saga has to keep for the next run, because no checkpoint shows it.

    Attributes:
        risk: Why no other run may continue this one; empty if another may.
        objections: Everything that could prevent a commit, such as refusals.
        is_tainted: Whether the run has read untrusted text.
        has_read: As in ``SessionPolicyState``.
    """

    risk: str
    objections: tuple[object, ...]
    is_tainted: bool
    has_read: bool


class CheckpointWriteBarrier(BaseCallbackHandler):
    """Orders a served run's tool calls and checkpoint writes, so that another run can safely continue it.

    - A tool with an effect starts only once the checkpoint with its call is stored. LangGraph's own
      ``durability="sync"`` would fail in a subgraph with ``checkpointer=False``.
    - Before a write, the saga learns what no checkpoint shows: refusals, untrusted reads, and undeclared tools whose
      tasks would run again. A run whose calls all succeed, and that uses no such tool, has nothing to send.
    - A run that has failed or was abandoned writes nothing. Its graph may have treated the error as a tool result.
      A run can learn late that it was abandoned, so the next run fences it off. A graph's own checkpointer can't do
      that. With one, a run writes only under a lease, and the next run waits until that lease expires.

    Args:
        transaction: The run's transaction.
        served: The run's status: whether it is lost, and which undeclared tools it has called.
        is_current: Asks Temporal whether the run is still its turn's current one.
        is_fenced: Whether the store rejects the writes of a run that was replaced.
    """

    raise_error = True
    ignore_chain = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]
    ignore_llm = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]
    ignore_chat_model = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]
    ignore_retriever = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]
    ignore_custom_event = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(
        self,
        transaction: Transaction,
        served: ServedRunState,
        is_current: Callable[[], Coroutine[object, object, bool]],
        *,
        is_fenced: bool,
    ) -> None:
        self._transaction = transaction
        self._served = served
        self._is_current = is_current
        self.decisions = transaction.decisions

        # The permission to write.
        self._lock = threading.RLock()
        self._lease = math.inf if is_fenced else _WRITE_LEASE
        self._lease_ends = math.inf if is_fenced else -math.inf
        self._sent_state = self._current_state()

        # The checkpoints for which tools wait. Their ids are unique across namespaces.
        self._write_ended = threading.Condition()
        self._stored_ids: set[str] = set()
        self._used_namespaces: set[str] = set()
        self._writes_under_way = 0

    @override
    def on_tool_start(
        self, serialized: dict[str, Any], input_str: str, *, metadata: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        """Hold back a tool that may have an effect, until a later run could find out about its call."""
        scope = current_scope()
        metadata = metadata or {}
        name = serialized["name"]

        if DECLARED in metadata:
            if metadata[DECLARED] != EffectKind.READ:
                self._await_checkpoints()
        elif isinstance(scope, CallScope) and scope.record_undeclared(name):
            # The tool may have an effect: it is neither listed in ``reads``, nor called by a declared tool.
            self._await_checkpoints()
            self._announce_undeclared(name, task_path=metadata.get(TASK, ""))

    def _announce_undeclared(self, name: str, task_path: str) -> None:
        """Tell the saga of an undeclared tool before it runs, so that no later run calls the tool a second time."""
        with self._lock:
            self._served.undeclared = self._served.undeclared | {task_path: name}
            if not self.may_write():
                raise CountermandError(f"{name} was not run, because its run has failed or was given up")

    @property
    def has_unsaved_risk(self) -> bool:
        """Whether a later run would call an undeclared tool again."""
        return bool(self._served.undeclared)

    def has_read(self, namespace: str, checkpoint_id: str) -> None:
        """Record that a checkpoint was read from this namespace, so that tools need not wait for it to be stored."""
        with self._write_ended:
            self._used_namespaces.add(namespace)
            self._stored_ids.add(checkpoint_id)

    @contextmanager
    def writing(self, namespace: str, checkpoint_id: str) -> Generator[None]:
        """Mark a checkpoint's write as under way. Tools wait until it has ended, successfully or not."""
        with self._write_ended:
            self._writes_under_way += 1
        try:
            yield
        finally:
            with self._write_ended:
                self._writes_under_way -= 1
                self._used_namespaces.add(namespace)
                self._stored_ids.add(checkpoint_id)
                self._write_ended.notify_all()

    def task_saved(self, task_id: str) -> None:
        """Record that no later run will repeat this task, so that its undeclared tools are no longer a risk."""
        with self._lock:
            undeclared = self._served.undeclared
            # A path has the ids of its task and of all tasks around it, so this also covers the task's subgraphs.
            self._served.undeclared = {path: tool for path, tool in undeclared.items() if task_id not in path}
            # This sends the change to the saga.
            self.may_write()

    def all_tasks_saved(self) -> None:
        """Do what ``task_saved`` does, for every task so far."""
        with self._lock:
            self._served.undeclared = {}
            self.may_write()

    def may_write(self) -> bool:
        """Return whether the run may write: it is not lost and has not failed. This call blocks.

        A run that may write first sends the saga any changes in refusals, untrusted reads and undeclared tools.
        """
        with self._lock, self.lost_in_outage():
            if self._served.is_lost or self._transaction.state.failure is not None:
                return False
            self._sync_client_state()
            self._renew_lease()
            return not self._served.is_lost

    def _sync_client_state(self) -> None:
        transaction = self._transaction
        state = self._current_state()
        if state != self._sent_state:
            transaction.run_state.risk = self._risk()
            SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()
            self._sent_state = state
            # A saga ignores the client state of a run that it replaced. The state is known to be stored only if the run
            # is still current afterwards, so the earlier lease no longer permits a write.
            self._lease_ends = -math.inf

    def _renew_lease(self) -> None:
        """If the write lease has expired, ask Temporal whether the run is still current. If not, mark it as lost."""
        # Loop, because the response is stale if the process is suspended while it is in flight.
        while time.monotonic() > self._lease_ends and not self._served.is_lost:
            asked_at = time.monotonic()
            is_current = SyncCaller(self._transaction.engine.submit, lambda _: self._is_current()).wait()
            if not is_current:
                self._served.abandon()
            self._lease_ends = asked_at + self._lease

    @contextmanager
    def lost_in_outage(self) -> Generator[None]:
        """Fail the transaction on an error in the block, and mark the run as lost, so that another run takes over.

        A ``TypeError`` or ``ValueError`` means that the state is not serializable. Another run could not store that
        state either, so this run does not count as lost.
        """
        try:
            yield
        except Exception as error:
            if not isinstance(error, TypeError | ValueError):
                self._served.abandon()
            self._transaction.fail(error)
            raise

    def _await_checkpoints(self) -> None:
        """Wait until the current checkpoints of the calling tool's graph and of the graphs around it are stored."""
        current: dict[str, str] = ensure_config().get("configurable", {}).get("checkpoint_map", {})

        def are_stored() -> bool:
            # A subgraph with ``checkpointer=False`` never reads or writes its namespace, so nothing will be stored.
            awaited = {current[namespace] for namespace in current.keys() & self._used_namespaces}
            # Only the ids are compared, because a ``@task`` lists its graph's checkpoint under its caller's namespace.
            return awaited <= self._stored_ids

        with self._write_ended:
            while not self._write_ended.wait_for(are_stored, _QUIET):
                if not self._writes_under_way:
                    # No checkpoint is coming, as in a subgraph with ``durability="exit"``.
                    break
        self._served.flush_checkpoints()

    def _risk(self) -> str:
        """Why the turn can't continue if this run is lost now; empty if it can."""
        if tool := min(self._served.undeclared.values(), default=""):
            return f"the undeclared tool {tool} would run again: declare it, or list it in wrap(reads=[...])"
        return ""

    def _current_state(self) -> _UncheckpointedState:
        reads = self._transaction.reads
        objections = self._transaction.run_state.objections()
        return _UncheckpointedState(self._risk(), objections, reads.is_tainted, reads.has_read)


class RunStartPoint(NamedTuple):
    """Where a run begins in its thread.

    Attributes:
        thread: The thread's id.
        turn: The name of the run's turn, which its checkpoints get as metadata.
        turn_no: That turn's number in its conversation.
        checkpoint_id: The checkpoint that the run starts from; empty for a new thread.
        continues: Whether an earlier run of the same turn has written that checkpoint.
        unresolved_sagas: The earlier sagas whose rollback may have left effects.
    """

    thread: str
    turn: str
    turn_no: int
    checkpoint_id: str
    continues: bool
    unresolved_sagas: tuple[str, ...]


class _TurnLineage(FrozenModel):
    """The turns on which a checkpoint builds: all up to ``turn_no``, except those that were rolled back or edited away.

    If turn 5 starts from the checkpoint of turn 2, it skips 3 and 4. But say turn 4 has failed after a payment that
    can't be undone. A subgraph gets no notice of that, so it has to remember the turn, or it would pay again.
    """

    turn_no: int = 0
    skipped: tuple[int, ...] = ()

    @classmethod
    def of(cls, saved: CheckpointTuple) -> Self:
        return cls.model_validate_json(saved.metadata.get(_LINEAGE, "{}"))

    def continued_at(self, start: RunStartPoint) -> _TurnLineage:
        between = range(self.turn_no + 1, start.turn_no)
        undone = [turn_no for turn_no in between if turn_id_of(start.thread, turn_no) not in start.unresolved_sagas]
        return _TurnLineage(turn_no=start.turn_no, skipped=(*self.skipped, *undone))

    def includes(self, saved: CheckpointTuple) -> bool:
        return self.of(saved).turn_no not in self.skipped


class TurnCheckpointer(ThreadedCheckpointer):
    """A checkpointer in which the thread's newest checkpoint is the one that the turn names.

    The newest one in the store may be from a turn that was rolled back, or from an abandoned run.

    Attributes:
        head: The id of the checkpoint that the run starts from, and later of the last one that it has written.
    """

    def __init__(self, store: BaseCheckpointSaver[Any], start: RunStartPoint, barrier: CheckpointWriteBarrier) -> None:
        super().__init__(serde=store.serde)
        self.head = start.checkpoint_id
        self._store = store
        self._start = start
        self._lineage = _TurnLineage().continued_at(start)
        self._barrier = barrier
        self._transcripts = TranscriptChannelConverter()
        self._written_namespaces: set[str] = set()
        # The outermost graph's checkpoints that need not be read from the store, by their ids.
        self._known_rows: dict[str, SerializedRow] = {}
        self._preloaded: CheckpointTuple | None = None

    def preload(self, cached: CachedCheckpoint | None) -> CheckpointTuple | None:
        """Read the checkpoint that the run starts from, and keep it for the graph's first read. This call blocks."""
        if cached is None:
            self._preloaded = self._read_head()
        else:
            row = checkpoint_row(self._config_at(self.head), cached.plain)
            self._known_rows[self.head] = row
            # A turn has ended with this checkpoint, so no task has written anything after it.
            self._preloaded = load_checkpoint(self.serde, row, writes=[])
        if self._preloaded is not None:
            self._lineage = _TurnLineage.of(self._preloaded).continued_at(self._start)
        return self._preloaded

    def has_outside_writer(self) -> bool:
        """Whether the thread's newest checkpoint is not from a turn, as after ``update_state``. This call blocks."""
        if isinstance(self._store, SqlCheckpointer):
            return False
        newest = self._store.get_tuple({"configurable": {"thread_id": self._start.thread, "checkpoint_ns": ""}})
        return newest is not None and _DECISIONS not in newest.metadata

    def head_row(self) -> SerializedRow | None:
        """The run's last checkpoint, serialized. This call blocks."""
        return self._row_at(self.head)

    def compact(self, previous_turn: str) -> None:
        """After a turn's last checkpoint, delete its others, and shrink that of the previous turn. This call blocks."""
        # A graph's own checkpointer keeps all its checkpoints, which the application may read.
        if not isinstance(self._store, SqlCheckpointer) or self.head == previous_turn:
            return
        if newest := self.head_row():
            self._store.compact(newest, self._row_at(previous_turn))

    def _row_at(self, checkpoint_id: str) -> SerializedRow | None:
        if checkpoint_id and checkpoint_id not in self._known_rows and (row := self._read_row(checkpoint_id)):
            self._known_rows[checkpoint_id] = row
        return self._known_rows.get(checkpoint_id)

    def _read_row(self, checkpoint_id: str) -> SerializedRow | None:
        at = self._config_at(checkpoint_id)
        if isinstance(self._store, SqlCheckpointer):
            return self._store.read_row(at)
        saved = self._store.get_tuple(at)
        return saved and dump_checkpoint(self.serde, saved)

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        namespace = config["configurable"].get("checkpoint_ns", "")
        if not namespace and not get_checkpoint_id(config):
            saved = self._read_head()
        elif self._is_new_task(namespace):
            saved = None
        elif namespace.startswith(NAMESPACE_PREFIX):
            saved = self._read(config)
        else:
            saved = self._read_within_lineage(config)
        # Also without a checkpoint, a read shows that this namespace will be stored, so that its tools have to wait.
        self._barrier.has_read(namespace, saved.checkpoint["id"] if saved else "")
        return saved

    def _is_new_task(self, namespace: str) -> bool:
        """Whether a namespace belongs to a task that has no checkpoint yet. Each turn's tasks have new ids."""
        return ":" in namespace and not self._start.continues and namespace not in self._written_namespaces

    def _read_within_lineage(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Read a subgraph's checkpoint. With ``checkpointer=True``, its newest may have a booking that was undone."""
        saved = self._read(config)
        while saved is not None and not self._lineage.includes(saved):
            with self._barrier.lost_in_outage():
                older = list(self._store.list(config, before=saved.config, limit=1))
            saved = older[0] if older else None
        return saved

    def _read_head(self) -> CheckpointTuple | None:
        if not self.head:
            return None
        if saved := self._preloaded:
            # The graph may change what it gets, so this is used once.
            self._preloaded = None
            return saved
        return self._read(self._config_at(self.head))

    @override
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        namespace = config["configurable"].get("checkpoint_ns", "")
        with self._barrier.writing(namespace, checkpoint["id"]), self._barrier.lost_in_outage():
            if not self._barrier.may_write():
                # The checkpoint is dropped. LangGraph still expects the config that would name it.
                return _config_naming(checkpoint, config)

            self._written_namespaces.add(namespace)
            plain = self._transcripts.flatten(checkpoint)
            saved = self._store.put(config, plain, self._with_own_metadata(metadata), new_versions)

            is_outermost_graph = not namespace
            if is_outermost_graph:
                self.head = checkpoint["id"]
                # This checkpoint ends a superstep, so none of the tasks before it will run again.
                self._barrier.all_tasks_saved()
            return saved

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        if not self._barrier.may_write():
            return
        with self._barrier.lost_in_outage():
            self._store.put_writes(config, writes, task_id, task_path)

        # LangGraph's special channels record errors and interrupts. A task that wrote only to those will run again.
        has_finished = any(channel not in WRITES_IDX_MAP for channel, _ in writes)
        if has_finished:
            self._barrier.task_saved(task_id)

    @override
    def get_delta_channel_history(self, **named: Any) -> Mapping[str, DeltaChannelHistory]:
        return self._store.get_delta_channel_history(**named)

    @override
    def get_next_version(self, current: Any, channel: None) -> Any:
        return self._store.get_next_version(current, channel)

    def _with_own_metadata(self, metadata: CheckpointMetadata) -> CheckpointMetadata:
        own = {
            _DECISIONS: self._barrier.decisions.dump(),
            _LINEAGE: self._lineage.model_dump_json(exclude_defaults=True),
        }
        return cast("CheckpointMetadata", {**metadata, **own})

    def _read(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Read a checkpoint. If an earlier run of this turn wrote it, take over that run's unsent model decisions."""
        with self._barrier.lost_in_outage():
            saved = self._store.get_tuple(config)
        if saved is not None and saved.metadata.get(TURN) == self._start.turn:
            self._barrier.decisions.restore(saved.metadata.get(_DECISIONS, "[]"))
        return saved

    def _config_at(self, checkpoint_id: str) -> RunnableConfig:
        return {"configurable": {"thread_id": self._start.thread, "checkpoint_ns": "", "checkpoint_id": checkpoint_id}}


def _config_naming(checkpoint: Checkpoint, config: RunnableConfig) -> RunnableConfig:
    return {"configurable": config["configurable"] | {"checkpoint_id": checkpoint["id"]}}


@dataclass
class _CheckpointBuffer:
    """Rows that are not stored yet. ``head`` is the newest checkpoint of the outermost graph among them."""

    rows: list[SerializedRow] = field(default_factory=list[SerializedRow])
    head: SerializedRow | None = None

    def drop_before(self, checkpoint: SerializedRow) -> None:
        """Drop the older checkpoints of a namespace, with the writes that have led to this one."""

        def is_superseded(row: SerializedRow) -> bool:
            return row.key["namespace"] == checkpoint.key["namespace"] and row.checkpoint_id < checkpoint.checkpoint_id

        self.rows = [row for row in self.rows if not is_superseded(row)]


class BufferedTurnCheckpointer(TurnCheckpointer):
    """Keeps a run's checkpoints in memory until something depends on them, and then stores them in one transaction.

    Most supersteps only route, or call a model. If the run is lost before they are stored, the next run repeats
    them, which has no effect at any provider. So the buffer is flushed:

    - before a tool with an effect starts, and before the run ends;
    - before a read that may need it, and before any write that is not buffered;
    - after a second at the latest, so that a slow node does not put the work of earlier ones at risk.

    Only the last checkpoint of each graph is stored, since a run continues from no other. But a checkpoint with a
    ``DeltaChannel`` has no value for that, and needs the writes of its ancestors.

    While a later run would repeat an undeclared tool, nothing is buffered, since each write may end that risk.
    """

    def __init__(self, store: SqlCheckpointer, start: RunStartPoint, barrier: CheckpointWriteBarrier) -> None:
        super().__init__(store, start, barrier)
        self._sql = store
        self._buffer = _CheckpointBuffer()
        # The graph's loop takes only the first lock, which is never held during a transaction.
        self._buffer_lock = threading.Lock()
        self._flush_lock = threading.RLock()

    @override
    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        namespace = config["configurable"].get("checkpoint_ns", "")
        # Countermand's own namespaces hold data that must be durable when their write returns.
        if self._barrier.has_unsaved_risk or namespace.startswith(NAMESPACE_PREFIX):
            return await super().aput(config, checkpoint, metadata, new_versions)
        with self._barrier.writing(namespace, checkpoint["id"]), self._barrier.lost_in_outage():
            plain = self._transcripts.flatten(checkpoint)
            row = self._sql.serialize_checkpoint(config, plain, self._with_own_metadata(metadata))
            with self._buffering(namespace) as buffer:
                if not metadata.get("counters_since_delta_snapshot"):
                    buffer.drop_before(row)
                buffer.rows.append(row)
                if not namespace:
                    buffer.head = row
        return _config_naming(checkpoint, config)

    @override
    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        if self._barrier.has_unsaved_risk:
            await super().aput_writes(config, writes, task_id, task_path)
            return
        with self._barrier.lost_in_outage():
            rows = self._sql.serialize_writes(config, writes, task_id, task_path)
        with self._buffering(config["configurable"].get("checkpoint_ns", "")) as buffer:
            buffer.rows += rows

    @override
    def put(self, *args: Any, **kwargs: Any) -> RunnableConfig:
        self.flush()
        return super().put(*args, **kwargs)

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self.flush()
        super().put_writes(config, writes, task_id, task_path)

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        if config["configurable"].get("checkpoint_ns", "") in self._written_namespaces:
            self.flush()
        return super().get_tuple(config)

    @override
    def get_delta_channel_history(self, **named: Any) -> Mapping[str, DeltaChannelHistory]:
        self.flush()
        return super().get_delta_channel_history(**named)

    def flush(self) -> None:
        """Store the buffer, or drop it if the run may not write. This call blocks, also for a flush under way."""
        with self._flush_lock:
            with self._buffer_lock:
                buffer = self._buffer
                self._buffer = _CheckpointBuffer()
            if not buffer.rows or not self._barrier.may_write():
                return
            with self._barrier.lost_in_outage():
                self._sql.store(buffer.rows)
            if buffer.head is not None:
                self._advance_head(buffer.head)

    def _advance_head(self, stored: SerializedRow) -> None:
        if self.head != self._start.checkpoint_id:
            self._known_rows.pop(self.head, None)
        self.head = stored.checkpoint_id
        self._known_rows[self.head] = stored

    @contextmanager
    def _buffering(self, namespace: str) -> Generator[_CheckpointBuffer]:
        """Lock the buffer, to add rows of a namespace. The first rows start the timer for its flush."""
        with self._buffer_lock:
            if not self._buffer.rows:
                asyncio.get_running_loop().call_later(_BUFFERED_FOR, self._flush_when_due, self._buffer)
            self._written_namespaces.add(namespace)
            yield self._buffer

    def _flush_when_due(self, buffer: _CheckpointBuffer) -> None:
        def flush() -> None:
            # ``lost_in_outage`` has given the error to the transaction, which ends the run.
            with suppress(Exception):
                self.flush()

        if buffer is self._buffer:
            asyncio.get_running_loop().run_in_executor(None, flush)


def last_checkpoint(store: BaseCheckpointSaver[Any], thread: str, turn: str) -> str:
    """Return the id of the last checkpoint that a turn has written; empty if there is none. This call blocks."""
    outermost_graph: RunnableConfig = {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}
    found = list(store.list(outermost_graph, filter={TURN: turn}, limit=1))
    return found[0].checkpoint["id"] if found else ""
