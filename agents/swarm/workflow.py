"""``Swarm``: runs one agent saga for every line of a batch, with bounded concurrency; resumable after any loss.

One history can't hold 100,000 lines, so the workflow continues as new after some hundreds of them. It does not wait for
the running lines first. Their sagas outlive the run that has started them, and the next run takes them over::

    run 1    starts lines 0 to 499; 498 and 499 are still running    passes on next=500, again=(498, 499)
    run 2    tries to start 498 and 499, finds that their sagas exist, and waits for them; then starts 500, 501, ...

A swarm that was terminated is resumed in the same way, from the state with which its last run began.

A *run* is here one run of this workflow. A *slot* is one of the ``concurrency`` lines that may run at once. A line is
*pending* while it waits for a provider to finish a step, perhaps for days; it then takes no slot.
"""

import asyncio
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.swarm.lines import TERMINATED, Line, LineEnd, Page, end_of, fetch_page, saga_id, wait_for_end
from countermand.agents.swarm.state import (
    MAX_PENDING,
    EndedAttempt,
    LateRollback,
    Streak,
    SwarmState,
    SwarmStatus,
    status_of,
)
from countermand.agents.turn.ending import Ending
from countermand.agents.turn.messages import LINE_WAITS, LineWait, TurnInput
from countermand.agents.turn.relay import start_turn
from countermand.saga.model.in_workflow import cancel_workflow, uninterrupted, wait_until
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import BACKGROUND_RECOVERY_TIMEOUT

ENDED_PER_QUERY = 5_000
"""How many attempts a query returns at most."""

_SHORTEST_STREAK = 5
"""The fewest lines in a row whose failures pause a swarm by default."""


@dataclass(eq=False)
class Attempt:
    """The next attempt at a line, or the one that runs.

    Attributes:
        place: The line's position in the batch, from 0.
        number: Which attempt it is, from 1.
        saga_id: The attempt's saga; empty until it runs.
        started: Whether Temporal has the saga. Only then can it be cancelled, or found by the next run.
        task: The task that waits for the saga.
    """

    place: int
    number: int = 1
    saga_id: str = ""
    started: bool = False
    task: asyncio.Task[None] | None = None


