"""``BatchWorkflow``: starts a saga for each queued line of a batch, a bounded number at a time.

One history can't hold 100,000 lines, so the workflow continues as new after some hundreds of them. It does not wait for
the running lines first. Their sagas outlive the run that has started them, and the next run takes them over::

    run 1    starts lines 0 to 499; 498 and 499 are still running    passes on next=500, running={498: ..., 499: ...}
    run 2    waits for 498 and 499, and starts 500, 501, ...

Lines that name the same user run one at a time, since they may share a cart. A line whose user is busy is held back,
without a slot, and later lines pass it.

The workflow takes no commands. To pause a batch, a client terminates it, which needs no worker. To resume or change the
batch, a client starts it again with another state: see ``client.py``.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ChildWorkflowError, WorkflowAlreadyStartedError

from countermand.agents.batch.lines import BatchLine, BatchPage, fetch_page, saga_id
from countermand.agents.batch.outcomes import line_outcome_of
from countermand.agents.batch.state import MAX_WAITING, BatchSettings, BatchState, BatchStatus, EndedAttempt, status_of
from countermand.agents.chat.turn_io import LINE_WAITS, BatchLineWait, TurnInput, TurnResult, result_of_turn
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.chat.workflows.graph_turn import start_saga
from countermand.saga.model.ids import BATCH_TYPE, REQUEST, STARTED_BY
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import BACKGROUND_RECOVERY_TIMEOUT, FrozenModel
from countermand.saga.model.workflow_helpers import wait_until

PAUSED_MEMO = "paused"
"""The key in the memo of a batch workflow that has paused itself, and still waits for its running lines."""

_ENDED_PER_QUERY = 5_000

_SHORTEST_STREAK = 5
"""The fewest lines in a row whose failures pause a batch by default."""

_MAX_HELD = 5_000
"""The most lines that are held back, which bounds the state. No further line passes them until one has started."""

_LONGEST_LINE = timedelta(days=365)


class ProgressCursor(FrozenModel):
    """How many of the attempts that have ended a client has read, in one generation of a batch workflow."""

    generation: int = 0
    attempts: int = 0


class BatchProgress(FrozenModel):
    """A batch workflow's status, some attempts that have ended after a cursor, and the cursor that follows them."""

    status: BatchStatus
    ended: tuple[EndedAttempt, ...]
    cursor: ProgressCursor


