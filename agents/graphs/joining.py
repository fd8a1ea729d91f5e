# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Connects a run with the sagas that its thread has had, before the graph starts.

Each checkpoint names the saga of the run that wrote it, in its ``Stamp``. What happens to that saga depends on the
new run's input::

    invoke(Command(resume="yes"))           the run continues the saga, and its repeated calls get their results
    invoke({"messages": ["Also a car"]})    the saga is ended, the thread learns of any rollback, and another begins
    invoke(..., older_checkpoint)           as above, once the other branches are dealt with (branches.py)

The run then stamps its own checkpoints, for the next run.

A *notice* is a message that tells the thread's model what was undone. A *question* is an interrupt. A *fork* is a run
from an older checkpoint. ``transaction.earlier`` is what the policy knows of the thread's earlier runs: what they have
spent, and whether they have read untrusted text (the *taint*).
"""

import uuid
from dataclasses import replace

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.types import Command, Interrupt

from countermand.agents.calls.approvals import addressed, decisions_in, is_approval, is_in_words
from countermand.agents.calls.caller import Caller
from countermand.agents.calls.langgraph_internals import (
    LENIENT_RESUME,
    configured,
    names_interrupts,
    with_first_write,
    without_stale_answers,
)
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.notices import notice_of
from countermand.agents.calls.transaction import logger
from countermand.agents.graphs.answers import AnswerClaim
from countermand.agents.graphs.branches import Fork, ThreadOfRun, branches, spent_by_others, spent_on
from countermand.agents.graphs.builtin_tools import takes_while_pending
from countermand.agents.graphs.checks import session_limit
from countermand.agents.graphs.deliveries import Delivery, Start
from countermand.agents.graphs.kept_reads import KeptReads
from countermand.agents.graphs.last_saga import awaits_provider, catch_up, is_open, is_unresolved, resume
from countermand.agents.graphs.marks import Marks
from countermand.agents.graphs.releases import ask_for_changed_tools, check_release, check_tools
from countermand.agents.graphs.tasks import Renumbering, TaskWatcher
from countermand.agents.graphs.threads import REMEMBERED, STAMP, Origin, Stamp, Thread, without_repeats
from countermand.saga.driven.messages import Pause
from countermand.saga.model.errors import CountermandError, NothingToResume
from countermand.saga.model.ids import RUN
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.limits import SessionState
from countermand.tools import name_index

_REMEMBERED_ANSWERS = 10
"""For how many of a run's last pauses a late answer is compared with the first. An older one is rejected."""


