# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""``Run``: the run of an outermost wrapped graph, which finds its saga, and pauses or ends it.

Its coroutines run on the engine's loop.
"""

import asyncio
import inspect
import time
import uuid
from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain

from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.runnables.config import merge_configs
from langgraph.errors import GraphDrained
from langgraph.types import Command, Interrupt

from countermand.agents.calls.approvals import addressed, decisions_in, is_approval, is_in_words
from countermand.agents.calls.caller import Caller, blocking
from countermand.agents.calls.closing import finish, why_unfinished
from countermand.agents.calls.langgraph_internals import (
    LENIENT_RESUME,
    awaited_nodes,
    is_pause,
    names_interrupts,
    without_stale_answers,
)
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.notices import notice_of
from countermand.agents.calls.positions import Level
from countermand.agents.calls.scope import CallScope
from countermand.agents.calls.transaction import Check, Finished, Served, Transaction, TransactionOptions, logger
from countermand.agents.graphs.branches import Fork, ThreadOfRun, branches, spent_on
from countermand.agents.graphs.builtin_tools import takes_while_pending
from countermand.agents.graphs.deliveries import Delivery, Result, Start
from countermand.agents.graphs.endings import GraphRun
from countermand.agents.graphs.kept_reads import KeptReads
from countermand.agents.graphs.marks import Marks
from countermand.agents.graphs.model_calls import model_handlers
from countermand.agents.graphs.releases import check_release
from countermand.agents.graphs.tasks import TaskWatcher, is_failure
from countermand.agents.graphs.threads import (
    REMEMBERED,
    STAMP,
    Origin,
    Stamp,
    Thread,
    awaits_provider,
    is_open,
    is_unsettled,
    resume,
    settle,
)
from countermand.saga.driven.messages import Pause
from countermand.saga.model.errors import CountermandError, IncompatibleRelease, PolicyRefused
from countermand.saga.model.ids import RUN
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.policy import Limit, Policy
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.limits import SessionState, check_session
from countermand.saga.recovery.sagas import read_saga


class Run:
    """One ``invoke`` or ``stream`` of an outermost wrapped graph.

    Attributes:
        input: The input to run the graph with.
        owns: Whether the transaction ends with this run, and not with a block around it.
        thread: None without a checkpointer, in a dry run, and for the turn of a served graph.
        repeated: If it repeats a request, the result of the first. The graph is then not run.
    """

    def __init__(self, outer: CallScope, options: TransactionOptions, start: Start, *, owns: bool) -> None:
        self.transaction, self.input, self.owns, config = outer.transaction, start.input, owns, start.config
        # The session of a served run keeps track of its thread's sagas.
        served = self.transaction.served if owns else None
        # A dry run must not continue or settle the sagas of its thread.
        self.thread = None if served or self.transaction.options.dry_run else Thread.of(start.graph, config)
        if self.thread and not self.transaction.thread_id:
            self.transaction.thread_id = self.thread.id
        self._served_thread = Thread.of(start.graph, config) if served else None
        self.transaction.graph_tools.use(start.graph)
        self.delivery = Delivery(self.transaction, self.thread, start, undoes=options.on_fork == "undo")
        if not owns and self.delivery.key not in {None, self.transaction.key}:
            raise ValueError("a saga has one idempotency_key: pass it to the transaction() around this run")
        self.repeated: Result | None = None
        self._marks = Marks(self.thread) if self.thread else None
        self._since = ""
        self._was_paused = False
        self._withdrawn: dict[str, tuple[Interrupt, ...]] = {}
        name = served.name if served else uuid.uuid4().hex[:8]
        self._root = GraphRun((), name, resumable=bool(served or self.thread))
        keeper = self.thread or self._served_thread
        self._kept = KeptReads(keeper, self.transaction, self._root) if keeper else None
        self.transaction.save_reads = self._kept.save if self._kept else None
        self.watcher = TaskWatcher(outer, options, self._root)
        if served:
            self.watcher.endings.continues = served.continues
        self.scope, self._config, self._paused = self.watcher.countermand_scope, config, False
        self._options, self._handlers = options, model_handlers(self.scope, self.watcher.model_answered)
        self._recorder = self.transaction.recorder if owns else None
        if self._recorder is not None:
            self._recorder.begin(start.graph, start.input, config, start.context)
            self._handlers.append(self._recorder)
        self._run_id = (ensure_config().get("metadata", {}) | (config.get("metadata") or {})).get("run_id")
        self.transaction.active_runs.add(self)

    @property
    def config(self) -> RunnableConfig:
        """The config to run the graph with."""
        watched = merge_configs(
            {"callbacks": self._config.get("callbacks")}, {"callbacks": [*self._handlers, self.watcher]}
        )
        return self._config | {"callbacks": watched.get("callbacks")}

    @property
    def must_begin(self) -> bool:
        """Whether ``begin`` has to run before the graph, since the run may continue or repeat an earlier one."""
        return self.thread is not None or self.delivery.key is not None or self.watcher.endings.continues

    @property
    def must_save(self) -> bool:
        """Whether ``save`` has to run before the next chunk, since the reader may never ask for another."""
        return self._must_pause or (self._kept is not None and self._kept.is_behind)

    @property
    def _must_pause(self) -> bool:
        return self._root.interrupted and self._root.resumable and not self._paused

    @property
    def _may_meet_saga(self) -> bool:
        """Whether the thread or the transaction may have a saga already. If not, Temporal has nothing to say."""
        return self.transaction.remote.started or (self._marks is not None and self._marks.has_sagas)

    @property
    def _session_limit(self) -> Limit:
        return (self.transaction.options.policy or Policy()).limits.session

    @contextmanager
    def handing_over(self) -> Generator[None]:
        """Surround the yield of a chunk. If the stream's reader never asks for the next, the saga's lease runs out."""
        # A graph may have handled the error of a call, and would go on to call its model.
        self.transaction.check_open()
        self.transaction.remote.unattended_since = time.monotonic() if self.owns else None
        yield
        self.transaction.remote.unattended_since = None

    async def begin(self, caller: Caller) -> None:
        """Find the run's saga: that of its key, or of its thread's checkpoint. Raises if the run can't take place."""
        thread, transaction = self.thread, self.transaction
        if transaction.served and self._served_thread and self.watcher.endings.continues:
            await self._continue_served(transaction.served, self._served_thread, caller)
        if self._marks:
            await self._marks.run_begins(caller)
        origin = await thread.origin(caller) if thread else None
        if self.owns:
            self.repeated = await self.delivery.first_result(origin, caller)
        if transaction.first is None and thread is not None:
            await self._join(thread, origin, caller)
        elif origin is not None:
            # A run in a repeated block settles nothing, and must not make the thread forget its sagas.
            self._stamp_checkpoints(origin.stamp)

    async def _continue_served(self, served: Served, thread: Thread, caller: Caller) -> None:
        """Prepare to continue from the checkpoint of an earlier run of the same turn."""
        transaction = self.transaction
        try:
            await check_release(thread, thread.config, transaction.memo, transaction.graph_tools, caller)
        except IncompatibleRelease:
            # Like a run that has lost its worker, this one leaves the saga to another.
            served.is_lost = True
            raise
        await self._load_ids(caller)
        transaction.check_open()

    async def _check_release(self, thread: Thread, origin: Origin, caller: Caller) -> None:
        """Raise ``IncompatibleRelease`` if this code can't resume the run. Its saga has not been taken over yet."""
        transaction = self.transaction
        memo = transaction.memo
        if origin.stamp.saga != transaction.remote.id and self._may_meet_saga:
            progress = await transaction.saga(origin.stamp.saga).progress()
            if progress is not None and progress.ended is None:
                memo = CallMemo.of(progress)
        await check_release(thread, origin.config, memo, transaction.graph_tools, caller)

    async def _join(self, thread: Thread, origin: Origin | None, caller: Caller) -> None:
        """Continue the saga of the thread's checkpoint, or settle it."""
        transaction = self.transaction
        fork, self._since = await self._leave_branches(thread, origin, caller)
        if origin and self._session_limit.is_set and self._may_meet_saga:
            # The last run does not know what those that overlapped with it have spent.
            spent = await spent_on(thread, transaction, caller, since=origin.stamp.since, until=thread.start)
            spent.pop(origin.stamp.saga, None)
            transaction.earlier = transaction.earlier.merged(SessionState(spent=tuple(chain(*spent.values()))))
        if origin and fork.starts_over:
            origin = replace(origin, stamp=origin.stamp.model_copy(update={"saga": f"{RUN}{uuid.uuid4().hex}"}))
        before = await self._follow(thread, origin, caller) if origin else Stamp(saga="", run="")
        await self._tell_branch(thread, fork, caller)
        await fork.pass_on()
        await self._load_taint(thread, caller)
        if self._marks and not (thread.checkpoint_id and transaction.remote.ended):
            if origin and origin.is_unfinished:
                self._marks.run_continues()
            head = replace(thread, checkpoint_id=None)
            of_run = ThreadOfRun(transaction, head, self._since, self._marks, fork, self._run_id)
            transaction.threads[id(thread.graph.checkpointer), thread.id] = of_run
            if transaction.remote.started:
                await of_run.mark(caller)
        transaction.memo.resumed_by.extend(self.delivery.resumed_by)
        # The ids that the thread owns are in its messages.
        stamp = Stamp(
            saga=transaction.remote.id,
            run=self._root.name,
            earlier=transaction.earlier.model_copy(update={"owned": ()}),
            may_stay_open=transaction.options.keep_open is not None,
            committed=tuple(dict.fromkeys((*before.committed, *fork.committed)))[-REMEMBERED:],
            unsettled=tuple({*before.unsettled, *(report.id for report, _ in fork.notices if is_unsettled(report))}),
            finishes=transaction.memo.finishes,
            since=self._since,
            asks=tuple(sorted({*before.asks, *fork.tools})),
            resumed_by=(*before.resumed_by, *self.delivery.resumed_by)[-REMEMBERED:],
        )
        self._stamp_checkpoints(stamp)
        transaction.check_open()
        transaction.remains.tools.update(stamp.asks)
        if unsettled := {*stamp.unsettled} - {stamp.finishes}:
            await transaction.remains.add(await transaction.engine.client(), unsettled)
        if transaction.key is not None and transaction.earlier != SessionState():
            # Its saga was started before the thread was read.
            await transaction.remote.pause(Pause(seen=transaction.earlier))
        if self._root.name in transaction.memo.paused:
            transaction.memo.paused.remove(self._root.name)
            self._was_paused = True
        elif transaction.needs_saga and not transaction.memo.finishes:
            # It has the calls of a committed saga. After a crash, the next run would make them again.
            await self._begin_saga(caller)
            await transaction.save()

    async def _begin_saga(self, caller: Caller) -> None:
        """Start the saga if only that can tell a later run what this one knows."""
        if self.transaction.needs_saga:
            await self.transaction.begin(partial(self.delivery.principal, caller), caller)

    def _stamp_checkpoints(self, stamp: Stamp) -> None:
        # A notice may have moved the checkpoint that the run starts from.
        start = {"checkpoint_id": self.thread.checkpoint_id} if self.thread and self.thread.checkpoint_id else {}
        self._config = self._config | {
            "configurable": self._config.get("configurable", {}) | start,
            "metadata": {**(self._config.get("metadata") or {}), STAMP: stamp.model_dump_json(exclude_defaults=True)},
        }

    async def _leave_branches(self, thread: Thread, origin: Origin | None, caller: Caller) -> tuple[Fork, str]:
        """End the sagas that a fork leaves behind. Returns the fork, and the checkpoint after which runs overlap."""
        fork = Fork(self.transaction, origin, self._options.on_fork == "undo")
        if thread.checkpoint_id and thread.start is None and fork.undoes:
            raise CountermandError(
                "on_fork='undo' needs a checkpoint of the outermost graph, and this thread has none with the id "
                f"{thread.checkpoint_id}: take a config from get_state_history()"
            )
        newest = thread.start or ""
        if thread.start and (thread.checkpoint_id or (origin and origin.edits)):
            found = await branches(thread, caller, start=thread.start)
            # A block may have run on another branch before.
            found.others.pop(self.transaction.remote.id, None)
            if found.others and self._may_meet_saga:
                fork.principal = await self.delivery.principal(caller)
                await fork.leave(found, continues=self.input is None or isinstance(self.input, Command))
                for report in fork.undone:
                    caller.send(_report_event(report))
                return fork, found.newest
            newest = found.newest
        # A run that has not reached its end has not looked for overlapping ones.
        return fork, origin.stamp.since if origin and origin.is_unfinished else newest

    async def _tell_branch(self, thread: Thread, fork: Fork, caller: Caller) -> None:
        if not (self.input is None or isinstance(self.input, Command)):
            for report, notice in fork.notices:
                await thread.tell(report, notice, caller, run_id=None)
        elif fork.notices and (update := await thread.with_notices(fork.notices, caller)):
            command = self.input or Command()
            self.input = command if command.update else replace(command, update={"messages": update})

    async def save(self, caller: Caller) -> None:
        """Store what a later run has to know: what this one has read, and that the saga waits to be resumed."""
        if self._kept:
            await self._kept.save(caller)
        if self._must_pause:
            await self._note_pause(caller)
            if self.owns:
                await self._mark_end(None, caller)
                await self.transaction.save(pause=True)
                await self._save_recording()

    async def _load_taint(self, thread: Thread, caller: Caller) -> None:
        transaction = self.transaction
        if self._kept is None:
            return
        if thread.start and not transaction.earlier.tainted and await self._kept.is_tainted(caller):
            transaction.earlier = transaction.earlier.merged(SessionState(tainted=True))
        # The stamp passes a known taint on to later runs.
        self._kept.knows_taint = transaction.earlier.tainted

    async def _load_ids(self, caller: Caller) -> None:
        if self._kept:
            await self._kept.load_ids(caller)

    async def end(self, error: BaseException | None, caller: Caller) -> Finished | None:
        """Note how the graph has ended, and finish the transaction if it is the run's own."""
        transaction, root = self.transaction, self._root
        if self._paused and isinstance(error, GeneratorExit):
            # By now another run may have resumed the saga.
            return None
        if self._kept and self._kept.lacks_taint:
            await self._kept.save(caller)
        transaction.save_reads = None
        transaction.active_runs.discard(self)
        if self._paused:
            transaction.memo.paused.remove(root.name)
        pauses = is_pause(error) or isinstance(error, GraphDrained) or (error is None and root.stopped)
        if self._was_rejected(error):
            await self._put_question_back(caller)
            await self._note_pause(caller)
            await self._mark_end(None, caller)
            return await self._finish(None, caller) if self.owns else None
        if pauses and root.resumable:
            await self._note_pause(caller)
        elif pauses and transaction.remote.started:
            why = "as a dry run" if transaction.options.dry_run else "without a checkpointer"
            transaction.fail(CountermandError(f"the run was interrupted, and can't be resumed {why}"))
        if self.owns and is_failure(error):
            # The error is the cause anyway, and after a pivot the run may be resumed.
            transaction.memo.stopped_by_error(root.name, root.step)
        elif is_failure(error):
            self.watcher.endings.graph_ended(root, failed=True)
        elif error is None and not pauses:
            await self._reach_end(caller)
        await self._mark_end(error, caller)
        return await self._finish(error, caller) if self.owns else None

    async def _mark_end(self, error: BaseException | None, caller: Caller) -> None:
        if self._marks:
            keeps_calls = self.transaction.options.rollback == "on_request"
            may_last = self.transaction.remote.started and (keeps_calls or not is_failure(error))
            # The block around a run may still begin its saga, and may handle the error.
            await self._marks.run_ends(caller, leaves_mark=may_last or not self.owns)

    def _was_rejected(self, error: BaseException | None) -> bool:
        """Whether LangGraph has rejected the input that was to resume the run, which then still waits for one."""
        has_failed = self.transaction.state.failure is not None or self.transaction.remote.ended is not None
        is_error = isinstance(error, Exception) and is_failure(error)
        return is_error and self._was_paused and not (self.watcher.has_begun or has_failed)

    async def _reach_end(self, caller: Caller) -> None:
        """Account for a graph that has returned."""
        self.watcher.endings.run_ended()
        if not self.owns:
            # The block around the run may try it again.
            self.watcher.endings.graph_ended(self._root, failed=False)
        if self.transaction.first is None:
            await self._before_commit(caller)

    async def _finish(self, error: BaseException | None, caller: Caller) -> Finished:
        finished = await finish(self.transaction, error if is_failure(error) else None, caller)
        if finished.report or finished.paused:
            await self._save_recording()
        if finished.report is not None:
            caller.send(_report_event(finished.report))
            if finished.notice and (finished.has_only_flaw or not isinstance(error, Exception | None)):
                # No error tells the application.
                logger.warning("saga %s: %s", finished.report.id, finished.notice)
        return finished

    async def _save_recording(self) -> None:
        if self._recorder is not None and self.transaction.first is None:
            await self.transaction.engine.client()
            await self._recorder.save(self.transaction.engine.checkpoints, self.transaction.remote.id)

    async def _before_commit(self, caller: Caller) -> None:
        """Check the result of a run that has reached its end, and keep it for a repeat of its request."""
        transaction, memo, output = self.transaction, self.transaction.memo, self.watcher.output
        try:
            if memo.effects() and self.thread and self._session_limit.is_set:
                await self._check_session(self.thread, caller)
            if self._options.check and self._needs_check():
                await _check(self._options.check, output, transaction, caller)
            if self.owns:
                await self.delivery.keep(output, caller)
        except Exception as problem:  # noqa: BLE001 - raised after the rollback
            transaction.fail(problem)

    def _needs_check(self) -> bool:
        """Whether the caller would get the run's answer as a final one. A model may claim effects that it never had."""
        transaction, memo = self.transaction, self.transaction.memo
        if transaction.options.dry_run or transaction.next_deadline():
            # The check would look for effects that a dry run has not had, or that a later message may add.
            return False
        has_failed = transaction.state.failure or transaction.remote.ended or memo.decision.abort_reason
        will_be_undone = self.owns and transaction.options.is_strict and memo.effects() and why_unfinished(memo)
        return not (has_failed or will_be_undone)

    async def _check_session(self, thread: Thread, caller: Caller) -> None:
        """Keep the run from committing if it exceeds the session's limit together with the runs that overlap with it.

        A run checks this once its last call and checkpoint are done, so the later of two sees all the other has spent.
        """
        transaction, decision = self.transaction, self.transaction.memo.decision
        spent = await spent_on(thread, transaction, caller, since=self._since)
        own = spent.pop(transaction.remote.id, ())
        others = transaction.earlier.merged(SessionState(spent=tuple(chain(*spent.values())))).spent
        try:
            check_session(self._session_limit, [expense for expense in others if expense not in own], own)
        except PolicyRefused as refusal:
            decision.abort_reason = decision.abort_reason or f"another run of this thread has spent too: {refusal}"

    async def _note_pause(self, caller: Caller) -> None:
        await self._note_breakpoints(caller)
        await self._begin_saga(caller)
        self._paused = True
        self.transaction.active_runs.discard(self)
        self.transaction.memo.paused.append(self._root.name)

    async def _note_breakpoints(self, caller: Caller) -> None:
        """Note the nodes before which subgraphs have stopped. After a release that renames one, LangGraph skips it."""
        thread = self.thread or self._served_thread
        if thread is None:
            return
        for subgraph in self.watcher.at_breakpoints:
            at: RunnableConfig = {"configurable": {"thread_id": thread.id, "checkpoint_ns": subgraph.namespace}}
            saved = await thread.read(at, caller)
            for node in awaited_nodes(saved) if saved else ():
                task = (*subgraph.parent, Level(str(subgraph.number), 0, node))
                self.transaction.memo.unfinished.task_paused(task, f"{subgraph.path}/{node}")

    async def _follow(self, thread: Thread, origin: Origin, caller: Caller) -> Stamp:
        """Continue the thread's last run if the input resumes it; on new input, settle that run's saga.

        Settling ends the saga, unless it waits for a message or is this transaction's own, and tells the thread about
        rollbacks. Returns the updated ``Stamp``, the saga metadata of the thread's checkpoints.
        """
        transaction, stamp = self.transaction, origin.stamp
        if stamp.may_stay_open and not thread.checkpoint_id and takes_while_pending(thread.graph, self.input):
            waits = await awaits_provider(transaction, await thread.state(caller), stamp)
            self.input = Command(update=self.input) if waits else self.input
        if self.input is None or isinstance(self.input, Command):
            stamp = await self._resume(thread, origin, caller)
            if origin.edits or thread.checkpoint_id:
                self._go_on_after_edit(thread, origin, stamp.run)
        elif (
            self._may_meet_saga
            and await thread.is_answered_by(self.input, caller)
            and await is_open(transaction, stamp)
        ):
            stamp = await self._continue(origin, caller)
            transaction.memo.abandon_after(stamp.run, origin.step)
        elif stamp.saga == transaction.remote.id:
            if stamp.run in transaction.memo.paused:
                transaction.memo.paused.remove(stamp.run)
                transaction.memo.unfinished.dismiss_waiting(stamp.run)
                transaction.memo.set_failed((), stamp.run, failed=True)
        else:
            stamp = await self._settle(thread, origin, caller)
            if origin.was_turned_away and not await thread.is_answered_by(self.input, caller):
                # Not at the end of that run, which could have been resumed instead.
                await thread.close_calls(caller, run_id=origin.run_id)
        return stamp

    async def _settle(self, thread: Thread, origin: Origin, caller: Caller) -> Stamp:
        """End the thread's last saga, and add notices of what was undone. Returns the updated stamp."""
        transaction = self.transaction
        if not self._may_meet_saga:
            transaction.earlier = transaction.earlier.merged(origin.stamp.earlier)
            return origin.stamp
        news, stamp = await settle(transaction, origin.stamp)
        for report in news:
            notice = await notice_of(transaction.engine, report, earlier=report.id != stamp.saga)
            if await thread.tell(report, notice, caller, run_id=origin.run_id):
                logger.warning("saga %s: %s", report.id, notice)
                caller.send(_report_event(report))
        return stamp

    def _go_on_after_edit(self, thread: Thread, origin: Origin, run: str) -> None:
        """Adapt the memo to the supersteps that updates have added, and that a fork will add."""
        memo = self.transaction.memo
        at_most = origin.edits + bool(thread.checkpoint_id)
        # The first task tells by how much. But a breakpoint or a crash may come before it.
        memo.shift(run, after=origin.step, by=at_most)
        self.watcher.renumbered = (origin.step, at_most)
        if thread.checkpoint_id and self.input is None and memo.replays:
            # A replay runs the whole next superstep again, also if a release has renamed its nodes.
            memo.abandon_after(run, origin.step)
        # After a pivot, the update may be the notice that these very tasks were skipped.
        was_stopped = memo.finishes and not self.transaction.remote.started
        if not (origin.is_paused_here or was_stopped):
            # An update has answered for the paused tasks, or a fork may never reach them.
            memo.unfinished.dismiss_waiting(run)

    async def _resume(self, thread: Thread, origin: Origin, caller: Caller) -> Stamp:
        """Continue the thread's last run, and give the answers in the input to the calls that have asked."""
        has_withdrawn_question = not all(origin.listed.values())
        if has_withdrawn_question or any(map(is_approval, origin.interrupts)):
            self.input = addressed(self.input, origin.interrupts) if isinstance(self.input, Command) else self.input
            if origin.keeps_answer:
                # An approval does not replace that answer, so the task's next ``interrupt()`` would get it again.
                await thread.drop_answer(caller)
        # An invalid answer raises before the saga is taken over, so that its question stays open.
        decisions = decisions_in(self.input, origin.interrupts) if isinstance(self.input, Command) else {}
        await self._check_release(thread, origin, caller)
        stamp = await self._continue(origin, caller)
        for entry in self.transaction.memo.entries:
            entry.take(decisions)
        if decisions:
            # A rejection must outlast a crash that comes before its call is sent again.
            await self.transaction.save()
        if names_interrupts(self.input):
            self.input = without_stale_answers(self.input, origin.interrupts)
        await self._withdraw_question(thread, origin, caller)
        return stamp

    async def _withdraw_question(self, thread: Thread, origin: Origin, caller: Caller) -> None:
        """Take an approval in words off the thread. If it has no answer yet, its call asks again.

        LangGraph lists an interrupt until its whole superstep has ended. A server would show "May I pay Ada?" again,
        and its user's yes would go to the next question, about Bob. After a Stop, it would take any message for an
        answer, and resume the run.
        """
        for task_id, listed in origin.listed.items():
            if any(map(is_in_words, listed)):
                await thread.set_interrupts(task_id, (), caller)
                self._withdrawn[task_id] = listed
                self._config = self._config | {"configurable": self._config.get("configurable", {}) | LENIENT_RESUME}

    async def _put_question_back(self, caller: Caller) -> None:
        if self.thread is not None:
            for task_id, listed in self._withdrawn.items():
                await self.thread.set_interrupts(task_id, listed, caller)

    async def _continue(self, origin: Origin, caller: Caller) -> Stamp:
        transaction, stamp = self.transaction, origin.stamp
        self._root.name = stamp.run
        self.watcher.endings.continues = True
        transaction.asked_in_words.pop(stamp.run, None)
        if stamp.saga != transaction.remote.id and self._may_meet_saga:
            stamp = await resume(transaction, origin)
        elif stamp.saga != transaction.remote.id:
            # Runs that resume it at the same time then share their saga.
            transaction.remote = transaction.saga(stamp.saga)
            transaction.earlier = transaction.earlier.merged(stamp.earlier)
        await self._load_ids(caller)
        return stamp


