"""``ThreadRun``: a run that shares a thread with earlier and overlapping runs, and so with their sagas."""

import asyncio
from typing import cast, override

from langchain_core.runnables import RunnableConfig
from langgraph.types import Interrupt

from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.internals import is_pause
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.run import WrappedGraphRun
from countermand.agents.langgraph.threads.branches import TurnEnd
from countermand.agents.langgraph.threads.idempotent_requests import RunArguments
from countermand.agents.langgraph.threads.saga_resolver import SagaResolver
from countermand.agents.langgraph.threads.taint_store import TaintStore
from countermand.agents.langgraph.threads.thread import GraphThread, StartingCheckpoint
from countermand.agents.langgraph.tracking.tasks import is_failure
from countermand.agents.langgraph.transaction.transaction import TransactionFinished
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.client.saga_client import RunInProgress
from countermand.saga.model.backoff import Backoff

_JOIN_BACKOFF = Backoff(0.05, 1)
"""Seconds between two attempts to join a thread on which another run is in progress."""


def new_run(outer: CallScope, options: TransactionOptions, start: RunArguments, *, owns: bool) -> WrappedGraphRun:
    """Create the run of an outermost graph. It ``owns`` its transaction unless a block is around it."""
    thread = GraphThread.of(start.graph, start.config)
    if thread is None or (owns and outer.transaction.served):
        return WrappedGraphRun(outer, options, start, thread, owns=owns)
    return ThreadRun(outer, options, start, thread, owns=owns)


