# LangGraph's checkpoints and configs have keys that are declared optional, but always set.
# pyright: reportTypedDictNotRequiredAccess=false
"""A served run's view of its thread: which checkpoint is the newest, and which ones it may write."""

import base64
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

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
    get_checkpoint_metadata,
)
from typing_extensions import override

from countermand.agents.calls.caller import SyncCaller
from countermand.agents.calls.scope import TASK, CallScope
from countermand.agents.calls.transaction import Served, Transaction
from countermand.cache.checkpoints import BlockingSaver
from countermand.cache.values import Snapshot
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import Effect
from countermand.tools.langchain.saga_tool import DECLARED, current_scope

_WRITE_LEASE = 1.5
"""Seconds for which a run may start writes after it has asked Temporal whether it is current."""

TAKEOVER_DELAY = _WRITE_LEASE + 0.5
"""Seconds that a run waits before it reads a lost run's thread: that run's lease, and time for its last write."""

_QUIET = 1.0
"""Seconds without a write after which no checkpoint is on its way, as in a subgraph with ``durability="exit"``."""

TURN = "countermand_turn"
"""The entry of a checkpoint's metadata that names the turn which has written it."""

_DECISIONS = "countermand_decisions"
"""The metadata entry with the model decisions not yet sent to the saga, so that they survive a lost run."""


# What must be durable, and in which order, for another run to continue a lost one.