async def _check(check: Check, state: object, transaction: Transaction, caller: Caller) -> None:
    """Keep a transaction from committing unless the check passes within the lease. Raises what the check raises."""
    remote, decision = transaction.remote, transaction.memo.decision
    seconds = remote.start.lease.total_seconds()
    report = await remote.status() if remote.started else SagaReport(id=remote.id, state=SagaState.OPEN)
    # A run that is finished after its pivot, or replayed, relies on the steps of earlier sagas.
    reused = [entry.committed_in for entry in transaction.memo.entries if not entry.released]
    for saga_id in dict.fromkeys(filter(None, (transaction.memo.finishes, *reused))):
        earlier = (await read_saga(await transaction.engine.client(), saga_id)).as_report()
        report = report.model_copy(update={"steps": (*earlier.steps, *report.steps)})

    async def awaited(verdict: Awaitable[bool]) -> bool:
        return await asyncio.wait_for(verdict, seconds)

    def run() -> object:
        verdict = check(state, report)
        return blocking(awaited)(verdict) if inspect.isawaitable(verdict) else verdict

    async def arun() -> object:
        verdict = await asyncio.wait_for(asyncio.to_thread(check, state, report), seconds)
        return await awaited(verdict) if inspect.isawaitable(verdict) else verdict

    # A thread can't be stopped, but the rollback need not wait for it.
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            passed = await caller.call(run, arun)
    except Exception as error:
        failure = "took too long" if limit.expired() else f"raised {type(error).__name__}: {as_one_line(error)}"
        decision.failed_check = masked_for_log(f"the check {failure}")
        raise
    if not passed:
        decision.failed_check = f"the check returned {passed!r}"


def _report_event(report: SagaReport) -> JsonObject:
    return {"countermand": "report", "saga": report.id, "report": report.for_customer().model_dump(mode="json")}
