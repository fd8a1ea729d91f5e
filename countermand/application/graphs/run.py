# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``Run``: the run of an outermost wrapped graph, which finds its saga, and pauses or ends it.

Its coroutines run on the engine's loop.
"""

import time
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from langchain_core.messages import ToolMessage, convert_to_messages
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.runnables.config import merge_configs
from langgraph.errors import GraphDrained
from langgraph.types import Command

from countermand.application.calls.approvals import drop_unanswered
from countermand.application.calls.scope import CallScope
from countermand.application.calls.transaction import Finished, Terms, logger
from countermand.application.engine.caller import Caller
from countermand.application.graphs.keep_open import takes_while_pending
from countermand.application.graphs.tasks import GraphRun, TaskWatcher, is_failure
from countermand.application.graphs.threads import (
    STAMP,
    Origin,
    Stamp,
    Thread,
    awaits_provider,
    is_open,
    resume,
    settle,
)
from countermand.application.langgraph_internals import Graph, interrupts
from countermand.application.notices import notice_of, unanswered_calls
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import JsonObject


class Run:
    """One ``invoke`` or ``stream``.

    Attributes:
        input: The input to run the graph with.
        owns: Whether the transaction ends with this run, and not with a block around it.
        thread: None without a checkpointer, and for the turn of a served graph, which has no thread of its own.
    """

    def __init__(
        self, outer: CallScope, terms: Terms, graph: Graph, given: object, config: RunnableConfig, *, owns: bool
    ) -> None:
        self.transaction, self.input, self.owns = outer.transaction, given, owns
        self.thread = None if outer.block.position else Thread.of(graph, config)
        # The runs of a served graph's turn continue one another.
        name = "0" if outer.block.position else uuid.uuid4().hex[:8]
        self._root = GraphRun(outer.block.position, name, resumable=self.thread is not None)
        self.watcher = TaskWatcher(outer, terms, self._root)
        self.scope, self._config, self._paused = self.watcher.countermand_scope, config, False
        self._run_id = (ensure_config().get("metadata", {}) | (config.get("metadata") or {})).get("run_id")
        self.transaction.unfinished.add(self)

    @property
    def config(self) -> RunnableConfig:
        """The config to run the graph with."""
        watched = merge_configs({"callbacks": self._config.get("callbacks")}, {"callbacks": [self.watcher]})
        return self._config | {"callbacks": watched.get("callbacks")}

    @property
    def must_pause(self) -> bool:
        """Whether the saga has to be paused now: the reader of an interrupt's chunk may never ask for another."""
        return self._root.interrupted and self._root.resumable and not self._paused

    @contextmanager
    def handing_over(self) -> Generator[None]:
        """Around a chunk that goes to the stream's reader. If the reader never returns, the saga's lease runs out."""
        # A graph may have handled the error of a call, and would go on to call its model.
        self.transaction.check_open()
        self.transaction.remote.unattended_since = time.monotonic() if self.owns else None
        yield
        self.transaction.remote.unattended_since = None

    async def join_thread(self, caller: Caller) -> None:
        """Continue the saga of the thread's checkpoint, or settle it. Raises if the run can't take place."""
        if (thread := self.thread) is None:
            return
        transaction, origin = self.transaction, await thread.origin(caller)
        before = await self._follow(thread, origin, caller) if origin else Stamp(saga="", run="")
        if not (thread.checkpoint_id and transaction.remote.ended):
            tell = partial(replace(thread, checkpoint_id=None).tell, run_id=self._run_id)
            transaction.threads[id(thread.graph.checkpointer), thread.id] = tell
        # The ids that the thread owns are in its messages.
        stamp = Stamp(
            saga=transaction.remote.id,
            run=self._root.name,
            may_stay_open=transaction.terms.keep_open is not None,
            committed=before.committed,
            rolling_back=before.rolling_back,
            earlier=transaction.earlier.model_copy(update={"owned": ()}),
        )
        start = {"checkpoint_id": thread.checkpoint_id} if thread.checkpoint_id else {}
        self._config = self._config | {
            "configurable": self._config.get("configurable", {}) | start,
            "metadata": {**(self._config.get("metadata") or {}), STAMP: stamp.model_dump_json(exclude_defaults=True)},
        }
        transaction.check_open()
        if self._root.name in transaction.ledger.paused:
            transaction.ledger.paused.remove(self._root.name)

    async def pause(self, _caller: Caller) -> None:
        """Leave the saga to whoever resumes the run."""
        self._note_pause()
        if self.owns:
            await self.transaction.save(pause=True)

    async def end(self, error: BaseException | None, caller: Caller) -> Finished | None:
        """Note how the graph has ended, and finish the transaction if it is the run's own."""
        transaction, root = self.transaction, self._root
        if self._paused and isinstance(error, GeneratorExit):
            # By now another run may have resumed the saga.
            return None
        transaction.unfinished.discard(self)
        if self._paused:
            transaction.ledger.paused.remove(root.name)
        pauses = interrupts(error) or isinstance(error, GraphDrained) or (error is None and root.stopped)
        if pauses and root.resumable:
            self._note_pause()
        elif pauses and transaction.remote.started and not root.parent:
            transaction.fail(CountermandError("the run was interrupted, and can't be resumed without a checkpointer"))
        if self.owns and root.cut_short:
            transaction.ledger.decision.abort_reason = transaction.ledger.decision.abort_reason or root.cut_short
        if root.cut_short or is_failure(error):
            transaction.ledger.set_failed(root.parent, root.name, failed=True)
        if not self.owns:
            return None
        finished = await transaction.finish(error if is_failure(error) else None, caller)
        if finished.report is not None:
            caller.send(_report_event(finished.report))
            if finished.notice and not isinstance(error, Exception | None):
                # No error tells the application.
                logger.warning("saga %s: %s", finished.report.id, finished.notice)
        return finished

    def _note_pause(self) -> None:
        self._paused = True
        self.transaction.unfinished.discard(self)
        self.transaction.ledger.paused.append(self._root.name)

    async def _follow(self, thread: Thread, origin: Origin, caller: Caller) -> Stamp:
        """Continue the run that has written a checkpoint, or end it. Returns what the thread has yet to learn."""
        transaction, stamp = self.transaction, origin.stamp
        if stamp.may_stay_open and not thread.checkpoint_id and takes_while_pending(thread.graph, self.input):
            waits = await awaits_provider(transaction, await thread.state(caller), stamp)
            self.input = Command(update=self.input) if waits else self.input
        if self.input is None or isinstance(self.input, Command):
            await self._continue(origin)
            if origin.edits or thread.checkpoint_id:
                self.watcher.renumbered = (origin.step, origin.edits + bool(thread.checkpoint_id))
        elif await self._answers_a_call(thread, caller) and await is_open(transaction, stamp):
            await self._continue(origin)
            transaction.ledger.abandon_after(stamp.run, origin.step)
        elif stamp.saga == transaction.remote.id:
            if stamp.run in transaction.ledger.paused:
                transaction.ledger.paused.remove(stamp.run)
                transaction.ledger.set_failed((), stamp.run, failed=True)
        else:
            undone, stamp = await settle(transaction, stamp)
            for report in undone:
                notice = await notice_of(transaction.engine, report, earlier=report.id != stamp.saga)
                if await thread.tell(report, notice, caller, run_id=origin.run_id):
                    logger.warning("saga %s: %s", report.id, notice)
                    caller.send(_report_event(report))
        return stamp

    async def _continue(self, origin: Origin) -> None:
        transaction = self.transaction
        self._root.name, self.watcher.continues = origin.stamp.run, True
        if origin.stamp.saga != transaction.remote.id:
            await resume(transaction, origin)
        if getattr(self.input, "resume", None) is None:
            drop_unanswered(transaction.ledger)

    async def _answers_a_call(self, thread: Thread, caller: Caller) -> bool:
        """Whether the input answers an interrupted call in its tool's place, which is a way to deny the call."""
        given: Any = self.input.get("messages") if isinstance(self.input, dict) else None
        try:
            first, *_ = convert_to_messages(given if isinstance(given, list) else [given])
        except (ValueError, NotImplementedError):
            return False
        if not isinstance(first, ToolMessage):
            return False
        return first.tool_call_id in unanswered_calls((await thread.state(caller)).values.get("messages", ()))


def _report_event(report: SagaReport) -> JsonObject:
    return {"countermand": "report", "saga": report.id, "report": report.for_customer().model_dump(mode="json")}