class ThreadRun(WrappedGraphRun):
    """A run that joins its thread before it starts, and that other runs of the thread may overlap with.

    A run without a checkpointer has no earlier sagas, and those of a served run are its session's concern.
    """

    def __init__(
        self, outer: CallScope, options: TransactionOptions, start: RunArguments, thread: GraphThread, *, owns: bool
    ) -> None:
        super().__init__(outer, options, start, thread, owns=owns)
        taint_store = cast("TaintStore", self._taint_store)
        self._resolver = SagaResolver(
            thread, start, self.tracker, self._deduplicator, taint_store, takes_words=self._takes_words
        )
        self._resumes_pause = False

    @property
    @override
    def input(self) -> object:
        return self._resolver.input

    @property
    @override
    def config(self) -> RunnableConfig:
        return self._watched(self._resolver.config)

    @property
    @override
    def must_begin(self) -> bool:
        return True

    @property
    @override
    def earlier_notice(self) -> str:
        return "\n\n".join(self._resolver.new_notices)

    @property
    @override
    def open_interrupts(self) -> tuple[Interrupt, ...]:
        updater = self._resolver.updater
        return self._root.interrupts if updater and updater.keeps_pause else ()

    # The beginning.

    @override
    async def _find_saga(self, caller: WaitingCaller) -> None:
        origin = await self._resolver.read_origin(caller)
        if self._recorder and origin:
            self._recorder.recorded.starts_conversation = origin.is_named
        await self._look_up_key(origin, caller)
        if self.owns and self.transaction.request.has_taken_over:
            origin = await self._resolver.continue_dead_run(caller)
        if not self._is_repeat:
            await self._join_when_free(origin, caller)
        elif origin is not None:
            # A repeat ends no saga. But in a repeated block the graph does run, with the recorded results, and its
            # checkpoints must still name the thread's sagas.
            self._resolver.attach_saga_ref(origin.saga_ref)

    async def _join_when_free(self, origin: StartingCheckpoint | None, caller: WaitingCaller) -> None:
        """Join the thread, after any run that must end first: one that acts on an answer, or is past its pivot."""
        transaction = self.transaction
        resolver = self._resolver
        for retries, pause in enumerate(_JOIN_BACKOFF.seconds()):
            try:
                await resolver.join(origin, caller)
                break
            except RunInProgress:
                if not retries:
                    caller.send({"countermand": "waiting", "thread": resolver.thread.id})
            # A dead run's saga has to be taken over before its lease ends.
            await asyncio.sleep(min(pause, transaction.saga_client.start.lease.total_seconds() / 10))
            origin = await resolver.read_origin(caller)

        if transaction.request.original_outcome:
            self.repeated = await self._deduplicator.result_of(transaction.request.original_outcome, caller)
        else:
            await self._take_over(caller)

    async def _take_over(self, caller: WaitingCaller) -> None:
        """Take responsibility for the calls that the table has from an earlier run."""
        transaction = self.transaction
        run_state = transaction.run_state
        self._has_answered_question = self._resolver.answers.question is not None
        if self.owns and transaction.saga_client.started:
            self.scope.follow_saga()
        if self._root.name in run_state.graphs.paused:
            run_state.graphs.paused.remove(self._root.name)
            self._resumes_pause = True
        elif transaction.needs_saga:
            # The table has the calls of a committed saga. Unless a saga keeps them, a run after a crash would make
            # those calls again.
            await self._sync_state(caller)

    # The end.

    @override
    async def _pause_in_stream(self, caller: WaitingCaller) -> None:
        await super()._pause_in_stream(caller)
        # A stream's reader may leave at a new interrupt, and answer it. An interrupt that was left unanswered does not
        # count: it is raised again at once, while the answered tasks are still at work.
        unanswered = self._resolver.permit.left_unanswered
        is_new_pause = not unanswered or self.tracker.interrupt_ids - unanswered
        if is_new_pause and self._start.is_streamed:
            await self._release_permit(None, caller)

    @override
    async def end(self, error: BaseException | None, caller: WaitingCaller) -> TransactionFinished | None:
        try:
            return await super().end(error, caller)
        finally:
            await self._release_permit(error, caller)

    async def _release_permit(self, error: BaseException | None, caller: WaitingCaller) -> None:
        """Unblock the other runs that are waiting to resume the same checkpoint."""
        transaction = self.transaction
        # A graph returns its interrupts. If it raises an error that only pauses it, a resume value was invalid.
        was_used = self._has_begun and not is_pause(error)
        has_failed = bool(error or transaction.state.failure) or transaction.run_state.requested_outcome.is_rollback
        await self._resolver.permit.release(
            caller, raised=self.tracker.interrupt_ids, used=was_used, failed=has_failed, paused=self._has_paused
        )

    @override
    async def _record_outcome(self, error: BaseException | None, caller: WaitingCaller) -> BaseException | None:
        if self._was_rejected(error):
            await self._resolver.restore_interrupts(caller)
            await self._record_pause(caller)
            # For the saga, nothing has failed. The caller still gets the error.
            return None
        return await super()._record_outcome(error, caller)

    def _was_rejected(self, error: BaseException | None) -> bool:
        """Whether LangGraph rejected the input that should resume the run, such as a resume value without an id.

        No task has run then, so the run still waits for an answer, and its saga stays open.
        """
        if not self._resumes_pause or self._has_begun:
            return False
        is_own_failure = self.transaction.state.failure is not None or self.transaction.saga_client.ended is not None
        return isinstance(error, Exception) and is_failure(error) and not is_own_failure

    @override
    async def _end_turn(self, caller: WaitingCaller) -> None:
        if updater := self._resolver.updater:
            updater.turn_end = TurnEnd(self.tracker.pauses.positions, self.tracker.last_call_ids())
        await super()._end_turn(caller)

    @override
    async def _check_limits(self, caller: WaitingCaller) -> None:
        if self._resolver.limit_check:
            await self._resolver.limit_check.before_commit(caller)

    @override
    async def _mark_end(self, error: BaseException | None, caller: WaitingCaller) -> None:
        is_undone = is_failure(error) and self.transaction.options.rollback != "on_request"
        effects_may_stay = self.transaction.saga_client.started and not is_undone
        # The block around a run may still begin its saga, and may handle the error.
        await self._resolver.markers.run_ends(caller, writes_marker=effects_may_stay or not self.owns)
