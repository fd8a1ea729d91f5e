# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Connects a run with the sagas that its thread has had, before the graph starts.

Each checkpoint names the saga of the run that wrote it, in its ``CheckpointSagaRef``. What happens to that saga depends
on the new run's input::

    invoke(Command(resume="yes"))           the run continues the saga, and its repeated calls get their results
    invoke({"messages": ["Also a car"]})    the saga is ended, the thread learns of any rollback, and another begins
    invoke(..., older_checkpoint)           as above, once the other branches are dealt with (branches.py)

An answer to a pause that has ended a turn is a new message too, although it resumes the paused task.

A thread belongs to the first principal that runs on it, and a run for another is refused before any of this.

The run then writes its own saga ref into its checkpoints, for the next run. It also inherits what the thread's earlier
runs spent, and their taint.
"""

import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.types import Command, Interrupt

from countermand.agents.langgraph.approvals import addressed, decisions_in, is_approval, is_text_approval
from countermand.agents.langgraph.builtin_tools import takes_while_pending
from countermand.agents.langgraph.internals import (
    LENIENT_RESUME,
    configured,
    is_unaddressed_answer,
    names_interrupts,
    with_first_write,
    without_checkpoint,
    without_stale_resume_values,
)
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.threads import conversation, last_question
from countermand.agents.langgraph.threads.branches import (
    ForkHandler,
    ThreadUpdater,
    branches,
    sagas_between,
    spent_by_others,
    spent_in,
)
from countermand.agents.langgraph.threads.idempotent_requests import RequestDeduplicator, RunArguments
from countermand.agents.langgraph.threads.previous_saga import awaits_provider, catch_up, is_open, resume
from countermand.agents.langgraph.threads.resume_after_deploy import ask_for_changed_tools, check_release, check_tools
from countermand.agents.langgraph.threads.resume_permits import ResumePermit
from countermand.agents.langgraph.threads.saga_markers import ThreadSagaMarkers
from countermand.agents.langgraph.threads.session_limit import SessionLimitCheck
from countermand.agents.langgraph.threads.taint_store import TaintStore
from countermand.agents.langgraph.threads.thread import (
    REMEMBERED,
    SAGA_REF_KEY,
    CheckpointSagaRef,
    GraphThread,
    StartingCheckpoint,
    without_repeats,
)
from countermand.agents.langgraph.tracking.tasks import SuperstepShift, TaskTracker
from countermand.agents.langgraph.transaction.questions import TakenAnswers, take_answers
from countermand.agents.langgraph.transaction.rollback_notices import texts_of
from countermand.agents.langgraph.transaction.transaction import logger
from countermand.agents.notices import untold_undos
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.errors import AccessDenied, AnswerConflict, CountermandError, NothingToResume
from countermand.saga.model.ids import RUN
from countermand.saga.model.reports import SagaReport, is_unresolved
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.workflows.messages import PauseRequest
from countermand.tools import name_index

_REMEMBERED_ANSWERS = 10
"""For how many of a run's last pauses a late answer is compared with the first. An older one is rejected."""