class Joining:
    """How one run joins its thread.

    Attributes:
        input: The input to run the graph with. Joining may add notices to it, or give an answer its interrupt's id.
        config: The config to run the graph with, which has the stamp once the run has joined.
        claim: Keeps other runs from answering the interrupts that this run answers.
        since: The thread's newest checkpoint before the run began. Later ones of other runs overlap with this run.
    """

    def __init__(self, thread: Thread, start: Start, watcher: TaskWatcher, delivery: Delivery, kept: KeptReads) -> None:
        self.thread = thread
        self.marks = Marks(thread)
        self.input = start.input
        self.config = start.config
        self.since = ""
        self._transaction = watcher.countermand_scope.transaction
        self.claim = AnswerClaim(self._transaction, thread, start.input)
        self._watcher = watcher
        self._delivery = delivery
        self._kept_reads = kept
        # By the ids of their tasks, the questions that this run has taken off the thread.
        self._withdrawn: dict[str, tuple[Interrupt, ...]] = {}
        # The id that a server, such as LangGraph's Agent Server, has given to the run.
        metadata = ensure_config().get("metadata", {}) | (start.config.get("metadata") or {})
        self._run_id = metadata.get("run_id")

    @property
    def _is_resuming(self) -> bool:
        """Whether the input continues the thread's last run, and is no new message."""
        return self.input is None or isinstance(self.input, Command)

    @property
    def _may_meet_saga(self) -> bool:
        """Whether the thread or the transaction may have a saga already. If not, the run need not ask Temporal."""
        return self._transaction.remote.started or self.marks.has_sagas

    async def read_origin(self, caller: Caller) -> Origin | None:
        """Read where the run starts from; None for a thread that no wrapped graph has run on.

        Raises:
            NothingToResume: The input is an answer, and there is no checkpoint to resume.
        """
        await self.marks.run_begins(caller)
        origin = await self.thread.origin(caller)
        is_answer = isinstance(self.input, Command) and self.input.resume is not None
        if is_answer and not await self._has_checkpoint(caller):
            # LangGraph would start a new run without input, whose first question could even get this answer.
            raise NothingToResume(
                f"the thread {self.thread.id!r} has no checkpoint to resume, so the answer was not used: check the "
                "config's ids, and use a checkpointer that outlasts a restart and that all processes share"
            )
        return origin and replace(origin, is_answered=is_answer)

    async def _has_checkpoint(self, caller: Caller) -> bool:
        """Whether the run starts from a checkpoint. Call this once the thread's origin has been read."""
        thread = self.thread
        if thread.start is not None:
            return True
        # The run may name a checkpoint of a subgraph, which ``origin`` does not find.
        names_subgraph = bool(configured(thread.graph, self.config, "checkpoint_ns"))
        head = replace(thread, checkpoint_id=None)
        return names_subgraph and await head.read(head.config, caller) is not None

    async def join(self, origin: Origin | None, caller: Caller) -> None:
        """Continue or end the saga of the thread's checkpoint, and give the transaction what the thread knows.

        If the input repeats an earlier answer, this only sets ``transaction.first``.

        Raises:
            CountermandError: The run can't take place. This includes ``SagaRolledBack`` and ``IncompatibleRelease``.
            RunInProgress: The run has to wait for another. Read the origin again, and repeat this call.
        """
        transaction = self._transaction
        if origin and self._is_resuming:
            transaction.first = await self.claim.acquire(origin, caller, has_sagas=self._may_meet_saga)
            if transaction.first:
                return
            self.input = self.claim.input

        fork = await self._leave_branches(origin, caller)
        # ``before`` is the stamp that this run inherits.
        if origin is None:
            before = Stamp(saga="", run="")
        else:
            await self._add_overlapping_spending(origin, caller)
            if fork.starts_over:
                # The checkpoint's saga was undone for this fork, so the run treats it as one that never had a step.
                origin = origin.with_stamp(saga=f"{RUN}{uuid.uuid4().hex}")
            before = await self._follow(origin, caller)
        await self._tell_branch(fork, caller)
        await fork.pass_on()
        await self._load_taint(caller)
        await self._report_end_to_thread(origin, fork, caller)

        transaction.memo.resumed_by.extend(self._delivery.resumed_by)
        stamp = self._next_stamp(before, fork)
        self.stamp_checkpoints(stamp)
        transaction.check_open()
        await self._guard_remaining_effects(stamp)
        if transaction.key is not None and transaction.earlier != SessionState():
            # The key has started the saga before the thread was read, so its policy lacks the thread's past. A
            # ``Pause`` without a deadline only delivers that, and pauses nothing.
            await transaction.remote.pause(Pause(seen=transaction.earlier))

    def stamp_checkpoints(self, stamp: Stamp) -> None:
        """Change the config so that LangGraph copies a stamp into each checkpoint of the run."""
        # A notice may have moved the checkpoint that the run starts from.
        checkpoint_id = self.thread.checkpoint_id
        self._configure({"checkpoint_id": checkpoint_id} if checkpoint_id else {})
        metadata = {**(self.config.get("metadata") or {}), STAMP: stamp.model_dump_json(exclude_defaults=True)}
        self.config = self.config | {"metadata": metadata}

    async def put_questions_back(self, caller: Caller) -> None:
        """Restore the questions that were withdrawn, since the run that was to answer them has not started."""
        for task_id, listed in self._withdrawn.items():
            await self.thread.set_interrupts(task_id, listed, caller)

    def _configure(self, added: dict[str, object]) -> None:
        settings: RunnableConfig = {"configurable": self.config.get("configurable", {}) | added}
        self.config = self.config | settings

    # The thread's other branches.

    async def _leave_branches(self, origin: Origin | None, caller: Caller) -> Fork:
        """End the sagas that a fork leaves behind, and set ``since``. The result is empty if the run does not fork."""
        thread = self.thread
        fork = Fork(self._transaction, origin, self._delivery.undoes)
        names_unknown_checkpoint = thread.checkpoint_id and thread.start is None
        if names_unknown_checkpoint and fork.undoes:
            raise CountermandError(
                "on_fork='undo' needs a checkpoint of the outermost graph, and this thread has none with the id "
                f"{thread.checkpoint_id}: take a config from get_state_history()"
            )

        newest = thread.start or ""
        # An update of an older checkpoint becomes the thread's newest, so a run may fork without naming one.
        may_fork = thread.checkpoint_id or (origin and origin.edits)
        if thread.start and may_fork:
            found = await branches(thread, caller, start=thread.start)
            newest = found.newest
            # A block may have run the graph on another branch before. That saga is this run's own, and stays open.
            found.others.pop(self._transaction.remote.id, None)
            if found.others and self._may_meet_saga:
                fork.principal = await self._delivery.principal(caller)
                await fork.leave(found, continues=self._is_resuming)
                for report in fork.undone:
                    caller.send(report_event(report))
                self.since = newest
                return fork

        # A run looks for overlapping runs at its end. If the last one has not got there, this run looks back to where
        # that one began.
        self.since = origin.stamp.since if origin and origin.is_unfinished else newest
        return fork

    async def _tell_branch(self, fork: Fork, caller: Caller) -> None:
        """Give the new branch the notices of what the other branches have left in effect."""
        if not fork.notices:
            return
        if not self._is_resuming:
            for report, notice in fork.notices:
                await self.thread.tell(report, notice, caller, run_id=None)
            return
        # Appending to the thread would drop the tasks that the run is about to resume, so the input has the notices.
        update = await self.thread.with_notices(fork.notices, caller)
        if update:
            command = self.input if isinstance(self.input, Command) else Command()
            self.input = with_first_write(command, self.thread.graph, "messages", update)

    async def _add_overlapping_spending(self, origin: Origin, caller: Caller) -> None:
        """Count what the runs have spent that overlapped with the thread's last run. Its stamp does not have that."""
        transaction = self._transaction
        if not (session_limit(transaction).is_set and self._may_meet_saga):
            return
        by_saga = await spent_on(self.thread, transaction, caller, since=origin.stamp.since, until=self.thread.start)
        transaction.earlier = transaction.earlier.merged(spent_by_others(by_saga, origin.stamp.saga))

    # The thread's last saga.

    async def _follow(self, origin: Origin, caller: Caller) -> Stamp:
        """Continue the thread's last run if the input resumes it, or else end its saga. Returns the updated stamp."""
        transaction = self._transaction
        if await self._joins_pending_call(origin.stamp, caller):
            # As an update, the message leaves the interrupted task in place. New input would drop that task.
            self.input = Command(update=self.input)

        if self._is_resuming:
            stamp = await self._resume(origin, caller)
            if origin.edits or self.thread.checkpoint_id:
                self._continue_after_edit(origin, stamp.run)
            return stamp

        if await self._denies_open_call(origin.stamp, caller):
            # The saga continues, so that it counts the denial as a refusal. But new input drops the paused tasks.
            stamp = await self._continue(origin, caller)
            transaction.memo.abandon_after(stamp.run, origin.step)
            return stamp

        if origin.stamp.saga == transaction.remote.id:
            # One block runs the graph twice, and both runs belong to its saga.
            self._abandon_if_paused(origin.stamp.run)
            return origin.stamp

        stamp = await self._end_last_saga(origin, caller)
        if origin.was_turned_away and not await self.thread.is_answered_by(self.input, caller):
            # The last run has failed with ``Overloaded``, and has left its model's calls without answers, since it
            # could have been resumed. Now it can't be, and providers reject a conversation with such calls.
            await self.thread.close_calls(caller, run_id=origin.run_id)
        return stamp

    async def _joins_pending_call(self, stamp: Stamp, caller: Caller) -> bool:
        """Whether the input is a message for a ``keep_open`` saga whose run only waits for a provider."""
        thread = self.thread
        is_fork = bool(thread.checkpoint_id)
        if not stamp.may_stay_open or is_fork:
            return False
        if not takes_while_pending(thread.graph, self.input):
            return False
        return await awaits_provider(self._transaction, await thread.state(caller), stamp)

    async def _denies_open_call(self, stamp: Stamp, caller: Caller) -> bool:
        """Whether the input answers an interrupted call of an open saga in its tool's place, which denies the call."""
        if not self._may_meet_saga:
            return False
        return await self.thread.is_answered_by(self.input, caller) and await is_open(self._transaction, stamp)

    def _abandon_if_paused(self, run: str) -> None:
        """Count a paused run as failed, since new input drops its tasks. A later run has to repeat its effects."""
        memo = self._transaction.memo
        if run in memo.paused:
            memo.paused.remove(run)
            memo.unfinished.dismiss_waiting(run)
            memo.set_failed((), run, failed=True)

    async def _end_last_saga(self, origin: Origin, caller: Caller) -> Stamp:
        """End the thread's last saga, and add notices of what was undone. Returns the updated stamp."""
        transaction = self._transaction
        if not self._may_meet_saga:
            transaction.earlier = transaction.earlier.merged(origin.stamp.earlier)
            return origin.stamp

        if origin.stamp.may_stay_open:
            progress = await transaction.saga(origin.stamp.saga).progress_if_awaiting_message()
            if progress is not None:
                # The run continues that saga, whose limits would not count a call of a tool that it does not know.
                check_tools(CallMemo.of(progress), transaction.graph_tools)

        news, stamp = await catch_up(transaction, origin.stamp)
        for report in news:
            notice = await notice_of(transaction.engine, report, earlier=report.id != stamp.saga)
            is_new = await self.thread.tell(report, notice, caller, run_id=origin.run_id)
            if is_new:
                logger.warning("saga %s: %s", report.id, notice)
                caller.send(report_event(report))
        return stamp

    async def _resume(self, origin: Origin, caller: Caller) -> Stamp:
        """Continue the thread's last run, and give the answers in the input to the calls that have asked."""
        transaction = self._transaction
        await self._address_answer(origin, caller)
        # An invalid answer raises before the saga is taken over, so that its question stays open.
        decisions = decisions_in(self.input, origin.interrupts) if isinstance(self.input, Command) else {}
        await self._check_release(origin, caller)

        stamp = await self._continue(origin, caller)
        for entry in transaction.memo.entries:
            entry.take(decisions)
        if decisions:
            # A rejection must outlast a crash that comes before its call is sent again.
            await transaction.save()

        if names_interrupts(self.input):
            self.input = without_stale_answers(self.input, origin.interrupts)
        await self._withdraw_questions(origin, caller)
        return stamp

    async def _address_answer(self, origin: Origin, caller: Caller) -> None:
        """Give an answer to an approval the id of its interrupt, so that no ``interrupt()`` of the task takes it."""
        # After ``_withdraw_questions``, a task lists no interrupt. A second "yes" then makes ``addressed`` raise.
        has_withdrawn_question = not all(origin.listed.values())
        if not (has_withdrawn_question or any(map(is_approval, origin.interrupts))):
            return
        if isinstance(self.input, Command):
            self.input = addressed(self.input, origin.interrupts)
        if origin.keeps_answer:
            # The checkpoint still has an earlier answer without an id. An answer with an id does not replace that one,
            # so the task's next ``interrupt()`` would get it again.
            await self.thread.drop_answer(caller)

    async def _check_release(self, origin: Origin, caller: Caller) -> None:
        """Raise ``IncompatibleRelease`` if this code can't resume the run. Its saga has not been taken over yet."""
        transaction = self._transaction
        memo = transaction.memo
        if origin.stamp.saga != transaction.remote.id and self._may_meet_saga:
            # The calls to check are in that saga's notes, which this transaction has not loaded yet.
            progress = await transaction.saga(origin.stamp.saga).progress()
            if progress is not None and progress.ended is None:
                memo = CallMemo.of(progress)
        await check_release(self.thread, origin.config, memo, transaction.graph_tools, caller)

    async def _continue(self, origin: Origin, caller: Caller) -> Stamp:
        """Take over the checkpoint's saga, and its run's name, by which repeated calls find their results."""
        transaction = self._transaction
        stamp = origin.stamp
        self._watcher.root.name = stamp.run
        self._watcher.endings.continues = True
        # A run asks one question in words at a time. If a block resumes its own run, that may now ask the next.
        transaction.asked_in_words.pop(stamp.run, None)

        if stamp.saga != transaction.remote.id:
            if self._may_meet_saga:
                stamp = await resume(transaction, origin)
            else:
                # That saga has not begun. With its id, runs that resume the checkpoint at the same time share it.
                transaction.remote = transaction.saga(stamp.saga)
                transaction.earlier = transaction.earlier.merged(stamp.earlier)
        await self._kept_reads.load_ids(caller)
        return stamp

    async def _withdraw_questions(self, origin: Origin, caller: Caller) -> None:
        """Take a question of ``approvals="text"`` off the thread. If it has no answer yet, its call asks again.

        LangGraph lists an interrupt until its whole superstep has ended. A server would show "May I pay Ada?" again,
        and its user's yes would go to the next question, about Bob. After a Stop, it would take any message for an
        answer, and resume the run.
        """
        for task_id, listed in origin.listed.items():
            if any(map(is_in_words, listed)):
                await self.thread.set_interrupts(task_id, (), caller)
                self._withdrawn[task_id] = listed
                # LangGraph would otherwise reject the answer, whose interrupt the task no longer lists.
                self._configure({**LENIENT_RESUME})

    def _continue_after_edit(self, origin: Origin, run: str) -> None:
        """Adapt the memo to the supersteps that updates have added, and that a fork will add.

        Say a call was made in superstep 3, and the application then updates the state once. LangGraph runs the call's
        node again as superstep 4, so the call's position has to move there.
        """
        memo = self._transaction.memo
        is_fork = bool(self.thread.checkpoint_id)
        at_most = origin.edits + int(is_fork)
        # The first task tells the exact number. But a breakpoint or a crash may come before that task.
        memo.shift(run, after=origin.step, by=at_most)
        self._watcher.renumbering = Renumbering(after=origin.step, at_most=at_most)

        if is_fork and self.input is None and memo.replays:
            # A replay of a committed saga runs the whole next superstep again. Its calls are released here, since a
            # node that a release has renamed would not release them by starting.
            memo.abandon_after(run, origin.step)

        # If the saga has stopped after its pivot, the update may be our own notice that these very tasks were
        # skipped. They then still have to run before a commit.
        was_stopped = memo.finishes and not self._transaction.remote.started
        if not (origin.is_paused_here or was_stopped):
            # An update has answered for the paused tasks, or a fork may never reach them.
            memo.unfinished.dismiss_waiting(run)

    # What the transaction and later runs have to know.

    async def _load_taint(self, caller: Caller) -> None:
        """Tell the policy if a run on any branch of the thread has read untrusted text."""
        transaction = self._transaction
        may_be_tainted_unnoticed = self.thread.start and not transaction.earlier.tainted
        if may_be_tainted_unnoticed and await self._kept_reads.is_tainted(caller):
            transaction.earlier = transaction.earlier.merged(SessionState(tainted=True))
        # The stamp passes a known taint on to later runs.
        self._kept_reads.knows_taint = transaction.earlier.tainted

    async def _report_end_to_thread(self, origin: Origin | None, fork: Fork, caller: Caller) -> None:
        """Arrange that the thread learns how the transaction ends."""
        transaction = self._transaction
        thread = self.thread
        if thread.checkpoint_id and transaction.remote.ended:
            # The run names a checkpoint of a saga that was rolled back. It will raise, and leave the thread as it is.
            return
        if origin and origin.is_unfinished:
            self.marks.run_continues()

        # By then the run has written checkpoints of its own, and a notice belongs after the newest.
        head = replace(thread, checkpoint_id=None)
        of_run = ThreadOfRun(transaction, head, self.since, self.marks, fork, self._run_id)
        transaction.threads[id(thread.graph.checkpointer), thread.id] = of_run
        # Otherwise the transaction marks its threads when it starts its saga.
        if transaction.remote.started:
            await of_run.mark(caller)

    def _next_stamp(self, before: Stamp, fork: Fork) -> Stamp:
        """Return the stamp of this run's checkpoints: its own saga, and what is still known of earlier ones."""
        transaction = self._transaction
        left_unresolved = [report.id for report, _ in fork.notices if is_unresolved(report)]
        answered_at = before.answered_at if self._is_resuming else ()
        if self.claim.checkpoint:
            answered_at = without_repeats(*answered_at, self.claim.checkpoint)
        return Stamp(
            saga=transaction.remote.id,
            run=self._watcher.root.name,
            # ``owned`` has the ids that tools have returned. The next run finds those in the thread's messages.
            earlier=transaction.earlier.model_copy(update={"owned": ()}),
            may_stay_open=transaction.options.keep_open is not None,
            committed=without_repeats(*before.committed, *fork.committed)[-REMEMBERED:],
            unresolved=without_repeats(*before.unresolved, *left_unresolved),
            finishes=transaction.memo.finishes,
            since=self.since,
            asks=tuple(sorted({*before.asks, *fork.tools})),
            resumed_by=(*before.resumed_by, *self._delivery.resumed_by)[-REMEMBERED:],
            answered_at=answered_at[-_REMEMBERED_ANSWERS:],
        )

    async def _guard_remaining_effects(self, stamp: Stamp) -> None:
        """Keep the run from repeating an effect that a fork or an unfinished rollback has left in place."""
        transaction = self._transaction
        # Any call of these tools needs an approval.
        transaction.remains.tools.update(map(name_index.current_name, stamp.asks))
        # The effects of the saga that this run finishes are its own.
        unresolved = set(stamp.unresolved) - {stamp.finishes}
        if unresolved:
            await transaction.remains.add(await transaction.engine.client(), unresolved)
        ask_for_changed_tools(transaction.remains, transaction.memo, transaction.graph_tools)


def report_event(report: SagaReport) -> JsonObject:
    """The event that shows a saga's report in a run's ``custom`` stream."""
    return {"countermand": "report", "saga": report.id, "report": report.for_customer().model_dump(mode="json")}
