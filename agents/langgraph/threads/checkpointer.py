"""``GuardedCheckpointer``: keeps a run from storing anything that would mislead the run that resumes it.

- **A failed task stores no output.** A node's router runs in the node's task, after the node has written its update. If
  the router raises, LangGraph stores that update with the error. On resume it takes the task for finished, finds no
  edge to follow, and ends the run (langgraph#8834). Without the update, the task runs again.
- **The saga learns first of what no checkpoint shows**, such as a lost result (``RunState.is_ahead_of_saga``).
- **A subgraph with a memory reads of the rollbacks since its last run** (``subgraph_memory.py``).
- **A waiting call gets the new name of its tool** (``resume_after_deploy.py``).
- **A run stores nothing once it learns that another run holds its saga.** If a repeat of its request may have
  taken over while it was stalled, it asks first.

The application's checkpointer is not changed: the run gets this proxy in its config.
"""

from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, override

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
)

from countermand.agents.langgraph.internals import without_partial_output
from countermand.agents.langgraph.threads.resume_after_deploy import with_new_tool_names
from countermand.agents.langgraph.threads.subgraph_memory import SubgraphNotices
from countermand.agents.langgraph.threads.thread import LoadedCheckpoint
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.client.loop_bridge import AsyncCaller, EngineWork, SyncCaller
from countermand.tools.type_hints import signature_of

_Writes = Sequence[tuple[str, Any]]


class GuardedCheckpointer(BaseCheckpointSaver[Any]):
    """A proxy for the checkpointer of a run and its subgraphs.

    Args:
        saver: The application's checkpointer.
        transaction: The run's transaction.
        sync_state: Stores the run's state in the saga.
        loaded: The checkpoint that the run starts from, if it has just been read. It answers the run's first read, so
            that a long conversation is not deserialized twice.
    """

    def __init__(
        self,
        saver: BaseCheckpointSaver[Any],
        transaction: Transaction,
        sync_state: EngineWork[None],
        loaded: LoadedCheckpoint | None = None,
    ) -> None:
        self._saver = saver
        self._transaction = transaction
        self._sync_state = sync_state
        self._loaded = loaded
        self._notices = SubgraphNotices()

    @override
    def __getattribute__(self, name: str) -> Any:
        # The base class has a default for every method, so ``__getattr__`` would never be asked.
        if name.startswith("_") or name in vars(GuardedCheckpointer):
            return super().__getattribute__(name)
        return getattr(self._saver, name)

    @override
    def with_allowlist(self, extra_allowlist: Collection[tuple[str, ...]]) -> GuardedCheckpointer:
        # The loaded checkpoint is left out, because it was deserialized without these types.
        return GuardedCheckpointer(self._saver.with_allowlist(extra_allowlist), self._transaction, self._sync_state)

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        loaded = self._take_loaded(config)
        saved = loaded.saved if loaded else self._updated(self._saver.get_tuple(config), config)
        return self._noted(saved, config)

    @override
    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        loaded = self._take_loaded(config)
        saved = loaded.saved if loaded else self._updated(await self._saver.aget_tuple(config), config)
        return self._noted(saved, config)

    def _noted(self, saved: CheckpointTuple | None, config: RunnableConfig) -> CheckpointTuple | None:
        self._transaction.checkpoints.record(config, saved and saved.checkpoint["id"])
        return saved

    @contextmanager
    def _storing(self, config: RunnableConfig, checkpoint: Checkpoint) -> Generator[None]:
        self._transaction.checkpoints.record(config)
        try:
            yield
        finally:
            self._transaction.checkpoints.record(config, checkpoint["id"])

    def _updated(self, saved: CheckpointTuple | None, config: RunnableConfig) -> CheckpointTuple | None:
        return self._notices.added_to(with_new_tool_names(saved, self._transaction.graph_tools), config)

    def _take_loaded(self, config: RunnableConfig) -> LoadedCheckpoint | None:
        loaded = self._loaded
        self._loaded = None
        return None if config.get("configurable", {}).get("checkpoint_ns") else loaded

    @override
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        with self._storing(config, checkpoint):
            if not self._prepare_write():
                return config
            return self._saver.put(config, checkpoint, self._notices.noted_in(metadata, config), new_versions)

    @override
    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        with self._storing(config, checkpoint):
            if not await self._aprepare_write():
                return config
            return await self._saver.aput(config, checkpoint, self._notices.noted_in(metadata, config), new_versions)

    @override
    def put_writes(self, config: RunnableConfig, writes: _Writes, task_id: str, task_path: str = "") -> None:
        if self._prepare_write():
            path = [task_path] if self._takes_task_path else []
            self._saver.put_writes(config, without_partial_output(writes), task_id, *path)

    @override
    async def aput_writes(self, config: RunnableConfig, writes: _Writes, task_id: str, task_path: str = "") -> None:
        if await self._aprepare_write():
            path = [task_path] if self._atakes_task_path else []
            await self._saver.aput_writes(config, without_partial_output(writes), task_id, *path)

    # LangGraph still supports checkpointers from before it had ``task_path``.

    @cached_property
    def _takes_task_path(self) -> bool:
        return "task_path" in signature_of(self._saver.put_writes).parameters

    @cached_property
    def _atakes_task_path(self) -> bool:
        return "task_path" in signature_of(self._saver.aput_writes).parameters

    @property
    def _must_sync(self) -> bool:
        transaction = self._transaction
        # A transaction that has failed can't commit in any case, and may be unable to reach its saga.
        saga = transaction.saga_client
        may_commit = saga.started and not (saga.ended or transaction.state.failure)
        # A served run buffers its writes, and so applies this rule when it stores them.
        return may_commit and not transaction.served and transaction.run_state.is_ahead_of_saga

    def _prepare_write(self) -> bool:
        """Bring the saga up to date if necessary, and return whether the run may write."""
        if self._transaction.saga_client.may_be_replaced:
            SyncCaller(self._transaction.engine.submit, self._transaction.confirm_lease).wait()
        if self._must_sync:
            SyncCaller(self._transaction.engine.submit, self._sync_state).wait()
        return not self._transaction.saga_client.is_taken_over

    async def _aprepare_write(self) -> bool:
        if self._transaction.saga_client.may_be_replaced:
            await AsyncCaller(self._transaction.engine.submit, self._transaction.confirm_lease).wait()
        if self._must_sync:
            await AsyncCaller(self._transaction.engine.submit, self._sync_state).wait()
        return not self._transaction.saga_client.is_taken_over
