"""Gives each answer to the call whose tool has asked for it with ``interrupt()``.

LangGraph keeps a task's answers in one list, and hands them out in the order in which the task's code asks. A call's
code runs after a round trip to Temporal, so parallel calls ask in another order each time, and a finished call does not
ask at all. So the table of calls says whose answer each place in that list is:

1. When a call's question pauses its task, the next place in the list belongs to that call.
2. A call that is made again gets only its own answers. Other code skips them.
3. A new call takes the answers that are left, in its turn, as in plain LangGraph. Its arguments may have changed.
4. If several calls ask at once, the user gets the question of the first, as in plain LangGraph.

This can't see whose answers are those of the node's own code, of plain reads and of undeclared tools. Among
themselves, those still go by their order.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Generator, Iterable
from concurrent.futures import Future
from contextlib import contextmanager
from itertools import count

from langgraph.errors import GraphInterrupt

from countermand.agents.langgraph.internals import ResumeValues, answering_from, is_pause
from countermand.agents.langgraph.table.rows import CallRow


class TaskQuestions:
    """The questions that the calls of one execution of a task ask. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: ResumeValues | None = None
        self._reserved: set[int] = set()
        self._calls: list[CallQuestions] = []
        # By a call's identity. A middleware may make the call several times, and each try has answers of its own.
        self._answers: dict[str, _OwnAnswers] = {}

    def enter(self, row: CallRow, *, is_repeat: bool, turn: int | None) -> CallQuestions:
        """Reserve a call's answers. Call this in the task's own context.

        Args:
            row: The call.
            is_repeat: Whether it was made before.
            turn: Its place among the calls of its message; None if no other call has to wait for its question.
        """
        with self._lock:
            if self._values is None:
                self._values = ResumeValues.of_running_task(skipping=self._reserved)
            if row.identity not in self._answers:
                self._answers[row.identity] = self._reserve(row, is_repeat=is_repeat)
            # A node may make thousands of calls, of which only these still matter.
            self._calls[:] = [call for call in self._calls if not call.ended.done() or call.has_question]
            call = CallQuestions(row, self._answers[row.identity], self._values, turn, self._calls)
            self._calls.append(call)
            return call

    def _reserve(self, row: CallRow, *, is_repeat: bool) -> _OwnAnswers:
        values = self._values
        if values is None:
            return _OwnAnswers((), takes_others=False)

        takes_others = not is_repeat
        if row.interrupts:
            # Until 0.7.1, a row had only the number of its answers.
            row.answers = tuple(values.draw() for _ in range(min(row.interrupts, values.count)))
            row.interrupts = 0
            takes_others = True

        is_waiting = not (row.done or row.refusal)
        if any(place >= values.count + is_waiting for place in row.answers):
            # A fork or an update of the state has dropped the task's answers.
            row.answers = ()
            takes_others = True
        elif values.count in row.answers:
            values.add_unaddressed()
        self._reserved.update(row.answers)
        return _OwnAnswers(row.answers, takes_others=takes_others)

    def task_raised(self, error: BaseException) -> None:
        """Keep the answers of a task that has failed, or whose last answer was invalid, for its next execution."""
        if self._values is not None and not isinstance(error, GraphInterrupt):
            self._values.store(is_last_invalid=is_pause(error))

    def task_paused(self, pause: GraphInterrupt, rows: Iterable[CallRow]) -> None:
        """Keep the answers of a task that has paused, and apply rule 1 to the ``rows`` of its calls."""
        values = self._values
        if values is None:
            return
        values.store(is_last_invalid=False)
        asking = next((call.row for call in self._calls if call.has_asked(pause)), None)
        for row in rows:
            answered = tuple(place for place in row.answers if place < values.count)
            row.answers = (*answered, values.count) if row is asking else answered


class _OwnAnswers:
    """The places of a call's answers that this execution has not used yet, and whether rule 3 applies to it."""

    def __init__(self, places: Iterable[int], *, takes_others: bool) -> None:
        self.unused = deque(places)
        self.takes_others = takes_others


class CallQuestions:
    """The questions of one call.

    Attributes:
        row: The call.
        turn: As in ``TaskQuestions.enter``.
        ended: Completed when the call has ended; with the error by which it pauses its task, if any.
    """

    def __init__(
        self,
        row: CallRow,
        own: _OwnAnswers,
        values: ResumeValues | None,
        turn: int | None,
        calls_of_task: list[CallQuestions],
    ) -> None:
        self.row = row
        self.turn = turn
        self.ended = Future[BaseException | None]()
        self._own = own
        self._values = values
        self._calls_of_task = calls_of_task
        # A call that has ended before this one began, such as an earlier try, is not parallel to it.
        self._not_parallel = [call for call in calls_of_task if call.ended.done()]
        # For each question so far, the place of its answer; None if it has to be asked.
        self._places: list[int | None] = []
        self._question: GraphInterrupt | None = None

    @contextmanager
    def for_attempt(self) -> Generator[None]:
        """Surround an attempt of the tool's code, which gets the same answers as the call's earlier attempts."""
        values = self._values
        if values is None:
            yield
            return
        numbers = count()

        def next_place() -> int | None:
            number = next(numbers)
            if number == len(self._places):
                self._places.append(self._draw(values))
            return self._places[number]

        try:
            with answering_from(next_place):
                yield
        except GraphInterrupt as pause:
            # A graph that the tool runs has its own list of answers.
            is_own = any(place is None or place >= values.count for place in self._places)
            self._question = pause if is_own else None
            raise
        finally:
            received = {place for place in self._places if place is not None and place < values.count}
            self.row.answers = tuple(sorted({*self.row.answers, *received}))

    def _draw(self, values: ResumeValues) -> int | None:
        if self._own.unused:
            return self._own.unused.popleft()
        return values.draw() if self._own.takes_others else None

    @property
    def has_question(self) -> bool:
        """Whether its tool has asked a question that has no answer yet."""
        return self._question is not None

    def has_asked(self, pause: GraphInterrupt) -> bool:
        """Whether a pause has this call's question. The questions of one task all have the same id."""
        return self._question is not None and any(each is self._question.args[0][0] for each in pause.args[0])

    async def await_turn(self) -> None:
        """Before the tool's code runs, apply rule 3."""
        if self._own.takes_others and self._values is not None and self._values.has_unreserved:
            await self.earlier_pause()

    async def earlier_pause(self) -> BaseException | None:
        """Wait for the parallel calls that come before this one, and return the first error by which one pauses."""
        if self.turn is None:
            return None
        parallel = [call for call in self._calls_of_task.copy() if call not in self._not_parallel]
        asking = [call for call in parallel if call.turn is not None]
        # The sort is stable, so the calls that no message orders stay in the order in which they have begun.
        asking.sort(key=lambda call: call.turn or 0)
        for call in asking[: asking.index(self)]:
            if pause := await asyncio.shield(asyncio.wrap_future(call.ended)):
                return pause
        return None