class SagaResolver:
    """Decides which saga a run continues or ends when it joins its thread.

    Attributes:
        input: The input to run the graph with. ``join`` may add notices, or the interrupt id of a resume value.
        config: The config to run the graph with, which has the saga ref once the run has joined.
        permit: Keeps other runs from answering the interrupts that this run answers.
        since: The thread's newest checkpoint before the run began. Later ones of other runs overlap with this run.
        updater: Tells the thread how the transaction has ended; None until the run has joined.
        new_notices: For the run's reply: the rollbacks of earlier sagas of which no reply has told.
        answers: What the input's answers have left to be done.
        limit_check: Counts the spending of overlapping runs; None until the run has joined, or without a session limit.
    """

    def __init__(
        self,
        thread: GraphThread,
        start: RunArguments,
        tracker: TaskTracker,
        deduplicator: RequestDeduplicator,
        taint_store: TaintStore,
        *,
        takes_words: bool,
    ) -> None:
        self.thread = thread
        self.markers = ThreadSagaMarkers(thread)
        self.input = start.input
        self.config = start.config
        self.since = ""
        self.updater: ThreadUpdater | None = None
        self.new_notices: list[str] = []
        self.answers = TakenAnswers()
        self.limit_check: SessionLimitCheck | None = None
        self._transaction = tracker.countermand_scope.transaction
        self.permit = ResumePermit(self._transaction, thread, start.input)
        self._tracker = tracker
        self._deduplicator = deduplicator
        self._taint_store = taint_store
        self._takes_words = takes_words
        self._owner = ANONYMOUS
        # The interrupts that this run removed from the thread, by task id.
        self._withdrawn: dict[str, tuple[Interrupt, ...]] = {}
        # The id that a server, such as LangGraph's Agent Server, has given to the run.
        metadata = ensure_config().get("metadata", {}) | start.config.get("metadata", {})
        self._run_id = metadata.get("run_id")

    @property
    def _is_resuming(self) -> bool:
        """Whether the input continues the thread's last run, as opposed to a new message."""
        return self.input is None or isinstance(self.input, Command)

    @property
    def _thread_key(self) -> tuple[int, str]:
        """Tells the thread from the others on which a block has run graphs."""
        return id(self.thread.graph.checkpointer), self.thread.id

    @property
    def _may_meet_saga(self) -> bool:
        """Whether the thread or the transaction may have a saga already. If not, the run need not ask Temporal."""
        return self._transaction.saga_client.started or self.markers.has_sagas

    async def read_origin(self, caller: WaitingCaller) -> StartingCheckpoint | None:
        """Read where the run starts from; None for a thread that no wrapped graph has run on.

        Raises:
            AccessDenied: The thread belongs to another principal.
            NothingToResume: The input is an answer, and there is no checkpoint to resume.
        """
        await self.markers.run_begins(caller)
        origin = await self.thread.origin(caller)
        await self._check_owner(origin, caller)
        is_answer = isinstance(self.input, Command) and self.input.resume is not None
        if is_answer and not await self._has_checkpoint(caller):
            # LangGraph would start a new run without input, whose first interrupt could consume this resume value.
            raise NothingToResume(
                f"the thread {self.thread.id!r} has no checkpoint to resume, so the answer was not used: check the "
                "config's ids, and use a checkpointer that outlasts a restart and that all processes share"
            )
        return origin and replace(origin, is_answered=is_answer)

    async def continue_dead_run(self, caller: WaitingCaller) -> StartingCheckpoint | None:
        """Change the run so that it continues the one whose saga it has taken over. Returns where it then starts."""
        transaction = self._transaction
        head = await replace(self.thread, checkpoint_id=None).origin(caller)
        if head is None or head.saga_ref.saga != transaction.saga_client.id:
            # That run has died before its first checkpoint and its first call.
            return await self.read_origin(caller)

        if self.thread.checkpoint_id:
            # That run has made the fork, whose checkpoints are the newest.
            self.thread.checkpoint_id = None
            self.config = without_checkpoint(self.config)
        self.input = self.permit.take_over(head)
        transaction.earlier.inherit(head.saga_ref.earlier)
        # It may have died before it could tell which of its paused tasks have continued.
        transaction.run_state.unfinished.dismiss_waiting(head.saga_ref.run)
        return await self.read_origin(caller)

    async def _check_owner(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> None:
        """Raise ``AccessDenied`` if the thread is another principal's. An anonymous thread is nobody's yet."""
        thread = self.thread
        # A checkpoint that the run names may be older than the thread's owner, or may not exist.
        head = await replace(thread, checkpoint_id=None).origin(caller) if thread.checkpoint_id else origin
        if head is not None:
            self._owner = head.saga_ref.owner or await self._principal_of(head.saga_ref.saga)
        if self._transaction.options.principal is None:
            # The application does not tell users apart here, as in its own job that resumes their runs.
            return
        principal = await self._deduplicator.principal(caller)
        if self._owner not in (ANONYMOUS, principal):
            raise AccessDenied(f"the thread {thread.id!r} belongs to another principal: use a new thread_id")
        self._owner = principal

    async def _principal_of(self, saga_id: str) -> Principal:
        progress = await self._transaction.saga(saga_id).progress() if self._may_meet_saga else None
        return progress.principal if progress else ANONYMOUS

    async def _has_checkpoint(self, caller: WaitingCaller) -> bool:
        """Whether the run starts from a checkpoint. Call this once the thread's origin has been read."""
        thread = self.thread
        if thread.start is not None:
            return True
        # The run may name a checkpoint of a subgraph, which ``origin`` does not find.
        names_subgraph = bool(configured(thread.graph, self.config, "checkpoint_ns"))
        head = replace(thread, checkpoint_id=None)
        return names_subgraph and await head.read(head.config, caller) is not None

    async def join(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> None:
        """Continue or end the saga of the thread's checkpoint, and give the transaction what the thread knows.

        If the input repeats an earlier answer, this only sets ``transaction.request.original_outcome``.

        Raises:
            CountermandError: The run can't take place. This includes ``SagaRolledBack`` and ``IncompatibleRelease``.
            RunInProgress: The run has to wait for another. Read the origin again, and repeat this call.
        """
        transaction = self._transaction
        if origin and self._is_resuming:
            has_key = self._deduplicator.has_answer_key
            try:
                first = await self.permit.acquire(origin, caller, has_sagas=self._may_meet_saga, has_key=has_key)
            except AnswerConflict as conflict:
                await self._deduplicator.remember_conflict(conflict, caller)
                raise
            transaction.request.repeats(first)
            self.input = self.permit.input
        await self._deduplicator.remember_answer(caller)
        if transaction.request.original_outcome:
            return

        fork = await self._leave_branches(origin, caller)
        # ``before`` is the saga ref that this run inherits.
        if origin is None:
            before = CheckpointSagaRef(saga="", run="")
        else:
            self.new_notices = [*origin.saga_ref.untold]
            await self._add_overlapping_spending(origin, caller)
            if fork.starts_over:
                # The checkpoint's saga was undone for this fork, so the run treats it as one that never had a step.
                origin = origin.with_saga_ref(saga=f"{RUN}{uuid.uuid4().hex}")
            before = await self._follow(origin, caller)
        await self._notify(fork.notices, caller)
        await fork.pass_on()
        await self._taint_store.load_taint(caller)
        await self._report_end_to_thread(origin, fork, caller)
        if transaction.policy.limits.session.is_set:
            self.limit_check = SessionLimitCheck(transaction, self.thread, self.since, caller)
            transaction.threads.limit_checks[self._thread_key] = self.limit_check.before_call

        transaction.run_state.graphs.resumed_by.extend(self._deduplicator.resumed_by)
        saga_ref = self._next_saga_ref(before, fork)
        self.attach_saga_ref(saga_ref)
        transaction.check_open()
        if origin and self._has_own_saga_at(origin):
            await self.thread.revise_saga_ref(origin, saga_ref, {}, caller)
        await self._guard_remaining_effects(saga_ref)
        if transaction.request.key is not None and transaction.earlier.policy_state != SessionPolicyState():
            # The key has started the saga before the thread was read, so its policy lacks the thread's past. A
            # ``PauseRequest`` without a deadline only delivers that, and pauses nothing.
            await transaction.saga_client.pause(PauseRequest(seen=transaction.earlier.policy_state))

    def _has_own_saga_at(self, origin: StartingCheckpoint) -> bool:
        """Whether the run continues a pause with another saga, which may begin before any checkpoint names it."""
        if self._tracker.completion.begins_turn:
            return True
        # The last run has died between its commit and the end of its turn, or the last turn has failed.
        has_other_saga = origin.saga_ref.saga != self._transaction.saga_client.id
        # A fork leaves its checkpoint as it is. But a chat's client may name the checkpoint of each of its turns.
        is_fork = origin.is_named and not origin.revisions
        return has_other_saga and self._is_resuming and bool(origin.listed) and not is_fork

    def attach_saga_ref(self, saga_ref: CheckpointSagaRef) -> None:
        """Change the config so that LangGraph copies a saga ref into each checkpoint of the run."""
        # A notice may have moved the checkpoint that the run starts from.
        checkpoint_id = self.thread.checkpoint_id
        self._configure({"checkpoint_id": checkpoint_id} if checkpoint_id else {})
        metadata = {
            **self.config.get("metadata", {}),
            SAGA_REF_KEY: saga_ref.model_dump_json(exclude_defaults=True),
        }
        self.config = self.config | {"metadata": metadata}

    async def restore_interrupts(self, caller: WaitingCaller) -> None:
        """Restore the withdrawn interrupts, because the run that should resume them did not start."""
        for task_id, listed in self._withdrawn.items():
            await self.thread.set_interrupts(task_id, listed, caller)

    def _configure(self, added: dict[str, object]) -> None:
        settings: RunnableConfig = {"configurable": self.config.get("configurable", {}) | added}
        self.config = self.config | settings

    # The thread's other branches.

    async def _leave_branches(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> ForkHandler:
        """End the sagas that a fork leaves behind, and set ``since``. The result is empty if the run does not fork."""
        thread = self.thread
        fork = ForkHandler(self._transaction, origin, self._deduplicator.undoes)
        names_unknown_checkpoint = thread.checkpoint_id and thread.start is None
        if names_unknown_checkpoint and fork.undoes:
            raise CountermandError(
                "on_fork='undo' needs a checkpoint of the outermost graph, and this thread has none with the id "
                f"{thread.checkpoint_id}: take a config from get_state_history()"
            )

        if (
            origin
            and origin.is_named
            and origin.saga_ref.committed_within == origin.checkpoint_id
            and self.input is None
        ):
            raise CountermandError(
                "a run from this checkpoint would repeat turns that have committed within one node: send new input, "
                "or let the chat wait in a node of the outermost graph"
            )

        newest = thread.start or ""
        # An update of an older checkpoint becomes the thread's newest, so a run may fork without naming one.
        may_fork = thread.checkpoint_id or (origin and origin.edits)
        if thread.start and may_fork:
            found = await branches(thread, caller, start=thread.start)
            newest = found.newest
            # A block may have run the graph on another branch before. That saga is this run's own, and stays open.
            found.others.pop(self._transaction.saga_client.id, None)
            if found.others and self._may_meet_saga:
                fork.principal = await self._deduplicator.principal(caller)
                await fork.leave(found, continues=self._is_resuming)
                for report in fork.undone:
                    caller.send(report_event(report))
                self.since = newest
                return fork

        # A run looks for overlapping runs at its end. If the last one has not got there, this run looks back to where
        # that one began.
        self.since = origin.saga_ref.since if origin and origin.is_unfinished else newest
        return fork

    async def _notify(self, notices: Sequence[tuple[SagaReport, str]], caller: WaitingCaller) -> bool:
        """Give the run the notices of earlier sagas, such as those that other branches have left in effect.

        Returns whether its input has got any.
        """
        if not notices:
            return False
        if not self._is_resuming:
            for report, notice in notices:
                await conversation.append_notice(self.thread, report, notice, caller, run_id=None)
            return False
        # Appending to the thread would drop the tasks that the run is about to resume, so the input has the notices.
        update = await conversation.with_notices(
            self.thread, notices, caller, begins_turn=self._tracker.completion.begins_turn
        )
        if update:
            command = self.input if isinstance(self.input, Command) else Command()
            self.input = with_first_write(command, self.thread.graph, "messages", update)
        return bool(update)

    async def _add_overlapping_spending(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Add the spending of the runs that overlapped with the thread's last run, which its saga ref lacks."""
        transaction = self._transaction
        if not (transaction.policy.limits.session.is_set and self._may_meet_saga):
            return
        saga_ids = await sagas_between(self.thread, caller, since=origin.saga_ref.since, until=self.thread.start)
        by_saga = await spent_in(saga_ids, transaction)
        transaction.earlier.inherit(spent_by_others(by_saga, origin.saga_ref.saga))

    # The thread's last saga.

    async def _follow(self, origin: StartingCheckpoint, caller: WaitingCaller) -> CheckpointSagaRef:
        """Continue the thread's last run if the input resumes it, or else end its saga. Returns the new saga ref."""
        transaction = self._transaction
        if await self._joins_pending_call(origin.saga_ref, caller):
            # As an update, the message leaves the interrupted task in place. New input would drop that task.
            self.input = Command(update=self.input)

        if self._is_resuming:
            saga_ref = await self._resume(origin, caller)
            if origin.edits or self.thread.checkpoint_id:
                self._continue_after_edit(origin, saga_ref.run)
            return saga_ref

        if await self._denies_open_call(origin.saga_ref, caller):
            # The saga continues, so that it counts the denial as a refusal. But new input drops the paused tasks.
            saga_ref = await self._continue(origin, caller)
            transaction.run_state.unfinished.dismiss_waiting(saga_ref.run)
            transaction.calls.go_back((), saga_ref.run, origin.step + 1)
            return saga_ref

        if origin.saga_ref.saga == transaction.saga_client.id:
            # One block runs the graph twice, and both runs belong to its saga.
            self._abandon_if_paused(origin.saga_ref.run)
            return origin.saga_ref

        saga_ref = await self._end_last_saga(origin, caller)
        if origin.was_overloaded and not await conversation.is_answered_by(self.thread, self.input, caller):
            # The last run has failed with ``Overloaded``, and has left its model's calls without answers, since it
            # could have been resumed. Now it can't be, and providers reject a conversation with such calls.
            await conversation.close_calls(self.thread, caller, run_id=origin.run_id)
        return saga_ref

    async def _joins_pending_call(self, saga_ref: CheckpointSagaRef, caller: WaitingCaller) -> bool:
        """Whether the input is a message for a ``keep_open`` saga whose run only waits for a provider."""
        thread = self.thread
        is_fork = bool(thread.checkpoint_id)
        if not saga_ref.may_stay_open or is_fork:
            return False
        if not takes_while_pending(thread.graph, self.input):
            return False
        return await awaits_provider(self._transaction, await thread.state(caller), saga_ref)

    async def _denies_open_call(self, saga_ref: CheckpointSagaRef, caller: WaitingCaller) -> bool:
        """Whether the input answers an interrupted call of an open saga in its tool's place, which denies the call."""
        if not self._may_meet_saga:
            return False
        return await conversation.is_answered_by(self.thread, self.input, caller) and await is_open(
            self._transaction, saga_ref
        )

    def _abandon_if_paused(self, run: str) -> None:
        """Count a paused run as failed, since new input drops its tasks. A later run has to repeat its effects."""
        run_state = self._transaction.run_state
        if run in run_state.graphs.paused:
            run_state.graphs.paused.remove(run)
            run_state.unfinished.dismiss_waiting(run)
            run_state.calls.graph_failed((), run)

    async def _end_last_saga(self, origin: StartingCheckpoint, caller: WaitingCaller) -> CheckpointSagaRef:
        """End the thread's last saga, and add notices of what was undone. Returns the updated saga ref."""
        transaction = self._transaction
        if not self._may_meet_saga:
            transaction.earlier.inherit(origin.saga_ref.earlier)
            return origin.saga_ref

        if origin.saga_ref.may_stay_open:
            progress = await transaction.saga(origin.saga_ref.saga).progress_if_awaiting_message()
            if progress is not None:
                # The run continues that saga, whose limits would not count a call of a tool that it does not know.
                check_tools(RunState.of(progress), transaction.graph_tools)

        news, saga_ref = await catch_up(transaction, origin.saga_ref)
        notices: list[tuple[SagaReport, str]] = []
        for report in news:
            notice, details = await texts_of(transaction, report, earlier=report.id != saga_ref.saga)
            if self._is_resuming:
                notices.append((report, notice))
            elif await conversation.append_notice(self.thread, report, notice, caller, run_id=origin.run_id):
                logger.warning("saga %s: %s", report.id, details)
                caller.send(report_event(report))
                notices.append((report, notice))
        if not self._is_resuming or await self._notify(notices, caller):
            # In the thread, a notice follows its own request. In the reply, it follows a later one.
            untold = [report for report, _ in notices if untold_undos(report)]
            self.new_notices += [(await texts_of(transaction, report, earlier=True)).notice for report in untold]
        return saga_ref

    async def _resume(self, origin: StartingCheckpoint, caller: WaitingCaller) -> CheckpointSagaRef:
        """Continue the thread's last run, and give the answers in the input to the calls that have asked."""
        transaction = self._transaction
        await self._address_resume_value(origin, caller)
        # An invalid resume value raises before the saga is taken over, so that its interrupt stays pending.
        decisions = decisions_in(self.input, origin.interrupts) if isinstance(self.input, Command) else {}
        await self._check_release(origin, caller)

        saga_ref = await self._continue(origin, caller)
        self.answers = await take_answers(transaction, decisions)
        self.permit.decides_nothing = self.answers.decide_nothing

        if names_interrupts(self.input):
            self.input = without_stale_resume_values(self.input, origin.interrupts)
        await self._withdraw_questions(origin, caller)
        if self.answers.words and self._takes_words:
            await self._pass_on_words(origin, caller)
        return saga_ref

    async def _pass_on_words(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Let the model read a reply: as the result of the calls that wait, or else as its graph's next message."""
        transaction = self._transaction
        question, words, _ = self.answers
        command = cast("Command[Any]", self.input)
        if question is None:
            waiting = [row.identity for row in transaction.calls.refused_calls() if not row.refusal]
            transaction.replies.words = words
            transaction.replies.waiting = frozenset(waiting)
        elif last_question.TASK_ID in origin.listed and not (command.update or command.goto):
            transaction.replies.words = words
            self.input = await last_question.as_next_message(self.thread, question.request.text, words, caller)

    async def _address_resume_value(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Keep an answer without an id from being consumed by another ``interrupt()`` than the one that it is for."""
        # After ``_withdraw_questions``, a task lists no interrupt. A second "yes" then makes ``addressed`` raise.
        has_withdrawn_approval = not all(origin.listed.values())
        is_in_chat = origin.revisions and origin.is_paused_here and len(origin.interrupts) == 1
        # Any other answer stays as it is, because the ids in a subgraph without checkpoints change with each run.
        needs_id = has_withdrawn_approval or is_in_chat or any(map(is_approval, origin.interrupts))
        if needs_id and isinstance(self.input, Command):
            self.input = addressed(self.input, origin.interrupts)
        if origin.has_unaddressed_resume and origin.listed and not is_unaddressed_answer(self.input):
            # LangGraph keeps an answer without an id until another replaces it, and gives it to the next question too.
            await self.thread.clear_resume_value(caller)

    async def _check_release(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Raise ``IncompatibleRelease`` if this code can't resume the run. Its saga has not been taken over yet."""
        transaction = self._transaction
        run_state = transaction.run_state
        if origin.saga_ref.saga != transaction.saga_client.id and self._may_meet_saga:
            # The calls to check are in that saga's client state, which this transaction has not loaded yet.
            progress = await transaction.saga(origin.saga_ref.saga).progress()
            if progress is not None and progress.ended is None:
                run_state = RunState.of(progress)
        await check_release(self.thread, origin.config, run_state, transaction.graph_tools, caller)

    async def _continue(self, origin: StartingCheckpoint, caller: WaitingCaller) -> CheckpointSagaRef:
        """Take over the checkpoint's saga, and its run's name, by which repeated calls find their results."""
        transaction = self._transaction
        saga_ref = origin.saga_ref
        self._tracker.root.name = saga_ref.run
        self._tracker.completion.continues = True
        # A run has one text approval at a time. If a block resumes its own run, the run may now request the next.
        transaction.text_approvals.pop(saga_ref.run, None)

        if saga_ref.has_ended_turn:
            self._tracker.completion.begins_turn = True
            saga_ref = await self._end_last_saga(origin, caller)
        elif saga_ref.saga != transaction.saga_client.id:
            if self._may_meet_saga:
                saga_ref = await resume(transaction, origin)
            else:
                # That saga has not begun. With its id, runs that resume the checkpoint at the same time share it.
                transaction.switch_to(transaction.saga(saga_ref.saga))
                transaction.earlier.inherit(saga_ref.earlier)
            is_unbegun = transaction.saga_client.id == saga_ref.saga and not transaction.saga_client.started
            transaction.may_displace = is_unbegun and not origin.is_answered
        transaction.run_state.load_earlier_turns(origin.earlier_calls)
        self._tracker.completion.settled_calls = saga_ref.settled_calls
        await self._taint_store.load_ids(caller)
        return saga_ref

    async def _withdraw_questions(self, origin: StartingCheckpoint, caller: WaitingCaller) -> None:
        """Remove a text approval, or the question after a graph's end, from the thread. An open one is asked again.

        LangGraph lists an interrupt until its whole superstep has ended. A server would show "May I pay Ada?" again,
        and its user's yes would go to the next question, about Bob. After a Stop, it would take any message for an
        answer, and resume the run.
        """
        for task_id, listed in origin.listed.items():
            if any(map(is_text_approval, listed)) or (listed and task_id == last_question.TASK_ID):
                await self.thread.set_interrupts(task_id, (), caller)
                self._withdrawn[task_id] = listed
                # LangGraph would otherwise reject the answer, whose interrupt the task no longer lists.
                self._configure({**LENIENT_RESUME})

    def _continue_after_edit(self, origin: StartingCheckpoint, run: str) -> None:
        """Adapt the table to the supersteps that updates have added, and that a fork will add.

        Say a call was made in superstep 3, and the application then updates the state once. LangGraph runs the call's
        node again as superstep 4, so the call's position has to move there.
        """
        run_state = self._transaction.run_state
        is_fork = bool(self.thread.checkpoint_id)
        at_most = origin.edits + int(is_fork)
        # The first task tells the exact number. But a breakpoint or a crash may come before that task.
        run_state.calls.shift(run, after=origin.step, by=at_most)
        self._tracker.superstep_shift = SuperstepShift(after=origin.step, at_most=at_most)

        is_replay = is_fork and self.input is None and run_state.graphs.replays
        if is_replay:
            # A replay of a committed saga runs the whole next superstep again. Its calls are unclaimed here, since a
            # node that a release has renamed would not unclaim them by starting.
            run_state.calls.go_back((), run, origin.step + 1)

        # If the saga had stopped after its pivot, the update may be our own notice that these very tasks were
        # skipped. They then still have to run before a commit.
        was_stopped = self._transaction.saga_client.was_reopened and any(
            each.is_pivot for each in run_state.calls.effects()
        )
        if is_replay or not (origin.is_paused_here or was_stopped):
            # An update has answered for the paused tasks, or a fork may never reach them.
            run_state.unfinished.dismiss_waiting(run)

    # What the transaction and later runs have to know.

    async def _report_end_to_thread(
        self, origin: StartingCheckpoint | None, fork: ForkHandler, caller: WaitingCaller
    ) -> None:
        """Arrange that the thread learns how the transaction ends."""
        transaction = self._transaction
        thread = self.thread
        if thread.checkpoint_id and transaction.saga_client.ended:
            # The run names a checkpoint of a saga that was rolled back. It will raise, and leave the thread as it is.
            return
        if origin and origin.is_unfinished:
            self.markers.run_continues()

        # By then the run has written checkpoints of its own, and a notice belongs after the newest.
        head = replace(thread, checkpoint_id=None)
        self.updater = ThreadUpdater(transaction, head, self.since, self.markers, fork, self._run_id, self.new_notices)
        transaction.threads.observers[self._thread_key] = self.updater
        # Otherwise the transaction marks its threads when it starts its saga.
        if transaction.saga_client.started:
            await self.updater.mark(caller)

    def _next_saga_ref(self, before: CheckpointSagaRef, fork: ForkHandler) -> CheckpointSagaRef:
        """Return the saga ref of this run's checkpoints: its own saga, and what is still known of earlier ones."""
        transaction = self._transaction
        left_unresolved = [report.id for report, _ in fork.notices if is_unresolved(report)]
        answered_at = before.answered_at if self._is_resuming else ()
        if self.permit.checkpoint:
            answered_at = without_repeats(*answered_at, self.permit.checkpoint)
        return CheckpointSagaRef(
            saga=transaction.saga_client.id,
            run=self._tracker.root.name,
            owner=self._owner,
            # ``owned`` has the ids that tools have returned. The next run finds those in the thread's messages.
            earlier=transaction.earlier.policy_state.model_copy(update={"owned": ()}),
            may_stay_open=transaction.options.keep_open is not None,
            committed=without_repeats(*before.committed, *fork.committed)[-REMEMBERED:],
            unresolved=without_repeats(*before.unresolved, *left_unresolved),
            since=self.since,
            asks=tuple(sorted({*before.asks, *fork.tools})),
            asks_if_equal=tuple(sorted({*before.asks_if_equal, *fork.calls})),
            committed_within=before.committed_within,
            settled_calls=before.settled_calls if self._is_resuming else (),
            answered_at=answered_at[-_REMEMBERED_ANSWERS:],
        )

    async def _guard_remaining_effects(self, saga_ref: CheckpointSagaRef) -> None:
        """Keep the run from repeating an effect that a fork or an unfinished rollback has left in place."""
        transaction = self._transaction
        # Any call of these tools needs an approval.
        transaction.earlier.residual_effects.tools.update(map(name_index.current_name, saga_ref.asks))
        transaction.earlier.residual_effects.uncertain.update(
            (name_index.current_name(tool), fingerprint) for tool, fingerprint in saga_ref.asks_if_equal
        )
        # A saga that this run has reopened is its own.
        unresolved = set(saga_ref.unresolved) - {transaction.saga_client.id, saga_ref.finishes}
        if unresolved:
            await transaction.earlier.residual_effects.add(await transaction.engine.client(), unresolved)
        ask_for_changed_tools(transaction.earlier.residual_effects, transaction.run_state, transaction.graph_tools)


def report_event(report: SagaReport) -> JsonObject:
    """The event that shows a saga's report in a run's ``custom`` stream."""
    return {"countermand": "report", "saga": report.id, "report": report.for_customer().model_dump(mode="json")}
