# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``Run``: one ``invoke`` or ``stream`` of an outermost wrapped graph, from its saga's point of view.

``wrap.py`` calls its methods around LangGraph's own ``stream``::

    begin    finds the saga: that of the run's idempotency key, or that of its thread's checkpoint (joining.py)
    ...      the graph runs with ``config``, whose callbacks report each task (tasks.py)
    save     before a chunk is yielded: stores what a later run needs, in case the reader leaves the stream here
    end      commits, rolls back or pauses the saga

These coroutines run on the engine's loop. They use the checkpointer through a ``Caller``, in the user's own thread.

A *delivery* is one run for a request with an idempotency key (deliveries.py). A *mark* tells other runs of a thread
that it has a saga (marks.py). The *recorder* is set if runs are recorded, for later replays.
"""

import asyncio
import time
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial

from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.errors import GraphDrained

from countermand.agents.calls.caller import Caller
from countermand.agents.calls.closing import finish
from countermand.agents.calls.langgraph_internals import CHECKPOINTER, awaited_nodes, configured, is_pause
from countermand.agents.calls.options import TransactionOptions
from countermand.agents.calls.positions import Level
from countermand.agents.calls.remote import RunInProgress
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Finished, Served, logger
from countermand.agents.graphs.checkpointer import GuardedCheckpointer
from countermand.agents.graphs.checks import check_result, check_session_limit, needs_check
from countermand.agents.graphs.deliveries import Delivery, Result, Start
from countermand.agents.graphs.endings import GraphRun
from countermand.agents.graphs.joining import Joining, report_event
from countermand.agents.graphs.kept_reads import KeptReads
from countermand.agents.graphs.model_calls import model_handlers
from countermand.agents.graphs.releases import check_release
from countermand.agents.graphs.tasks import TaskWatcher, is_failure
from countermand.agents.graphs.threads import Origin, Thread
from countermand.saga.model.errors import CountermandError, IncompatibleRelease
from countermand.saga.pipeline.faults import causes

_FIRST_POLL = 0.05
_LONGEST_POLL = 1.0
"""Seconds between two attempts to join a thread on which another run is in progress."""


class Run:
    """One ``invoke`` or ``stream`` of an outermost wrapped graph.

    Attributes:
        owns: Whether the transaction ends with this run, and not with a block around it.
        scope: The scope of the run's calls.
        repeated: If the run repeats a request, the result of the first delivery. The graph is then not run.
    """

    def __init__(self, outer: CallScope, options: TransactionOptions, start: Start, *, owns: bool) -> None:
        transaction = outer.transaction
        self.transaction = transaction
        self.owns = owns
        self.repeated: Result | None = None
        self._options = options
        self._start = start
        # Whether this run resumes one that was paused, and whether it has paused itself.
        self._resumes_pause = False
        self._has_paused = False
        self._sending_notes = asyncio.Lock()

        served = transaction.served if owns else None
        # A dry run must neither continue nor end the sagas of its thread. A served one has a thread of its own, from
        # which the next run continues if this one loses its worker.
        is_dry_run = transaction.options.dry_run and not served
        self._thread = None if is_dry_run else Thread.of(start.graph, start.config)
        # The thread whose earlier sagas this run has to continue or end. For a served run, its session does that.
        own_thread = None if served else self._thread
        if not (served or is_dry_run or transaction.thread_id):
            transaction.thread_id = own_thread.id if own_thread else _named_thread(start)
        transaction.graph_tools.use(start.graph)

        self._delivery = Delivery(transaction, own_thread, start, undoes=options.on_fork == "undo")
        if not owns and self._delivery.key not in {None, transaction.key}:
            transaction.stop(ValueError("a saga has one idempotency_key: pass it to the transaction() around this run"))

        # Calls are found by their run's name, so all runs of a turn share one. ``Joining`` renames a resumed run.
        name = served.name if served else uuid.uuid4().hex[:8]
        self._root = GraphRun((), name, resumable=bool(served or own_thread))
        self._kept_reads = KeptReads(self._thread, transaction, self._root) if self._thread else None
        transaction.save_reads = self._kept_reads.save if self._kept_reads else None

        self.watcher = TaskWatcher(outer, options, self._root)
        self.scope = self.watcher.countermand_scope
        if served:
            self.watcher.endings.continues = served.continues
        self._joining: Joining | None = None
        if own_thread and self._kept_reads:
            self._joining = Joining(own_thread, start, self.watcher, self._delivery, self._kept_reads)

        self._handlers = model_handlers(self.scope, self.watcher.model_answered)
        self._recorder = transaction.recorder if owns else None
        if self._recorder is not None:
            self._recorder.begin(start.graph, start.input, start.config, start.context)
            self._handlers.append(self._recorder)
        transaction.active_runs.add(self)

    @property
    def input(self) -> object:
        """The input to run the graph with."""
        return self._joining.input if self._joining else self._start.input

    @property
    def config(self) -> RunnableConfig:
        """The config to run the graph with."""
        config = self._joining.config if self._joining else self._start.config
        watched = merge_configs({"callbacks": config.get("callbacks")}, {"callbacks": [*self._handlers, self.watcher]})
        settings = {**(config.get("configurable") or {})}
        if self._thread:
            settings[CHECKPOINTER] = GuardedCheckpointer(self._thread.saver, self.transaction, self._send_notes)
        return config | {"callbacks": watched.get("callbacks"), "configurable": settings}

    @property
    def must_begin(self) -> bool:
        """Whether ``begin`` has to run before the graph, since the run may continue or repeat an earlier one."""
        return self._joining is not None or self._delivery.key is not None or self.watcher.endings.continues

    @property
    def must_save(self) -> bool:
        """Whether ``save`` has to run before the next chunk, since the reader may never ask for another."""
        return self._must_pause or (self._kept_reads is not None and self._kept_reads.is_behind)

    @property
    def _is_repeat(self) -> bool:
        """Whether the run, or the block around it, repeats a request or an answer that was delivered before."""
        return self.transaction.first is not None

    @property
    def _must_pause(self) -> bool:
        return self._root.interrupted and self._root.resumable and not self._has_paused

    @contextmanager
    def handing_over(self) -> Generator[None]:
        """Surround the yield of a chunk. If the stream's reader never asks for the next, the saga's lease runs out."""
        # A graph may have handled the error of a call, and would go on to call its model.
        self.transaction.check_open()
        # Within a block, the lease is renewed in any case: the block will end its saga, whatever the reader does.
        self.transaction.remote.unattended_since = time.monotonic() if self.owns else None
        yield
        self.transaction.remote.unattended_since = None

    async def begin(self, caller: Caller) -> None:
        """Find the run's saga: that of its key, or of its thread's checkpoint. Raises if the run can't take place."""
        transaction = self.transaction
        joining = self._joining
        if transaction.served and self.watcher.endings.continues:
            await self._continue_served(transaction.served, caller)

        origin = await joining.read_origin(caller) if joining else None
        # A block has looked up its key when it was entered.
        if self.owns:
            self.repeated = await self._delivery.first_result(origin, caller)
        if joining is None:
            return

        if not self._is_repeat:
            await self._join_when_free(joining, origin, caller)
        elif origin is not None:
            # A repeat ends no saga. But in a repeated block the graph does run, with the recorded results, and its
            # checkpoints must still name the thread's sagas.
            joining.stamp_checkpoints(origin.stamp)

    async def _join_when_free(self, joining: Joining, origin: Origin | None, caller: Caller) -> None:
        """Join the thread, after any run that must end first: one that acts on an answer, or is past its pivot."""
        transaction = self.transaction
        delay = _FIRST_POLL
        while True:
            try:
                await joining.join(origin, caller)
                break
            except RunInProgress:
                if delay == _FIRST_POLL:
                    caller.send({"countermand": "waiting", "thread": joining.thread.id})
            await asyncio.sleep(delay)
            # A dead run's saga has to be taken over before its lease ends.
            delay = min(2 * delay, _LONGEST_POLL, transaction.remote.start.lease.total_seconds() / 10)
            origin = await joining.read_origin(caller)

        if transaction.first:
            self.repeated = await self._delivery.result_of(transaction.first, caller)
        else:
            await self._take_over(caller)

    async def _continue_served(self, served: Served, caller: Caller) -> None:
        """Prepare to continue from the checkpoint of an earlier run of the same turn."""
        transaction = self.transaction
        thread = self._thread
        if thread is None or self._kept_reads is None:
            return
        try:
            await check_release(thread, thread.config, transaction.memo, transaction.graph_tools, caller)
        except IncompatibleRelease:
            # Like a run that has lost its worker, this one leaves the saga to another, on a later release.
            served.is_lost = True
            raise
        await self._kept_reads.load_ids(caller)
        transaction.check_open()

    async def _take_over(self, caller: Caller) -> None:
        """Take responsibility for the calls that the memo has from an earlier run."""
        transaction = self.transaction
        memo = transaction.memo
        if self._root.name in memo.paused:
            memo.paused.remove(self._root.name)
            self._resumes_pause = True
        elif transaction.needs_saga and not memo.finishes:
            # The memo has the calls of a committed saga. Unless a saga keeps them, a run after a crash would make
            # those calls again. If the run ``finishes`` a stopped saga, its stamp leads a later run to those calls.
            await self._send_notes(caller)

    async def _send_notes(self, caller: Caller) -> None:
        """Store the memo in the saga, which has not begun if all results so far come from an earlier one."""
        if self._is_repeat:
            return
        # Parallel writes must not send notes to a saga that is still being started.
        async with self._sending_notes:
            await self._begin_saga_if_needed(caller)
            await self.transaction.save()

    async def _begin_saga_if_needed(self, caller: Caller) -> None:
        """Start the saga before its first step, if only the saga can tell a later run what this one knows."""
        if self.transaction.needs_saga:
            await self.transaction.begin(partial(self._delivery.principal, caller), caller)

    async def save(self, caller: Caller) -> None:
        """Store what a later run has to know: what this one has read, and that the saga waits to be resumed."""
        if self._kept_reads:
            await self._kept_reads.save(caller)
        if not self._must_pause:
            return
        await self._note_pause(caller)
        # A block pauses its saga itself, when it ends.
        if self.owns:
            await self._mark_end(None, caller)
            await self.transaction.save(pause=True)
            await self._save_recording()
        # A stream's reader may leave at a new interrupt, and answer it. An interrupt that was left unanswered does not
        # count: it is raised again at once, while the answered tasks are still at work.
        unanswered = self._joining.claim.left_unanswered if self._joining else set[str]()
        is_new_pause = not unanswered or self.watcher.interrupt_ids - unanswered
        if is_new_pause and self._start.is_streamed:
            await self._release_claim(None, caller)

    async def end(self, error: BaseException | None, caller: Caller) -> Finished | None:
        """Note how the graph has ended, and finish the transaction if it is the run's own.

        Args:
            error: What the graph has raised; ``GeneratorExit`` if the reader has left its stream.
            caller: Uses the checkpointer.

        Returns:
            None if a block around the run finishes the transaction, or if ``save`` has paused the saga already.
        """
        try:
            return await self._end(error, caller)
        finally:
            await self._release_claim(error, caller)

    async def _release_claim(self, error: BaseException | None, caller: Caller) -> None:
        """Let the runs continue that wait with an answer of their own."""
        if self._joining is None:
            return
        # A graph returns its interrupts. If it raises an error that only pauses it, an answer did not fit its schema.
        was_used = self.watcher.has_begun and not is_pause(error)
        has_failed = bool(error or self.transaction.state.failure) or self.transaction.memo.decision.is_rollback
        await self._joining.claim.release(
            caller, raised=self.watcher.interrupt_ids, used=was_used, failed=has_failed, paused=self._has_paused
        )

    async def _end(self, error: BaseException | None, caller: Caller) -> Finished | None:
        transaction = self.transaction
        if self._has_paused and isinstance(error, GeneratorExit):
            # The reader has left at the interrupt's chunk. By now another run may have resumed the saga.
            return None
        if transaction.served and self.owns:
            error = await _flush_checkpoints(transaction.served, caller) or error

        # Untrusted text concerns all later runs of the thread, whereas the ids that were read concern only this one.
        if self._kept_reads and self._kept_reads.lacks_taint:
            await self._kept_reads.save(caller)
        transaction.save_reads = None
        transaction.active_runs.discard(self)
        if self._has_paused:
            # A parallel task may have failed since ``save``, so the run's ending is judged again.
            transaction.memo.paused.remove(self._root.name)

        if self._was_rejected(error):
            if self._joining:
                await self._joining.put_questions_back(caller)
            await self._note_pause(caller)
            # For the saga, nothing has failed. The caller still gets the error.
            error = None
        else:
            await self._note_ending(error, caller)

        await self._mark_end(error, caller)
        if not self.owns:
            return None
        if transaction.served and self._can_outlast_outage(transaction.served, error):
            await self._leave_to_next_run(transaction.served)
        return await self._finish(error, caller)

    def _can_outlast_outage(self, served: Served, error: BaseException | None) -> bool:
        """Whether a served run has failed only because its model is unavailable, and another can continue it."""
        transaction = self.transaction
        has_other_failure = transaction.state.failure is not None or transaction.remote.ended is not None
        if error is None or has_other_failure or not served.waits_for_model or served.undeclared:
            return False
        return any(cause in served.model_outages for cause in causes(error, None))

    async def _leave_to_next_run(self, served: Served) -> None:
        """Keep the saga open, with all that this run knows of its calls."""
        served.failed_by_outage = True
        served.is_lost = True
        await self.transaction.save()

    def _was_rejected(self, error: BaseException | None) -> bool:
        """Whether LangGraph has rejected the input that was to resume the run, as it does an answer without an id.

        No task has run then, so the run still waits for an answer, and its saga stays open.
        """
        if not self._resumes_pause or self.watcher.has_begun:
            return False
        is_own_failure = self.transaction.state.failure is not None or self.transaction.remote.ended is not None
        return isinstance(error, Exception) and is_failure(error) and not is_own_failure

    async def _note_ending(self, error: BaseException | None, caller: Caller) -> None:
        """Tell the memo whether the graph has paused, failed or returned."""
        root = self._root
        has_stopped_at_interrupt = error is None and root.stopped
        # ``GraphDrained`` ends a run that was asked to stop between two supersteps, as when its worker exits.
        pauses = has_stopped_at_interrupt or is_pause(error) or isinstance(error, GraphDrained)
        if pauses:
            await self._pause_or_fail(caller)

        if is_failure(error):
            if self.owns:
                # The error is the rollback's cause anyway, and after a pivot the run may be resumed.
                self.transaction.memo.stopped_by_error(root.name, root.step)
                self.watcher.run_failed(error)
            else:
                # The block around the run may handle the error, and try the run again.
                self.watcher.endings.graph_ended(root, failed=True)
        elif error is None and not pauses:
            await self._reach_end(caller)

    async def _pause_or_fail(self, caller: Caller) -> None:
        """Pause an interrupted run. If nothing can resume it, its effects so far must not commit."""
        transaction = self.transaction
        if self._root.resumable:
            await self._note_pause(caller)
        elif transaction.remote.started:
            why = "as a dry run" if transaction.options.dry_run else "without a checkpointer"
            transaction.fail(CountermandError(f"the run was interrupted, and can't be resumed {why}"))

    async def _note_pause(self, caller: Caller) -> None:
        await self._note_breakpoints(caller)
        await self._begin_saga_if_needed(caller)
        self._has_paused = True
        self.transaction.active_runs.discard(self)
        self.transaction.memo.paused.append(self._root.name)

    async def _note_breakpoints(self, caller: Caller) -> None:
        """Note the nodes before which subgraphs have stopped at a breakpoint, so that the commit waits for them.

        Say a release renames such a node. LangGraph would skip it when the run is resumed, and report no error.
        """
        thread = self._thread
        if thread is None:
            return
        for subgraph in self.watcher.at_breakpoints:
            at: RunnableConfig = {"configurable": {"thread_id": thread.id, "checkpoint_ns": subgraph.namespace}}
            saved = await thread.read(at, caller)
            if saved is None:
                continue
            for node in awaited_nodes(saved):
                task = (*subgraph.parent, Level(str(subgraph.number), 0, node))
                self.transaction.memo.unfinished.task_paused(task, f"{subgraph.path}/{node}")

    async def _reach_end(self, caller: Caller) -> None:
        """Account for a graph that has returned."""
        self.watcher.endings.run_ended()
        if not self.owns:
            # The block around the run may try it again.
            self.watcher.endings.graph_ended(self._root, failed=False)
        if not self._is_repeat:
            await self._before_commit(caller)

    async def _before_commit(self, caller: Caller) -> None:
        """Check the result of a run that has reached its end, and keep it for a repeat of its request."""
        transaction = self.transaction
        output = self.watcher.output
        check = self._options.check
        try:
            if self._joining:
                await check_session_limit(transaction, self._joining.thread, caller, since=self._joining.since)
            if check and needs_check(transaction, is_own=self.owns):
                await check_result(check, output, transaction, caller)
            if self.owns:
                await self._delivery.keep(output, caller)
        except Exception as problem:  # noqa: BLE001 - raised after the rollback
            transaction.fail(problem)

    async def _mark_end(self, error: BaseException | None, caller: Caller) -> None:
        """Tell the runs that overlap with this one that it has ended, if its effects may stay."""
        if self._joining is None:
            return
        is_undone = is_failure(error) and self.transaction.options.rollback != "on_request"
        effects_may_stay = self.transaction.remote.started and not is_undone
        # The block around a run may still begin its saga, and may handle the error.
        await self._joining.marks.run_ends(caller, leaves_mark=effects_may_stay or not self.owns)

    async def _finish(self, error: BaseException | None, caller: Caller) -> Finished:
        finished = await finish(self.transaction, error if is_failure(error) else None, caller)
        # A run without a saga is not recorded, unless it has paused: its saga may begin once it is resumed.
        if finished.report or finished.paused:
            await self._save_recording()
        if finished.report is None:
            return finished

        caller.send(report_event(finished.report))
        was_cancelled = not isinstance(error, Exception | None)
        if finished.notice and (finished.has_only_flaw or was_cancelled):
            # In these two cases the caller gets neither ``SagaRolledBack`` nor a notice, so only the log tells.
            logger.warning("saga %s: %s", finished.report.id, finished.notice)
        return finished

    async def _save_recording(self) -> None:
        transaction = self.transaction
        if self._recorder is not None and not self._is_repeat:
            # The engine has its checkpoints once it has connected.
            await transaction.engine.client()
            await self._recorder.save(transaction.engine.checkpoints, transaction.remote.id)


def _named_thread(start: Start) -> str:
    """The ``thread_id`` of a run without a checkpointer, by which its saga can still be chosen; or else ""."""
    thread_id = configured(start.graph, start.config, "thread_id")
    return "" if thread_id is None else str(thread_id)


async def _flush_checkpoints(served: Served, caller: Caller) -> Exception | None:
    """Store what a served run has buffered, and return the error if that fails.

    If the run is lost after its commit, the next one must find the answer, and not ask the model for another.
    """
    try:
        await caller.call(served.flush_checkpoints, partial(asyncio.to_thread, served.flush_checkpoints))
    except Exception as error:  # noqa: BLE001 - it ends the run, as the error of any other write does
        return error
    return None