@workflow.defn(name="Swarm")
class Swarm:
    """Starts the lines of a batch while fewer than ``concurrency`` run, and records how they end.

    A line's saga has the line's id, and the server refuses a duplicate. So a line that an earlier run started is not
    started again: this run waits for it. Whatever happens to a swarm, no line takes effect twice.
    """

    @workflow.init
    def __init__(self, start: SwarmState) -> None:
        self._start = start
        # Most of these are the fields of ``SwarmState``, which describes them.
        self._paused = start.paused
        self._stopped = start.stopped
        self._cancelled = False
        self._ended = start.ended
        self._next = start.next
        self._again = deque(self._next_attempts(start.again))
        self._running: dict[int, Attempt] = {}
        self._pending = dict(start.pending)
        self._failed = start.failed
        self._streak = start.streak
        self._taken = Counter(start.taken)
        self._returned = Counter(start.returned)
        self._pages: dict[int, Page] = {}
        self._started_in_run = 0

    @workflow.run
    async def run(self, start: SwarmState) -> SwarmState:  # noqa: ARG002 - taken by __init__
        """Run all lines to completion and return the final state, in which ``ended`` has an entry for each attempt."""
        work = asyncio.create_task(self._work())
        try:
            # A cancel must not interrupt ``_work``, which may hold a line that is neither queued nor running.
            await asyncio.shield(work)
            # The next run waits for the sagas of this one, so Temporal must have all of them.
            await workflow.wait_condition(self._all_started)
        except asyncio.CancelledError:
            await self._wind_down(work)

        if self._is_unfinished() and not self._cancelled:
            workflow.continue_as_new(self._state(wait_for=self._running_places()))
        return self._state()

    async def _wind_down(self, work: asyncio.Task[None]) -> None:
        """After a cancel, cancel the running lines and wait for their rollbacks, whatever further cancels arrive."""
        self._cancelled = True
        task = asyncio.current_task()
        if task is not None:
            # The cancel is handled here, so asyncio must no longer regard this task as being cancelled.
            task.uncancel()
        await uninterrupted(self._cancel_running())
        await uninterrupted(work)
        await uninterrupted(workflow.wait_condition(lambda: not self._running))

    def _running_places(self) -> tuple[int, ...]:
        """The places of the running lines, in the order in which the next run takes them over."""
        # Pending lines come first. The next run takes a line over only while a slot is free, and they fill none.
        pending = [place for place, attempt in self._running.items() if attempt.saga_id in self._pending]
        active = [place for place, attempt in self._running.items() if attempt.saga_id not in self._pending]
        return (*pending, *active)

    @workflow.signal(name="countermand.pause")
    def pause(self, reason: str) -> None:
        """Start no more lines; running lines continue."""
        self._paused = reason

    @workflow.signal(name="countermand.resume")
    def resume(self, _reason: str) -> None:
        """Start lines again."""
        self._paused = ""
        self._stopped = False
        self._failed = 0
        self._streak = Streak()

    @workflow.signal(name="countermand.retry")
    def retry(self, reason: str) -> None:
        """Try the failed lines again, which are those without effects."""
        # A line counts as failed until its next attempt has ended, so it may be queued or running already.
        being_retried = {attempt.place for attempt in self._again} | self._running.keys()
        failed = [place for place in self._state().failures() if place not in being_retried]
        self._again.extend(self._next_attempts(failed))
        self.resume(reason)

    @workflow.signal(name="countermand.rolled_back")
    def rolled_back(self, rollbacks: list[LateRollback]) -> None:
        """Mark attempts as compensated whose rollback finished after they had ended."""
        state = self._state().after(rollbacks)
        self._ended = state.ended
        self._returned = Counter(state.returned)

    @workflow.signal(name=LINE_WAITS)
    def line_waits(self, saga: str, wait: LineWait | None) -> None:
        """Record that a line waits for a provider, which frees its concurrency slot. None ends the wait."""
        if wait is None:
            self._pending.pop(saga, None)
        elif len(self._pending) < MAX_PENDING:
            # Above this limit a waiting line keeps its slot, which bounds the number of running sagas.
            self._pending[saga] = wait

    @workflow.query(name="countermand.status")
    def status(self) -> SwarmStatus:
        """The status of the swarm."""
        return status_of(self._state(), running=len(self._running))

    @workflow.query(name="countermand.ended")
    def ended(self, since: int) -> tuple[EndedAttempt, ...]:
        """The next attempts that have ended after the first ``since``, in their order; empty at the end."""
        return self._ended.part(since, since + ENDED_PER_QUERY)

    def _next_attempts(self, places: Iterable[int]) -> list[Attempt]:
        attempts = self._ended.last_numbers()
        return [Attempt(place, attempts.get(place, 0) + 1) for place in places]

    def _has_waiting(self) -> bool:
        """Whether any line is left for this run to start, or to take over from the previous run."""
        return bool(self._again) or self._next < self._start.batch.lines

    def _is_unfinished(self) -> bool:
        return bool(self._running) or self._has_waiting()

    def _all_started(self) -> bool:
        return all(attempt.started for attempt in self._running.values())

    def _is_run_full(self) -> bool:
        """Whether this run should start no more lines, and continue as new."""
        # The lines that this run takes over count as started: up to ``concurrency``, and the pending ones. If they
        # could fill the run, the swarm would continue as new forever, without starting a new line.
        limit = max(self._start.lines_per_run, 2 * self._start.concurrency) + len(self._start.pending)
        return self._started_in_run >= limit or workflow.info().is_continue_as_new_suggested()

    def _may_start(self) -> bool:
        if self._paused or self._cancelled:
            return False
        if self._is_run_full() or not self._has_waiting():
            return False
        # A line that waits for a provider takes no slot.
        slots_in_use = sum(attempt.saga_id not in self._pending for attempt in self._running.values())
        return slots_in_use < self._start.concurrency

    def _is_over(self) -> bool:
        """Whether this run has nothing more to start or to wait for."""
        if self._cancelled:
            return not self._running
        return self._is_run_full() or not self._is_unfinished()

    async def _work(self) -> None:
        """Start lines until all have ended, or this run's history is long enough."""
        while True:
            await workflow.wait_condition(lambda: self._is_over() or self._may_start())
            if not self._may_start():
                return

            attempt = self._take_next_attempt()
            self._started_in_run += 1
            line = await self._line(attempt.place)
            if self._cancelled:
                # The cancel came while the line's page was read. The line is left for a resumed swarm.
                self._again.appendleft(attempt)
                return

            attempt.saga_id = saga_id(self._start.batch.id, line, attempt.number)
            self._running[attempt.place] = attempt
            attempt.task = asyncio.create_task(self._run_line(attempt, line))

    def _take_next_attempt(self) -> Attempt:
        if self._again:
            return self._again.popleft()
        attempt = Attempt(self._next)
        self._next += 1
        return attempt

    async def _line(self, place: int) -> Line:
        """Return the line at a place. Each page is fetched once in a run, when its first line is needed."""
        refs = self._start.batch.pages
        # The line is on the last page that begins at or before its place.
        number = bisect_right(refs, place, key=lambda ref: ref.first) - 1
        if number not in self._pages:
            self._pages[number] = await fetch_page(refs[number])
        return self._pages[number].lines[place - refs[number].first]

    async def _run_line(self, attempt: Attempt, line: Line) -> None:
        """Run an attempt and record its end. After too many failures, pause the swarm."""
        end = await self._run_saga(attempt, line)

        self._ended.extend([EndedAttempt(attempt.place, attempt.number, end.state)])
        self._taken.update(end.taken)
        self._returned.update(end.returned)
        del self._running[attempt.place]
        self._pending.pop(attempt.saga_id, None)

        self._streak = self._streak.after(end.reason)
        # A line without any effect counts as failed too, since its request was not carried out.
        if end.state is not Ending.COMMITTED:
            self._count_failure()

    def _count_failure(self) -> None:
        self._failed += 1
        if self._paused:
            return
        if why := self._why_pause():
            self._paused = why
            self._stopped = True

    def _why_pause(self) -> str:
        """Return why the swarm starts no more lines after a failure, or an empty string if it continues."""
        # The user's own limit (``--stop-after-failures``) replaces the default rule below.
        if stop := self._start.stop_after:
            return f"{self._failed} lines failed" if stop.reached(self._failed, self._start.batch.lines) else ""
        # Failures often end sooner than the successes that run with them, so a streak below the concurrency is normal.
        is_long = self._streak.lines >= max(_SHORTEST_STREAK, self._start.concurrency)
        # With no line left to start, a pause would prevent nothing.
        if is_long and self._has_waiting():
            return f"{self._streak.lines} lines in a row failed for one reason"
        return ""

    async def _run_saga(self, attempt: Attempt, line: Line) -> LineEnd:
        """Start the attempt's saga, unless an earlier run has started it, and wait for its end."""
        if wait := self._pending.get(attempt.saga_id):
            # An earlier run has started this line, which now waits for a provider, perhaps for days. ``wait_for_end``
            # polls twice a second, so it begins only after the signal ``line_waits`` has ended that wait. A terminated
            # line sends no signal, so polling also begins at the wait's deadline, which may have passed already.
            attempt.started = True
            left = max(wait.deadline - workflow.now(), timedelta(seconds=1))
            await wait_until(lambda: self._cancelled or attempt.saga_id not in self._pending, within=left)
            return await wait_for_end(attempt.saga_id)

        try:
            child = await start_turn(self._turn_for(line), attempt.saga_id)
        except WorkflowAlreadyStartedError:
            # The saga is the child of an earlier run, so this run can't await its result, and has to poll.
            attempt.started = True
            return await wait_for_end(attempt.saga_id)
        attempt.started = True

        try:
            return end_of(await child, served_tools())
        except ChildWorkflowError:
            return TERMINATED

    def _turn_for(self, line: Line) -> TurnInput:
        options = self._start.options
        limits = {
            "recovery_timeout": BACKGROUND_RECOVERY_TIMEOUT
            if options.recovery_timeout is None
            else options.recovery_timeout,
            "max_attempts": line.max_attempts or options.max_attempts,
        }
        return TurnInput(
            text=line.text,
            model=line.model or self._start.model,
            graph=self._start.graph,
            # Nobody can answer a question: a line of a batch is confirmed in advance.
            confirmed=True,
            principal=self._start.principal,
            options=options.model_copy(update=limits),
        )

    async def _cancel_running(self) -> None:
        """Request the cancellation of every running saga, without waiting for its rollback."""
        await workflow.wait_condition(self._all_started)
        reason = workflow.cancellation_reason() or "the swarm was cancelled"
        await asyncio.gather(*(cancel_workflow(attempt.saga_id, reason) for attempt in self._running.values()))

    def _state(self, wait_for: tuple[int, ...] = ()) -> SwarmState:
        """The swarm's current state. ``wait_for`` has the places of running lines that the next run must take over."""
        return self._start.model_copy(
            update={
                "paused": self._paused,
                "stopped": self._stopped,
                "cancelled": self._cancelled,
                "next": self._next,
                "again": (*wait_for, *(attempt.place for attempt in self._again)),
                "ended": self._ended,
                "pending": dict(self._pending),
                "failed": self._failed,
                "streak": self._streak,
                "taken": dict(self._taken),
                "returned": dict(self._returned),
            }
        )