class WriteAhead(BaseCallbackHandler):
    """Orders a served run's tool calls and checkpoint writes, so that another run can safely continue it.

    - A tool with an effect starts only once the checkpoint that has chosen it is stored. LangGraph's own
      ``durability="sync"`` would fail in a subgraph with ``checkpointer=False``.
    - Before a write, the saga learns what no checkpoint shows: refusals, untrusted reads, and undeclared tools whose
      tasks would run again. A run whose calls all succeed, and that uses no such tool, has nothing to tell.
    - A run that has failed or was given up writes nothing. Its graph may have taken that error for a tool's answer.
      A run can learn late that it was given up, so it writes only under a lease, which the next run waits out.

    Args:
        transaction: The run's transaction.
        served: The run's status: whether it is lost, and which undeclared tools it has called.
        is_current: Asks Temporal whether the run is still its turn's current one.
    """

    raise_error = True
    ignore_chain = ignore_llm = ignore_chat_model = ignore_retriever = ignore_custom_event = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(
        self, transaction: Transaction, served: Served, is_current: Callable[[], Coroutine[object, object, bool]]
    ) -> None:
        self._transaction, self._served, self._is_current = transaction, served, is_current
        self.decisions = transaction.decisions
        self._lock, self._written = threading.RLock(), threading.Condition()
        self._stored = defaultdict[str, set[str]](set)
        self._writing, self._lease_ends = 0, -math.inf
        self._saved = self._news()

    @override
    def on_tool_start(
        self, serialized: dict[str, Any], input_str: str, *, metadata: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        scope, metadata, name = current_scope(), metadata or {}, serialized["name"]
        is_undeclared = DECLARED not in metadata and isinstance(scope, CallScope) and scope.note_undeclared(name)
        if is_undeclared or metadata.get(DECLARED, Effect.READ) != Effect.READ:
            self._await_checkpoints(ensure_config().get("configurable", {}).get("checkpoint_map", {}))
        if is_undeclared:
            with self._lock:
                self._served.undeclared = self._served.undeclared | {metadata.get(TASK, ""): name}
                if not self.may_write():
                    raise CountermandError(f"{name} was not run, because its run has failed or was given up")

    def has_read(self, namespace: str, checkpoint_id: str) -> None:
        """Record that a checkpoint was read from this namespace, so that tools need not wait for it to be stored."""
        with self._written:
            self._stored[namespace].add(checkpoint_id)

    @contextmanager
    def writing(self, namespace: str, checkpoint_id: str) -> Generator[None]:
        """Mark a checkpoint's write as under way. Tools wait until it has ended, successfully or not."""
        with self._written:
            self._writing += 1
        try:
            yield
        finally:
            with self._written:
                self._writing -= 1
                self._stored[namespace].add(checkpoint_id)
                self._written.notify_all()

    def task_saved(self, task_id: str = "") -> None:
        """Note that a task, or by default every task, will not be repeated by a later run."""
        with self._lock:
            marks = self._served.undeclared
            self._served.undeclared = {path: tool for path, tool in marks.items() if task_id not in path}
            self.may_write()

    def may_write(self) -> bool:
        """Return whether the run may write: it is not lost and has not failed. Blocks.

        If it may, first send the saga any changes in refusals, untrusted reads and undeclared tools.
        """
        transaction, served = self._transaction, self._served
        with self._lock, self.lost_in_outage():
            if served.is_lost or transaction.state.failure is not None:
                return False
            if (news := self._news()) != self._saved:
                transaction.memo.risk = self._risk()
                SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()
                self._saved = news
            while (now := time.monotonic()) > self._lease_ends and not served.is_lost:
                # This process may have been suspended or cut off from Temporal, also while the answer was on its way.
                served.is_lost |= not SyncCaller(transaction.engine.submit, lambda _: self._is_current()).wait()
                self._lease_ends = now + _WRITE_LEASE
            return not served.is_lost

    @contextmanager
    def lost_in_outage(self) -> Generator[None]:
        """Fail the transaction on an error in the block, and mark the run as lost, so that another run takes over.

        A ``TypeError`` or ``ValueError`` does not mark it: no run could store a state that is not serializable.
        """
        try:
            yield
        except Exception as error:
            self._served.is_lost |= not isinstance(error, TypeError | ValueError)
            self._transaction.fail(error)
            raise

    def _await_checkpoints(self, current: dict[str, str]) -> None:
        def are_stored() -> bool:
            return all(id_ in self._stored[name] for name, id_ in current.items() if name in self._stored)

        with self._written:
            while not self._written.wait_for(are_stored, _QUIET) and self._writing:
                pass

    def _risk(self) -> str:
        if tool := min(self._served.undeclared.values(), default=""):
            return f"the undeclared tool {tool} would run again: declare it, or list it in wrap(reads=[...])"
        return ""

    def _news(self) -> object:
        return self._risk(), self._transaction.memo.objections(), self._transaction.reads.is_tainted


class RunSaver(BlockingSaver):
    """A checkpointer in which the thread's newest checkpoint is the one that the turn names.

    The newest one in the store may be from a turn that was rolled back, or from a worker that was given up.

    Attributes:
        head: The id of the checkpoint that the run starts from, and later of the last one that it has written.
    """

    def __init__(
        self,
        store: "BaseCheckpointSaver[Any]",
        thread: str,
        turn: str,
        ahead: WriteAhead,
        *,
        head: str,
        cached: Snapshot | None,
    ) -> None:
        super().__init__(serde=store.serde)
        self.head, self._store, self._thread, self._cached, self._ahead = head, store, thread, cached, ahead
        self._turn = turn
        self._last: tuple[Checkpoint, CheckpointMetadata, str | None] | None = None

    def snapshot(self, *, tenant: str, version: int) -> Snapshot | None:
        """The last checkpoint that the run has written, for the cache."""
        if self._last is None:
            return None
        kind, data = self.serde.dumps_typed([*self._last])
        encoded = base64.b64encode(data).decode()
        return Snapshot(tenant=tenant, session=self._thread, version=version, kind=kind, data=encoded)

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        namespace = config["configurable"].get("checkpoint_ns", "")
        saved = self._read(config) if namespace or get_checkpoint_id(config) else self._newest()
        self._ahead.has_read(namespace, saved.checkpoint["id"] if saved else "")
        return saved

    def _newest(self) -> CheckpointTuple | None:
        if self._cached is None or self._last is not None:
            return self._read(self._at(self.head)) if self.head else None
        checkpoint, metadata, parent = self.serde.loads_typed((self._cached.kind, base64.b64decode(self._cached.data)))
        return CheckpointTuple(self._at(self.head), checkpoint, metadata, parent and self._at(parent), [])

    @override
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        namespace = config["configurable"].get("checkpoint_ns", "")
        with self._ahead.writing(namespace, checkpoint["id"]), self._ahead.lost_in_outage():
            if not self._ahead.may_write():
                return {"configurable": config["configurable"] | {"checkpoint_id": checkpoint["id"]}}
            noted: Any = {**metadata, _DECISIONS: self._ahead.decisions.dump()}
            saved = self._store.put(config, checkpoint, noted, new_versions)
            if not namespace:
                self.head = checkpoint["id"]
                self._last = checkpoint, get_checkpoint_metadata(config, metadata), get_checkpoint_id(config)
                self._ahead.task_saved()
            return saved

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        if self._ahead.may_write():
            with self._ahead.lost_in_outage():
                self._store.put_writes(config, writes, task_id, task_path)
            if any(channel not in WRITES_IDX_MAP for channel, _ in writes):
                self._ahead.task_saved(task_id)

    @override
    def get_delta_channel_history(self, **named: Any) -> Mapping[str, DeltaChannelHistory]:
        return self._store.get_delta_channel_history(**named)

    @override
    def get_next_version(self, current: Any, channel: None) -> Any:
        return self._store.get_next_version(current, channel)

    def _read(self, config: RunnableConfig) -> CheckpointTuple | None:
        with self._ahead.lost_in_outage():
            saved = self._store.get_tuple(config)
        if saved is not None and saved.metadata.get(TURN) == self._turn:
            self._ahead.decisions.restore(saved.metadata.get(_DECISIONS, "[]"))
        return saved

    def _at(self, checkpoint_id: str) -> RunnableConfig:
        return {"configurable": {"thread_id": self._thread, "checkpoint_ns": "", "checkpoint_id": checkpoint_id}}


def last_checkpoint(store: "BaseCheckpointSaver[Any]", thread: str, turn: str) -> str:
    """The id of the last checkpoint that a turn has written; empty if there is none. It blocks."""
    found = store.list({"configurable": {"thread_id": thread, "checkpoint_ns": ""}}, filter={TURN: turn}, limit=1)
    return next((saved.checkpoint["id"] for saved in [*found]), "")