@workflow.defn(name=BATCH_TYPE, sandboxed=False)
class BatchWorkflow:
    """Starts the lines of a batch while fewer than ``concurrency`` run, and records how they end.

    An attempt's saga has an id that is derived from its line, and the server refuses a duplicate. So whatever happens
    to a batch workflow, no attempt takes effect twice.
    """

    @workflow.init
    def __init__(self, start: BatchState) -> None:
        self._start = start
        self._settings = start.settings
        # These are the fields of ``BatchState`` that change.
        self._limit = start.settings.limit
        self._paused = start.paused
        self._held = {index: start.users[index] for index in start.again if index in start.users}
        self._again = deque(index for index in start.again if index not in self._held)
        self._next = start.next
        self._running = dict(start.running)
        self._running_users = {index: user for index, user in start.users.items() if index in start.running}
        self._waits = dict(start.waits)
        self._ended = start.ended
        self._failed = start.failed
        self._streak = start.streak
        self._money = start.money

        self._earlier_attempts = start.ended.last_numbers()
        self._pages: dict[int, BatchPage] = {}
        self._started_in_run = 0
        self._starting = 0

    @workflow.run
    async def run(self, start: BatchState) -> BatchState:
        """Run until all lines have ended, or until the batch has paused itself and no line is running."""
        for index, saga in start.running.items():
            self._follow(index, self._take_over(saga))

        while True:
            await workflow.wait_condition(lambda: self._may_start() or self._is_over())
            if self._is_over():
                break
            await self._start_next_line()

        # The next run waits for the sagas of this one, so Temporal must have all of them.
        await workflow.wait_condition(lambda: not self._starting)
        if not self._is_idle():
            workflow.continue_as_new(self._state())
        return self._state()

    @workflow.signal(name=LINE_WAITS)
    def line_waits(self, saga: str, wait: BatchLineWait | None) -> None:
        """Record that a line waits, which frees its concurrency slot. None ends the wait."""
        if wait is None:
            self._waits.pop(saga, None)
        elif saga in self._running.values():
            self._waits[saga] = wait

    @workflow.query(name="countermand.progress")
    def progress(self, after: ProgressCursor) -> BatchProgress:
        """The status, and the next attempts that have ended after a cursor."""
        generation = self._start.generation
        first = after.attempts if after.generation == generation else 0
        ended = self._ended.part(first, first + _ENDED_PER_QUERY)
        cursor = ProgressCursor(generation=generation, attempts=first + len(ended))
        return BatchProgress(status=status_of(self._state()), ended=ended, cursor=cursor)

    # When lines are started.

    def _has_queued_lines(self) -> bool:
        return bool(self._held or self._again) or self._next < self._start.batch.lines

    def _next_index(self) -> int | None:
        """The first queued line that is not known to wait for its user, if any."""
        busy = set(self._running_users.values())
        for index, user in self._held.items():
            if user not in busy:
                return index
        index = self._again[0] if self._again else self._next
        return index if index < self._start.batch.lines and len(self._held) < _MAX_HELD else None

    def _is_idle(self) -> bool:
        """Whether no line is running, and none will be started."""
        return not self._running and (bool(self._paused) or not self._has_queued_lines())

    def _is_over(self) -> bool:
        """Whether this run has nothing left to do, or should continue as new."""
        # Taking a line over costs more than starting it, so a run starts more lines than it passes on.
        is_full = self._started_in_run >= max(self._settings.lines_per_run, 2 * self._settings.concurrency)
        # The lines that a run takes over can make its history long. Without a line of its own, it would loop forever.
        is_long = bool(self._pages) and workflow.info().is_continue_as_new_suggested()
        return self._is_idle() or is_full or is_long

    def _may_start(self) -> bool:
        # Above ``MAX_WAITING``, a waiting line keeps its slot, which bounds the number of running sagas.
        slots_in_use = len(self._running) - min(len(self._waits), MAX_WAITING)
        return not self._paused and slots_in_use < self._settings.concurrency and self._next_index() is not None

    def _pause(self, reason: str) -> None:
        # With no line left to start, a pause would prevent nothing.
        if not self._paused and self._has_queued_lines():
            self._paused = reason
            workflow.upsert_memo({PAUSED_MEMO: reason})

    def _pause_after_failure(self) -> None:
        # The user's own threshold replaces the default rule.
        if stop := self._settings.stop_after:
            if stop.reached(self._failed, self._start.batch.lines):
                self._pause(f"{self._failed} lines failed")
        # Failures often end sooner than the successes that run with them, so a streak below the concurrency is normal.
        elif self._streak.lines >= max(_SHORTEST_STREAK, self._settings.concurrency):
            self._pause(f"{self._streak.lines} lines in a row failed for one reason")

    # One line.

    async def _start_next_line(self) -> None:
        """Start the next line, or hold it back if another line of its user is running."""
        if (index := self._next_index()) is None:
            return
        line = await self._line(index)
        if self._paused or index != self._next_index():
            # While the page was read, a line has failed, or has made way for an earlier one.
            return
        if index in self._held:
            del self._held[index]
        elif self._again:
            self._again.popleft()
        else:
            self._next += 1

        if line.user:
            if line.user in self._running_users.values():
                self._held[index] = line.user
                return
            self._running_users[index] = line.user

        saga = saga_id(self._start.batch.id, line, self._attempt_at(index))
        self._running[index] = saga
        self._started_in_run += 1
        self._starting += 1
        self._follow(index, self._run_saga(saga, line))
        if self._limit is not None:
            self._limit -= 1
            if self._limit <= 0:
                self._pause("it has reached its limit")

    def _attempt_at(self, index: int) -> int:
        """The number of a line's attempt in this run, which has at most one."""
        return self._earlier_attempts.get(index, 0) + 1

    async def _line(self, index: int) -> BatchLine:
        """Return the line at an index. Each page is fetched once in a run, when its first line is needed."""
        refs = self._start.batch.pages
        # The line is on the last page that begins at or before its index.
        number = bisect_right(refs, index, key=lambda ref: ref.first) - 1
        if number not in self._pages:
            self._pages[number] = await fetch_page(refs[number])
        return self._pages[number].lines[index - refs[number].first]

    async def _run_saga(self, saga: str, line: BatchLine) -> TurnResult | None:
        """Start a line's saga and wait for its result, which is None if it is terminated."""
        memo: dict[str, object] = {REQUEST: line.request_digest}
        if line.user:
            memo[STARTED_BY] = self._settings.principal
        try:
            child = await start_saga(_turn_for(line, self._settings), saga, memo=memo)
        except WorkflowAlreadyStartedError:
            # The previous batch workflow started this saga just before it was terminated.
            child = None
        self._starting -= 1

        try:
            return await (child or self._take_over(saga))
        except ChildWorkflowError:
            return None

    async def _take_over(self, saga: str) -> TurnResult | None:
        """Wait for the result of a saga that is not this run's child."""
        while True:
            if wait := self._waits.get(saga):
                # A wait may take days, and needs no activity. A line that is terminated does not report its end.
                left = max(wait.deadline - workflow.now(), timedelta(seconds=1))
                await wait_until(lambda: saga not in self._waits, within=left)

            result = workflow.start_activity(
                result_of_turn,
                saga,
                start_to_close_timeout=_LONGEST_LINE,
                heartbeat_timeout=self._settings.heartbeat_timeout,
            )
            await self._until_done_or_waiting(saga, result)
            if result.done():
                return result.result()
            result.cancel()

    async def _until_done_or_waiting(self, saga: str, result: asyncio.Future[TurnResult | None]) -> None:
        expired_wait = self._waits.get(saga)
        await workflow.wait_condition(lambda: result.done() or self._waits.get(saga, expired_wait) != expired_wait)

    def _follow(self, index: int, result: Awaitable[TurnResult | None]) -> None:
        """Start a task that records the end of a running line."""

        async def record_outcome() -> None:
            outcome = line_outcome_of(await result, served_tools())
            self._waits.pop(self._running.pop(index), None)
            self._running_users.pop(index, None)
            self._ended.extend([EndedAttempt(index, self._attempt_at(index), outcome.state)])
            self._money = self._money.plus(outcome.money)
            self._streak = self._streak.after(outcome.reason)
            # A line without any effect counts as failed too, since its request was not carried out.
            if outcome.state is not TurnOutcome.COMMITTED:
                self._failed += 1
                self._pause_after_failure()

        asyncio.create_task(record_outcome())  # noqa: RUF006 - a workflow keeps its tasks

    def _state(self) -> BatchState:
        return self._start.model_copy(
            update={
                "settings": self._settings.model_copy(update={"limit": self._limit}),
                "paused": self._paused,
                "again": (*self._held, *self._again),
                "next": self._next,
                "running": dict(self._running),
                "users": self._running_users | self._held,
                "waits": dict(self._waits),
                "ended": self._ended,
                "failed": self._failed,
                "streak": self._streak,
                "money": self._money,
            }
        )


def _turn_for(line: BatchLine, settings: BatchSettings) -> TurnInput:
    options = settings.options
    limits = {
        "recovery_timeout": BACKGROUND_RECOVERY_TIMEOUT
        if options.recovery_timeout is None
        else options.recovery_timeout,
        "max_attempts": line.max_attempts or options.max_attempts,
    }
    return TurnInput(
        text=line.text,
        model=line.model or settings.model,
        graph=settings.graph,
        # Nobody can answer a question: a line of a batch is confirmed in advance.
        confirmed=True,
        principal=line.principal_in(settings.principal),
        configurable=line.configurable,
        context_values=line.context,
        heartbeat_timeout=settings.heartbeat_timeout,
        options=options.model_copy(update=limits),
    )
