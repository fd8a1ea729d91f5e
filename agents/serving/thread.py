# pyright: reportMissingTypeStubs=false, reportTypedDictNotRequiredAccess=false, reportUnknownMemberType=false
"""A served run's view of its thread: the checkpoints that it may read, and what is saved before it writes one."""

import base64
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables import RunnableConfig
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
from countermand.tools.langchain.saga_tool import DECLARED, current_scope

TURN = "countermand_turn"
"""The entry of a checkpoint's metadata that names the turn which has written it."""

_DECISIONS = "countermand_decisions"
"""The entry that has the model decisions which the saga did not have yet, for the run that continues a lost one."""


class WriteAhead(BaseCallbackHandler):
    """Tells the saga, before it is too late, what a run that continues this one could not learn from the checkpoints.

    A run whose calls all succeed, and that uses no undeclared tool, has nothing to tell.
    """

    raise_error = True
    ignore_chain = ignore_llm = ignore_chat_model = ignore_retriever = ignore_custom_event = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, transaction: Transaction, served: Served) -> None:
        self._transaction, self._served, self.decisions = transaction, served, transaction.decisions
        self._undeclared: dict[str, str] = {}
        self._lock = threading.RLock()
        self._saved = self._news()

    @property
    def is_stopped(self) -> bool:
        """Whether the run has failed, or was given up. Its graph may still take that error for a tool's answer."""
        return self._served.is_lost or self._transaction.state.failure is not None

    @override
    def on_tool_start(
        self, serialized: dict[str, Any], input_str: str, *, metadata: dict[str, Any] | None = None, **kwargs: Any
    ) -> None:
        scope, metadata = current_scope(), metadata or {}
        if DECLARED not in metadata and isinstance(scope, CallScope) and scope.note_undeclared(serialized["name"]):
            with self._lock:
                self._undeclared[metadata.get(TASK, "")] = serialized["name"]
                self.save()

    def task_saved(self, task_id: str = "") -> None:
        """Note that a task, or by default every task, will not be repeated because of a lost worker."""
        with self._lock:
            self._undeclared = {path: tool for path, tool in self._undeclared.items() if task_id not in path}
            self.save()

    def save(self) -> None:
        """Send the news, if there are any. It blocks."""
        transaction = self._transaction
        with self._lock:
            if (news := self._news()) != self._saved and not self.is_stopped:
                transaction.ledger.risk = self._risk()
                SyncCaller(transaction.engine.submit, lambda _: transaction.save()).wait()
                self._saved = news

    @contextmanager
    def lost_in_outage(self) -> Generator[None]:
        """Leave the turn to another run if the database fails. No run could store a state that is not serializable."""
        try:
            yield
        except Exception as error:
            self._served.is_lost |= not isinstance(error, TypeError | ValueError)
            raise

    def _risk(self) -> str:
        if tool := min(self._undeclared.values(), default=""):
            return f"the undeclared tool {tool} would run again: declare it, or list it in wrap(reads=[...])"
        return self._served.cut_short()

    def _news(self) -> object:
        return self._risk(), self._transaction.ledger.objections(), self._transaction.reads.is_tainted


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
        if get_checkpoint_id(config) or config["configurable"].get("checkpoint_ns"):
            return self._read(config)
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
        self._ahead.save()
        if self._ahead.is_stopped:
            return {"configurable": config["configurable"] | {"checkpoint_id": checkpoint["id"]}}
        with self._ahead.lost_in_outage():
            noted: Any = {**metadata, _DECISIONS: self._ahead.decisions.dump()}
            saved = self._store.put(config, checkpoint, noted, new_versions)
        if not config["configurable"].get("checkpoint_ns"):
            self.head = checkpoint["id"]
            self._last = checkpoint, get_checkpoint_metadata(config, metadata), get_checkpoint_id(config)
            self._ahead.task_saved()
        return saved

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self._ahead.save()
        if not self._ahead.is_stopped:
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
