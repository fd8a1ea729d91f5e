# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``WrappedGraphRun``: one ``invoke`` or ``stream`` of an outermost wrapped graph, from its saga's point of view.

``wrap.py`` calls its methods around LangGraph's own ``stream``::

    begin    finds the saga, by the run's idempotency key or its thread's checkpoint (threads/saga_resolver.py)
    ...      the graph runs with ``config``, whose callbacks report each task (tracking/tasks.py)
    save     before a chunk is yielded: stores what a later run needs, in case the reader leaves the stream here
    end      commits, rolls back or pauses the saga

These coroutines run on the engine's loop. They use the checkpointer through a ``WaitingCaller``, in the user's thread.
"""

import asyncio
import time
import uuid
from collections.abc import Collection, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, cast

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.constants import END
from langgraph.errors import GraphDrained
from langgraph.types import Command, Interrupt

from countermand.agents.langgraph.approvals import decisions_in
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.internals import CHECKPOINTER, awaited_nodes, configured, is_pause, pending_interrupts
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.table.open_question import undecided_call
from countermand.agents.langgraph.task_positions import PositionSegment
from countermand.agents.langgraph.threads import last_question
from countermand.agents.langgraph.threads.checkpointer import GuardedCheckpointer
from countermand.agents.langgraph.threads.commit_checks import check_result, needs_check
from countermand.agents.langgraph.threads.idempotent_requests import FinalRunOutput, RequestDeduplicator, RunArguments
from countermand.agents.langgraph.threads.resume_after_deploy import check_release
from countermand.agents.langgraph.threads.saga_resolver import report_event
from countermand.agents.langgraph.threads.taint_store import TaintStore
from countermand.agents.langgraph.threads.thread import GraphThread, StartingCheckpoint
from countermand.agents.langgraph.tracking.completion import TrackedGraphRun
from countermand.agents.langgraph.tracking.model_calls import ModelCallTracker
from countermand.agents.langgraph.tracking.tasks import TaskTracker, failure_in, is_failure
from countermand.agents.langgraph.transaction.commit import finish
from countermand.agents.langgraph.transaction.questions import ask_at_end, take_answers
from countermand.agents.langgraph.transaction.rollback_notices import texts_of, with_notice
from countermand.agents.langgraph.transaction.run_recorder import never_failing
from countermand.agents.langgraph.transaction.transaction import ServedRunState, TransactionFinished, logger
from countermand.agents.notices import untold_undos
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.history.temporal_queries import unreachable_means
from countermand.saga.model.errors import CountermandError, IncompatibleRelease
from countermand.saga.model.reports import SagaReport
from countermand.saga.pipeline.http_and_network_errors import causes


class WrappedGraphRun:
    """One ``invoke`` or ``stream`` of an outermost wrapped graph. ``thread_run.py`` adds the sagas of its thread.

    Attributes:
        owns: Whether the transaction ends with this run, and not with a block around it.
        scope: The scope of the run's calls.
        undeclared_pause: The error to raise, if the run has paused after an effect without ``on_interrupt``.
        repeated: If the run repeats a request, the result of the first delivery. The graph is then not run.
        undo_notice: Once the run has ended, what its reply has to say about its own calls that were undone.
        question: The interrupt with which it has paused after its graph's end, if it has.
    """

    def __init__(
        self,
        outer: CallScope,
        options: TransactionOptions,
        start: RunArguments,
        thread: GraphThread | None,
        *,
        owns: bool,
    ) -> None:
        transaction = outer.transaction
        self.transaction = transaction
        self.owns = owns
        self.repeated: FinalRunOutput | None = None
        self.undeclared_pause: CountermandError | None = None
        self.undo_notice = ""
        self.question: Interrupt | None = None
        self._has_answered_question = False
        self._options = options
        self._start = start
        self._has_paused = False
        self._sync_lock = asyncio.Lock()

        served = transaction.served if owns else None
        self._thread = thread
        # The thread whose earlier sagas this run has to continue or end. For a served run, its session does that.
        own_thread = None if served else self._thread
        if not served:
            transaction.threads.run_begins_on(thread.id if thread else _named_thread(start))
        transaction.graph_tools.use(start.graph)

        self._deduplicator = RequestDeduplicator(transaction, own_thread, start, undoes=options.on_fork == "undo")
        if not owns and self._deduplicator.key not in {None, transaction.request.key}:
            transaction.stop(ValueError("a saga has one idempotency_key: pass it to the transaction() around this run"))

        # Calls are found by their run's name, so all runs of a turn share one. ``SagaResolver`` renames a resumed run.
        name = served.name if served else uuid.uuid4().hex[:8]
        self._root = TrackedGraphRun((), name, resumable=bool(served or thread))
        self._root.is_entrypoint = start.graph.output_channels == END
        self._taint_store = TaintStore(self._thread, transaction, self._root) if self._thread else None
        transaction.reads.save_with(self._taint_store.save if self._taint_store else None)

        self.tracker = TaskTracker(outer, options, self._root)
        self.scope = self.tracker.countermand_scope
        if served:
            self.tracker.completion.continues = served.continues
        self._handlers: list[BaseCallbackHandler] = [ModelCallTracker(self.scope, self.tracker.model_responded)]
        self._recorder = transaction.recorder if owns else None
        if self._recorder is not None:
            self._recorder.begin(start.graph, start.input, start.config, start.context)
            self._handlers.append(self._recorder)
        transaction.active_runs.add(self)

    @property
    def input(self) -> object:
        """The input to run the graph with."""
        return self._start.input

    @property
    def config(self) -> RunnableConfig:
        """The config to run the graph with."""
        return self._watched(self._start.config)

    def _watched(self, config: RunnableConfig) -> RunnableConfig:
        """Add the callbacks that follow the run, and the checkpointer that guards its writes."""
        watched = merge_configs({"callbacks": config.get("callbacks")}, {"callbacks": [*self._handlers, self.tracker]})
        settings = {**config.get("configurable", {})}
        if self._thread:
            # A run that has a saga by now may have waited for another run, which has changed the thread.
            loaded = None if self.transaction.saga_client.started else self._thread.loaded
            settings[CHECKPOINTER] = GuardedCheckpointer(self._thread.saver, self.transaction, self._sync_state, loaded)
        return config | {"callbacks": watched.get("callbacks"), "configurable": settings}

    @property
    def must_begin(self) -> bool:
        """Whether ``begin`` has to run before the graph, since the run may continue or repeat an earlier one."""
        return self._deduplicator.key is not None or self.tracker.completion.continues

    @property
    def earlier_notice(self) -> str:
        """What the run's reply has to say about the rollbacks of earlier requests, since no reply has told of them."""
        return ""

    @property
    def may_end_with_notice(self) -> bool:
        """Whether the next chunks have to wait for the run's end, since their reader may leave at an interrupt."""
        pauses = self.tracker.pauses
        if pauses.may_end_saga:
            return True
        return self._root.interrupted and (pauses.may_name_breakpoint or bool(self.earlier_notice))

    @property
    def open_interrupts(self) -> tuple[Interrupt, ...]:
        """The interrupts that still take an answer after the saga's end."""
        return ()

    @property
    def must_save(self) -> bool:
        """Whether ``save`` has to run before the next chunk, since the reader may never ask for another."""
        return self._must_pause or (self._taint_store is not None and self._taint_store.is_behind)

    @property
    def _takes_words(self) -> bool:
        """Whether the model may read a reply that is neither yes nor no. The run must be able to ask again then."""
        return self.owns and self.transaction.asks_in_text and last_question.takes_messages(self._start.graph)

    @property
    def _has_begun(self) -> bool:
        """Whether the run has acted on its input. The answer to a question after the graph's end starts no task."""
        return self.tracker.has_begun or self._has_answered_question

    @property
    def _is_repeat(self) -> bool:
        """Whether the run, or the block around it, repeats a request or an answer that was delivered before."""
        return self.transaction.request.original_outcome is not None

    @property
    def _must_pause(self) -> bool:
        return self._root.interrupted and self._root.resumable and not self._has_paused

    @contextmanager
    def yielding_chunk(self) -> Generator[None]:
        """Wrap the yield of a chunk. If the reader never asks for the next one, the saga's lease expires."""
        # A graph may have handled the error of a call, and would go on to call its model.
        self.transaction.check_open()
        # Within a block, the lease is renewed in any case: the block will end its saga, whatever the reader does.
        self.transaction.saga_client.unattended_since = time.monotonic() if self.owns else None
        yield
        self.transaction.saga_client.unattended_since = None

    async def begin(self, caller: WaitingCaller) -> None:
        """Find the run's saga: that of its key, or of its thread's checkpoint. Raises if the run can't take place."""
        with unreachable_means("The graph was not run: try again"):
            await self._find_saga(caller)
            if self.repeated:
                self.repeated = await self._with_first_notice(self.repeated)

    async def _with_first_notice(self, first: FinalRunOutput) -> FinalRunOutput:
        """Add what the first delivery's reply has said about undone calls. Its result was stored before that."""
        transaction = self.transaction
        outcome = transaction.request.original_outcome
        if outcome is None or outcome.report is None or outcome.is_paused or not untold_undos(outcome.report):
            return first

        # Only the saga's own report tells a precautionary undo from one that has removed an effect.
        progress = await transaction.saga(outcome.report.id).progress()
        report = progress.ended.report if progress and progress.ended else outcome.report
        untold = untold_undos(report)
        if not untold:
            return first

        notice = await self._notice_of(report, untold)
        key = self._start.output_keys
        if isinstance(key, str):
            # The output of an ``@entrypoint`` is stored under a single key.
            return first._replace(state={key: with_notice(first.state.get(key), notice)})
        return first._replace(state=with_notice(first.state, notice))

    async def _notice_of(self, report: SagaReport, untold: tuple[str, ...]) -> str:
        return (await texts_of(self.transaction, report, untold=untold)).notice

    async def _find_saga(self, caller: WaitingCaller) -> None:
        served = self.transaction.served
        if served and self.tracker.completion.continues:
            await self._continue_served(served, caller)
        await self._look_up_key(None, caller)

    async def _look_up_key(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> None:
        # A block has looked up its key when it was entered.
        if self.owns:
            self.repeated = await self._deduplicator.first_result(origin, caller)

    async def _continue_served(self, served: ServedRunState, caller: WaitingCaller) -> None:
        """Prepare to continue from the checkpoint of an earlier run of the same turn."""
        transaction = self.transaction
        thread = self._thread
        if thread is None or self._taint_store is None:
            return
        try:
            await check_release(thread, thread.config, transaction.run_state, transaction.graph_tools, caller)
        except IncompatibleRelease:
            # Like a run that has lost its worker, this one leaves the saga to another, on a later release.
            served.abandon()
            raise
        await self._taint_store.load_ids(caller)
        transaction.check_open()
        if transaction.run_state.graphs.question and isinstance(self.input, Command):
            await self._take_served_answer(thread, self.input, caller)

    async def _take_served_answer(self, thread: GraphThread, command: Command[Any], caller: WaitingCaller) -> None:
        saved = await thread.read(thread.config, caller)
        taken = await take_answers(self.transaction, decisions_in(command, pending_interrupts(saved) if saved else ()))
        self._has_answered_question = taken.question is not None

    async def _sync_state(self, caller: WaitingCaller) -> None:
        """Store the run's state in the saga, which has not begun if all results so far come from an earlier one."""
        if self._is_repeat:
            return
        # Parallel writes must not send client state to a saga that is still being started.
        async with self._sync_lock:
            await self._begin_saga_if_needed(caller)
            await self.transaction.save()

    async def _begin_saga_if_needed(self, caller: WaitingCaller, *, keeps_choice: bool = False) -> None:
        """Start the saga before its first step, if only the saga can tell a later run what this one knows.

        With ``keeps_choice``, that includes the request's own ``rollback``.
        """
        if self.transaction.needs_saga or (keeps_choice and not self.transaction.saga_client.started):
            await self.transaction.begin(partial(self._deduplicator.principal, caller), caller)

    async def save(self, caller: WaitingCaller) -> None:
        """Store what a later run has to know: what this one has read, and that the saga waits to be resumed."""
        if self._taint_store:
            await self._taint_store.save(caller)
        if self._must_pause:
            await self._pause_in_stream(caller)

    async def _pause_in_stream(self, caller: WaitingCaller) -> None:
        await self._record_pause(caller)
        # A block pauses its saga itself, when it ends.
        if self.owns:
            await self._mark_end(None, caller)
            await self.transaction.save(pause=True)
            await self._save_recording(None, caller)

    async def end(self, error: BaseException | None, caller: WaitingCaller) -> TransactionFinished | None:
        """Record how the graph ended, and finish the transaction if the run owns it.

        Args:
            error: What the graph has raised; ``GeneratorExit`` if the reader has left its stream.
            caller: Uses the checkpointer.

        Returns:
            None if a block around the run finishes the transaction, or if ``save`` has paused the saga already.
        """
        transaction = self.transaction
        if self._has_paused and isinstance(error, GeneratorExit):
            # The reader has left at the interrupt's chunk. By now another run may have resumed the saga.
            return None
        if transaction.served and self.owns:
            error = await _flush_checkpoints(transaction.served, caller) or error

        # Untrusted text concerns all later runs of the thread, whereas the ids that were read concern only this one.
        if self._taint_store and self._taint_store.lacks_taint:
            await self._taint_store.save(caller)
        transaction.reads.save_with(None)
        transaction.active_runs.discard(self)
        if self._has_paused:
            # A parallel task may have failed since ``save``, so evaluate the run's outcome again.
            transaction.run_state.graphs.paused.remove(self._root.name)

        error = await self._record_outcome(error, caller)
        await self._mark_end(error, caller)
        if not self.owns:
            return None
        if transaction.served and self._can_outlast_outage(transaction.served, error):
            await self._leave_to_next_run(transaction.served)
        return await self._finish(error, caller)

    def _can_outlast_outage(self, served: ServedRunState, error: BaseException | None) -> bool:
        """Whether a served run has failed only because its model is unavailable, and another can continue it."""
        transaction = self.transaction
        has_other_failure = transaction.state.failure is not None or transaction.saga_client.ended is not None
        if error is None or has_other_failure or not served.waits_for_model or served.undeclared:
            return False
        return any(cause in served.model_outages for cause in causes(error, None))

    async def _leave_to_next_run(self, served: ServedRunState) -> None:
        """Keep the saga open, with all that this run knows of its calls."""
        served.failed_by_outage = True
        served.abandon()
        await self.transaction.save()

    async def _record_outcome(self, error: BaseException | None, caller: WaitingCaller) -> BaseException | None:
        """Record whether the graph paused, failed or returned. Returns the error if it concerns the saga."""
        root = self._root
        has_stopped_at_interrupt = error is None and root.stopped
        # ``GraphDrained`` ends a run that was asked to stop between two supersteps, as when its worker exits.
        pauses = has_stopped_at_interrupt or is_pause(error) or isinstance(error, GraphDrained)
        # The model has just responded to a reply at an approval, and the customer has yet to decide.
        awaits_decision = bool(self.transaction.replies.waiting and undecided_call(self.transaction.calls))
        if has_stopped_at_interrupt and not awaits_decision and await self._pause_commits(caller):
            await self._end_turn(caller)
        elif pauses:
            await self._pause_or_fail(caller)

        if is_failure(error):
            if self.owns:
                # The error is the rollback's cause anyway, and after a pivot the run may be resumed.
                self.tracker.run_failed(error)
            else:
                # The block around the run may handle the error, and try the run again.
                self.tracker.completion.graph_ended(root, failed=True)
        elif error is None and not pauses:
            await self._reach_end(caller)
        return error

    async def _pause_commits(self, caller: WaitingCaller) -> bool:
        """Whether the run's pause ends a turn. A pause that lacks its declaration fails the transaction."""
        pauses = self.tracker.pauses
        next_nodes: Collection[str] = ()
        if self._thread and pauses.may_name_breakpoint:
            next_nodes = (await replace(self._thread, checkpoint_id=None).state(caller)).next
        try:
            return pauses.commits(next_nodes)
        except CountermandError as undeclared:
            self.undeclared_pause = undeclared
            self.transaction.fail(undeclared)
            return False

    async def _end_turn(self, caller: WaitingCaller) -> None:
        """Judge a paused run like one that has reached its end."""
        pauses = self.tracker.pauses
        for task in pauses.tasks:
            self.transaction.run_state.unfinished.stop_waiting_for(task.position)
        await self._reach_end(caller)

    async def _pause_or_fail(self, caller: WaitingCaller) -> None:
        """Pause an interrupted run. If nothing can resume it, its effects so far must not commit."""
        transaction = self.transaction
        if self._root.resumable:
            await self._record_pause(caller)
        elif transaction.saga_client.started:
            transaction.fail(CountermandError("the run was interrupted, and can't be resumed without a checkpointer"))

    async def _record_pause(self, caller: WaitingCaller) -> None:
        await self._record_breakpoints(caller)
        await self._begin_saga_if_needed(caller, keeps_choice=self.transaction.chosen_rollback is not None)
        self._has_paused = True
        self.transaction.active_runs.discard(self)
        self.transaction.run_state.graphs.paused.append(self._root.name)

    async def _record_breakpoints(self, caller: WaitingCaller) -> None:
        """Record the nodes before which subgraphs have stopped at a breakpoint, so that the commit waits for them.

        Say a release renames such a node. LangGraph would skip it when the run is resumed, and report no error.
        """
        thread = self._thread
        if thread is None:
            return
        for subgraph in self.tracker.at_breakpoints:
            saved = await thread.read(thread.at(subgraph.namespace), caller)
            if saved is None:
                continue
            for node in awaited_nodes(saved):
                task = (*subgraph.parent, PositionSegment(str(subgraph.number), 0, node))
                self.transaction.run_state.unfinished.task_paused(task, f"{subgraph.path}/{node}")

    async def _reach_end(self, caller: WaitingCaller) -> None:
        """Account for a graph that has returned."""
        self.tracker.completion.run_ended(is_paused=self._root.stopped)
        if not self.owns:
            # The block around the run may try it again.
            self.tracker.completion.graph_ended(self._root, failed=False)
        if not (self._is_repeat or await self._asks_customer(caller)):
            await self._before_commit(caller)

    async def _asks_customer(self, caller: WaitingCaller) -> bool:
        """Pause the run, and return True, if its customer may still prevent its rollback."""
        # The pause that ends a turn has an interrupt of its own, which would take the answer.
        if not self.owns or self._thread is None or self._root.stopped:
            return False
        question = await ask_at_end(self.transaction, takes_words=self._takes_words)
        if question is None:
            return False
        if self.transaction.replies.words:
            question = last_question.after_response(question, self.tracker.output)
        self.question = question
        self._root.interrupts = (question,)
        self.tracker.interrupt_ids.add(question.id)
        await last_question.list_question(self._thread, question, caller)
        await self._record_pause(caller)
        return True

    async def _before_commit(self, caller: WaitingCaller) -> None:
        """Check the result of a run that has reached its end, and keep it for a repeat of its request."""
        transaction = self.transaction
        output = self.tracker.output
        check = self._options.check
        try:
            await self._check_limits(caller)
            if check and needs_check(transaction, is_own=self.owns):
                await check_result(check, output, transaction, caller)
            if self.owns:
                # An entrypoint that has caught its tasks' interrupts returns none of them.
                interrupts = self._root.interrupts if self._root.stopped else ()
                await self._deduplicator.keep(with_notice(output, self.earlier_notice), interrupts, caller)
        except Exception as problem:  # noqa: BLE001 - raised after the rollback
            transaction.fail(problem)

    async def _check_limits(self, caller: WaitingCaller) -> None:
        """Abort the run if it has spent too much together with overlapping ones. Only a ``ThreadRun`` has any."""

    async def _mark_end(self, error: BaseException | None, caller: WaitingCaller) -> None:
        """Tell the runs that overlap with this one that it has ended."""

    async def _finish(self, error: BaseException | None, caller: WaitingCaller) -> TransactionFinished:
        told = self.transaction.run_state.graphs.told_undos
        finished = await finish(self.transaction, failure_in(error), caller)
        await self._save_recording(error, caller)
        if finished.report is None:
            return finished

        caller.send(report_event(finished.report))
        # A paused run tells at its end, and a repeat has its notice already. A served turn writes its own.
        has_own_reply = error is None and not (finished.paused or self._is_repeat or self.transaction.served)
        if has_own_reply and (untold := untold_undos(finished.report, told)):
            # Only a saga that has ended without a commit has its notice by now.
            self.undo_notice = finished.notice or await self._notice_of(finished.report, untold)

        was_cancelled = not isinstance(error, Exception | None)
        if finished.notice and (finished.is_only_incomplete or was_cancelled):
            # In these two cases the caller gets no ``SagaRolledBack``, and perhaps no notice, so the log tells.
            logger.warning("saga %s: %s", finished.report.id, finished.details)
        return finished

    async def _save_recording(self, error: BaseException | None, caller: WaitingCaller) -> None:
        """Add the run to its conversation's recording, unless it was rejected or has only repeated an earlier one."""
        recorder = self._recorder
        if recorder is None or not self._has_begun:
            return
        transaction = self.transaction
        run = recorder.recorded
        with never_failing():
            recorder.end(None if self._root.interrupted else self.tracker.output, self._root.interrupts, error)
            run.saga = transaction.saga_client.id if transaction.saga_client.started else ""
            run.principal = transaction.saga_client.start.principal
            run.thread_changed = self._thread.changed if self._thread else None
            if transaction.served:
                run.turn = transaction.served.name
                run.starts_conversation = run.turn == "t1"
            elif not run.saga:
                run.principal = await self._deduplicator.principal(caller)

            if conversation := self._thread.id if self._thread else run.saga:
                # The engine has its checkpoints once it has connected.
                await transaction.engine.client()
                store = cast("BaseCheckpointSaver[Any]", transaction.engine.checkpoints)
                await recorder.save(store, transaction.engine.task_queue, conversation)


def _named_thread(start: RunArguments) -> str:
    """The ``thread_id`` of a run without a checkpointer, by which its saga can still be chosen; or else ""."""
    thread_id = configured(start.graph, start.config, "thread_id")
    return "" if thread_id is None else str(thread_id)


async def _flush_checkpoints(served: ServedRunState, caller: WaitingCaller) -> Exception | None:
    """Store what a served run has buffered, and return the error if that fails.

    If the run is lost after its commit, the next one must find the answer, and not ask the model for another.
    """
    try:
        await caller.call(served.flush_checkpoints, partial(asyncio.to_thread, served.flush_checkpoints))
    except Exception as error:  # noqa: BLE001 - it ends the run, as the error of any other write does
        return error
    return None
