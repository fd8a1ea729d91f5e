# pyright: reportMissingTypeStubs=false, reportTypedDictNotRequiredAccess=false, reportUnknownMemberType=false
"""A served run's view of its thread: which checkpoint is the newest, and which ones it may write."""

import base64
from collections.abc import Mapping, Sequence
from typing import Any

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

from countermand.agents.serving.write_ahead import WriteAhead
from countermand.cache.checkpoints import BlockingSaver
from countermand.cache.values import Snapshot

TURN = "countermand_turn"
"""The entry of a checkpoint's metadata that names the turn which has written it."""

_DECISIONS = "countermand_decisions"
"""The entry that has the model decisions which the saga did not have yet, for the run that continues a lost one."""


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
