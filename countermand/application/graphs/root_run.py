# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``RootRun``: the outermost graph run of a transaction, which finds its saga, and pauses or ends it."""

import time
import uuid
from functools import partial
from typing import Any, cast

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.errors import GraphDrained, ParentCommand
from langgraph.types import Command
from typing_extensions import override

from countermand.application.calls.approvals import drop_unanswered
from countermand.application.calls.attempts import interrupts
from countermand.application.calls.step import Task
from countermand.application.calls.transaction import Transaction
from countermand.application.engine.waiting import Mode
from countermand.application.graphs.notices import Graph, notice_of, tell_thread
from countermand.application.graphs.open_sagas import takes_while_pending
from countermand.application.graphs.run import GraphRun
from countermand.application.graphs.threads import STAMP, Origin, Stamp, awaits_provider, find_origin, resume, settle
from countermand.application.langgraph_internals import PregelTask, checkpointer_in
from countermand.saga.model.errors import CountermandError, SagaRolledBack


class RootRun(GraphRun):
    """``owns``: the transaction is the middleware's, and ends with this run."""

    def __init__(self, transaction: Transaction, graph: Graph, block: Task, *, owns: bool) -> None:
        super().__init__(transaction, graph, Task(may_continue=block.may_continue), uuid.uuid4().hex[:8])
        self._owns, self._paused = owns, False
        self._renumbered: tuple[int, int] | None = None

    @override
    async def begin(self, given: object, config: RunnableConfig, mode: Mode) -> tuple[object, RunnableConfig]:
        transaction = self.transaction
        transaction.running.add(self)
        own = {**(self.graph.config or {}).get("configurable", {}), **config, **(config.get("configurable") or {})}
        settings = own if "thread_id" in own else {**ensure_config().get("configurable", {}), **own}
        saver = None if self.graph.checkpointer is False else checkpointer_in(settings, self.graph.checkpointer)
        self.resumable = isinstance(saver, BaseCheckpointSaver) and "thread_id" in settings
        # The checkpoints of an outer graph that has no saga would not lead back to this one.
        self.resumable &= not (self._owns and PregelTask.of(settings))
        if self.resumable:
            given, config = await self._join_thread(
                given, config, cast("BaseCheckpointSaver[Any]", saver), settings, mode
            )
        transaction.check_open()
        if self.name in transaction.ledger.paused:
            transaction.ledger.paused.remove(self.name)
        return await super().begin(given, config, mode)

    @override
    async def yielding(self, mode: Mode) -> None:
        await super().yielding(mode)
        if self.interrupted and self.resumable and not self._paused:
            self._pause()
            if self._owns:
                await self.transaction.save(mode, pause=True)
        if self._owns:
            self.transaction.remote.unattended_since = time.monotonic()

    @override
    def continuing(self) -> None:
        self.transaction.remote.unattended_since = None

    @override
    async def end(self, error: BaseException | None, mode: Mode) -> None:
        transaction = self.transaction
        if self._paused and isinstance(error, GeneratorExit):
            # By now another run may have resumed the saga.
            return
        transaction.running.discard(self)
        if self._paused:
            transaction.ledger.paused.remove(self.name)
        pauses = interrupts(error) or isinstance(error, GraphDrained) or (error is None and self.stopped_at_interrupt)
        failure = None if pauses or isinstance(error, ParentCommand) else error
        if pauses and self.resumable:
            self._pause()
        elif pauses and transaction.started:
            transaction.failure = CountermandError(
                "the run was interrupted, and can't be resumed without a checkpointer"
            )
        if self._owns:
            transaction.aborted = transaction.aborted or self._cut_short
        await super().end(failure, mode)
        if self._owns and (report := await transaction.finish(failure, mode)):
            if failure is None:
                raise SagaRolledBack(report) from transaction.failure
            failure.add_note(f"Saga {report.id}: {notice_of(report)}")

    @override
    def _start_task(self, inputs: object, metadata: dict[str, Any], caller: Task | None) -> Task:
        if self._renumbered is not None:
            after, at_most = self._renumbered
            self.transaction.ledger.shift(
                self.name, after=after, by=min(at_most, metadata["langgraph_step"] - after - 1)
            )
            self._renumbered = None
        return super()._start_task(inputs, metadata, caller)

    def _pause(self) -> None:
        self._paused = True
        self.transaction.running.discard(self)
        self.transaction.ledger.paused.append(self.name)

    async def _join_thread(
        self,
        given: object,
        config: RunnableConfig,
        saver: BaseCheckpointSaver[Any],
        settings: dict[str, Any],
        mode: Mode,
    ) -> tuple[object, RunnableConfig]:
        transaction, checkpoint_id = self.transaction, settings.get("checkpoint_id")
        graph = self.graph if saver is self.graph.checkpointer else self.graph.copy({"checkpointer": saver})
        thread = {"thread_id": str(settings["thread_id"]), "checkpoint_ns": ""}
        start: RunnableConfig = {"configurable": thread | ({"checkpoint_id": checkpoint_id} if checkpoint_id else {})}
        origin = await find_origin(saver, start, mode)
        before = origin.stamp if origin else Stamp(saga="", run="")
        if before.may_stay_open and not checkpoint_id and takes_while_pending(graph, given):
            waits = await awaits_provider(transaction, graph, start, before, mode)
            given = Command(update=given) if waits else given
        if origin is None:
            pass
        elif given is None or isinstance(given, Command):
            await self._continue(origin, given, mode, forks=bool(checkpoint_id))
        elif origin.stamp.saga == transaction.remote.id:
            if origin.stamp.run in transaction.ledger.paused:
                transaction.ledger.paused.remove(origin.stamp.run)
                transaction.ledger.set_failed((), origin.stamp.run, failed=True)
        else:
            undone, before = await settle(transaction, origin.stamp, mode)
            for report in undone:
                start = await tell_thread(graph, start, report, mode, earlier=report.id != before.saga)
            if checkpoint_id:
                config = config | {"configurable": config.get("configurable", {}) | start.get("configurable", {})}
        if not (checkpoint_id and transaction.ended):
            transaction.on_rollback[id(saver), thread["thread_id"]] = partial(
                tell_thread, graph, {"configurable": thread}
            )
        # The ids that the thread owns are in its messages.
        stamp = Stamp(
            saga=transaction.remote.id,
            run=self.name,
            may_stay_open=transaction.keep_open is not None,
            committed=before.committed,
            rolling_back=before.rolling_back,
            earlier=transaction.earlier.model_copy(update={"owned": ()}),
        )
        return given, config | {
            "metadata": {**(config.get("metadata") or {}), STAMP: stamp.model_dump_json(exclude_defaults=True)}
        }

    async def _continue(self, origin: Origin, given: object, mode: Mode, *, forks: bool) -> None:
        transaction = self.transaction
        self.name = origin.stamp.run
        if origin.stamp.saga != transaction.remote.id:
            await resume(transaction, origin, mode)
        if getattr(given, "resume", None) is None:
            drop_unanswered(transaction.ledger)
        if origin.edits or forks:
            self._renumbered = (origin.step, origin.edits + forks)
