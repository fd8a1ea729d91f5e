"""Numbers the ``@task``s and subgraphs that a task runs, so that none of them gets the stored result of another.

LangGraph stores the result of such a child under its number, and counts on after a failure. A resumed task counts
from 0 again, and the failure may not happen again::

                         plan    (error, retry)    plan    interrupt()    book
    first run              0                         1        pause
    resumed run            0                                                1      gets the result of plan

The booking is skipped, and the run ends without an error. So a child that repeats a failed one, with the same name
and input, begins another series of numbers. So does the retry of a task. A resumed task meets the same numbers only
if it takes the same path::

    first run              0                     1,000,000    pause
    resumed run            0                                                1      runs

Nothing has to be stored for this, so it also holds after a crash. A retry still runs all its children again, as it does
without Countermand.

Any other child keeps LangGraph's own number, and with it its stored result and a subagent's memory. After a failure,
such a child may be the next piece of work, or a fallback that a resumed task no longer needs. So the saga stores
what it was asked, and no other child gets its result::

                         lookup    quote(7)    interrupt()    quote(8)
    first run            0 fails      1           pause
    resumed run             0         1                          2         gets the stored result, and runs quote(8)
    or, if quote(7)
    was a fallback          0                                    1         stops: number 1 was asked something else

One case remains. LangGraph shows a task's counters only to the callbacks of code within that task, and a stored
``@task`` has no callback. So a resumed task may use stored results, fail, and be retried, all before its counters are
found. Its first new ``@task`` then gets a wrong number, and a later resume is stopped if it may have used that number.

The table of calls knows nothing of this. It sets the calls of all children aside when their parent starts, and this
module gives back those of each child that the parent reaches.
"""

import threading
import zlib
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import NamedTuple

from langchain_core.messages import BaseMessage
from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt

from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.internals import ScratchpadCounters, is_breakpoint, running_runnable
from countermand.agents.langgraph.table.call_table import Tasks
from countermand.agents.langgraph.task_positions import ChildCounts, ChildKind, ChildTaskId, child_of
from countermand.agents.langgraph.transaction.audit_buffer import fast_digest
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.model.errors import CountermandError

_SERIES_LENGTH = 1_000_000

_FIRST_AFTER_FAILURE = 1000
"""The series below this one are those of retries: a task's second attempt has series 1."""

_UNSEEN_TASK = ChildTaskId("task", -1)
"""Stands for a failed ``@task`` whose name and input we don't know. The next ``@task`` counts as its repeat."""


class _ChildRequest(NamedTuple):
    """What a parent task has asked of a child.

    Attributes:
        name: The name of the ``@task`` or subgraph.
        input: The digest of its input; empty if the child has paused, and so has no stored result.
        after: A checksum of the parent's children that had failed by then. A resumed parent with the same checksum has
            taken the same path.
    """

    name: str
    input: str
    after: int = 0


def _series_of(child: ChildTaskId) -> int:
    return child.number // _SERIES_LENGTH


class _NumberedSubgraph(NamedTuple):
    """The number of a subgraph, and the children of the task that runs it."""

    among: ChildTaskNumbering
    number: int


_last_subgraph: ContextVar[_NumberedSubgraph | None] = ContextVar("last_subgraph", default=None)
"""The subgraph that the running code has started last. That subgraph's tasks inherit the value."""


class ChildTaskStart(NamedTuple):
    """The name and the input with which a ``@task`` or a runnable starts."""

    name: str
    input: object

    def request(self) -> _ChildRequest:
        """The name with a digest of the input. Hashing takes time, so this is only computed after a failure."""
        return _ChildRequest(self.name, fast_digest(self.input, default=_without_id)[-12:])


def _without_id(value: object) -> object:
    """Convert a value for a digest. LangGraph gives new ids to messages, which would make equal inputs differ."""
    return (value.type, value.text) if isinstance(value, BaseMessage) else str(value)


last_start: ContextVar[ChildTaskStart] = ContextVar("last_start")
"""The runnable that the running code has started last. A subgraph draws its number right after its start."""


@dataclass
class _ParentTaskAttempt:
    """One attempt at the parent task, and what has happened to the children in it.

    Attributes:
        task: The parent's execution.
        number: 0 for the first attempt in this process, 1 for its retry, and so on.
        live: The children that the attempt has reached, and that have not failed.
        failed: The children that have failed.
        paused: The children that have paused, with their interrupts.
        unrepeated: The failed children whose repeat would begin a new series. A new series empties it for its kind.
        may_be_skipped: In a retry, the subgraphs in series 0 whose first task has not started. If one returns without
            any task, LangGraph has resumed an earlier run of it in place of running it (see ``parent_returned``).
    """

    task: TaskContext
    number: int
    live: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    failed: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    paused: dict[ChildTaskId, tuple[Interrupt, ...]] = field(default_factory=dict[ChildTaskId, tuple[Interrupt, ...]])
    unrepeated: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    may_be_skipped: set[ChildTaskId] = field(default_factory=set[ChildTaskId])

    @property
    def is_retry(self) -> bool:
        return self.number > 0

    @property
    def failures_checksum(self) -> int:
        """Identifies the failures so far, so that a resumed task can tell whether it has taken the same path."""
        return zlib.crc32(repr(sorted(self.failed)).encode())


class ChildTaskNumbering:
    """The children of one task, over all its attempts in this process. Any thread may use it.

    It assigns their numbers, and tells the table of calls which children the task uses and which it abandons.

    Args:
        task_id: LangGraph's id of the task.
        transaction: The transaction of the task's run.
        may_be_resumed: Whether that run continues an earlier one, so that the children may have stored results.
    """

    def __init__(self, task_id: str, transaction: Transaction, *, may_be_resumed: bool) -> None:
        self._may_be_resumed = may_be_resumed
        self._task_id = task_id
        self._transaction = transaction
        self._calls = transaction.calls
        self._misnumbered = transaction.run_state.graphs.misnumbered
        self._requests = transaction.run_state.graphs.requests
        # A placeholder until ``begin_attempt``.
        self._attempt = _ParentTaskAttempt(TaskContext(), number=-1)
        # The next number of each kind. It is empty until we have replaced LangGraph's counters.
        self._next: dict[ChildKind, int] = {}
        self._starts: dict[ChildTaskId, ChildTaskStart] = {}
        # Those of ``rank_of`` that are not simply a child's number.
        self._ranks: dict[ChildTaskId, int] = {}
        # The executions of the ``@task``s that have started.
        self._executions: dict[ChildTaskId, TaskContext] = {}
        # The children around which a runnable has failed.
        self._abandoned: set[ChildTaskId] = set()
        # If a retry's counters were found too late: the numbers in series 0 that its ``@task``s have had since.
        self._suspect_numbers: set[int] | None = None
        self._lock = threading.RLock()

    def begin_attempt(self, task: TaskContext) -> None:
        """Record that the task starts, is resumed, or is retried."""
        with self._lock:
            self._attempt = _ParentTaskAttempt(task, self._attempt.number + 1)
            task.count_children = self._count
            # Until ``number_with`` has found LangGraph's counters, there is nothing to reset.
            for kind in self._next:
                self._next[kind] = self._first_of_attempt(kind)

            # A retry runs all its children again. A resumed task reaches another series only if it fails as before.
            self._replace(lambda child: self._attempt.is_retry or not self._may_continue(child))

    def number_with(self, counters: ScratchpadCounters) -> None:
        """Replace LangGraph's counters with ours, unless that is done.

        A subgraph has a callback before it draws its number, so this is in time for any subgraph. A ``@task`` has none,
        so LangGraph may have numbered some of those already.
        """
        with self._lock:
            if self._next:
                return
            self._next = {
                "task": counters.replace("task", partial(self._draw, "task")),
                "graph": counters.replace("graph", self._number_subgraph),
            }
            counters.review_tasks(self._number_task)

            tasks_drawn = self._next["task"]
            first_misnumbered = self._misnumbered.get(self._task_id)
            if first_misnumbered is not None and tasks_drawn > first_misnumbered:
                # LangGraph has already given out a number under which another ``@task``'s result is stored.
                self._stop_misnumbered()

            if tasks_drawn and self._attempt.is_retry:
                # The failed attempt may have used stored results, and this one has then counted on from their numbers.
                # It is too late for those, but the next ``@task`` can still begin a series.
                self._suspect_numbers = set()
                self._attempt.unrepeated.add(_UNSEEN_TASK)
            self._reach_unseen_tasks(tasks_drawn)

    def task_started(self, child: ChildTaskId, task: TaskContext, start: ChildTaskStart) -> None:
        """Record that a ``@task`` starts."""
        with self._lock:
            if child in self._abandoned:
                # The runnable that has called it has failed before it could start.
                task.has_failed = True
            if task.is_left_over:
                # No code will use its result, so it is no child of the running attempt.
                return

            self._executions[child] = task
            self._starts[child] = start
            self._attempt.live.add(child)
            # If this is the ``@task``'s own retry, its parent has not seen it fail, and will not repeat it.
            self._attempt.unrepeated.discard(child)

            # A retry's ``@task`` is in series 0 only if LangGraph has numbered it before we found the counters.
            if self._suspect_numbers is not None and _series_of(child) == 0:
                self._suspect_numbers.add(child.number)
                self._record_misnumbered(min(self._suspect_numbers))

    def _record_misnumbered(self, lowest: int) -> None:
        """Record the lowest number of a retry's ``@task``s, which LangGraph assigned before we had its counters."""
        if lowest > 0:
            self._misnumbered[self._task_id] = lowest
            return
        # The retry has counted from 0, so the failed attempt took no number after all.
        self._misnumbered.pop(self._task_id, None)
        self._attempt.unrepeated.discard(_UNSEEN_TASK)

    @property
    def subgraphs(self) -> list[int]:
        """The numbers of the running attempt's subgraphs, except those that have failed."""
        with self._lock:
            return [child.number for child in self._attempt.live if child.kind == "graph"]

    def number_of_running_subgraph(self) -> int:
        """The number of the subgraph in which the calling code runs. Call it from a callback of that subgraph's task.

        A task's id normally has that number, but LangGraph leaves it out for an error handler that it resumes.
        """
        drawn = _last_subgraph.get()
        if drawn is None or drawn.among is not self:
            # This task has drawn no number here. Any value is inherited from a task around it.
            return 0
        return drawn.number

    def _count(self) -> ChildCounts:
        """Count the children that the running attempt has started."""
        with self._lock:
            return {kind: number % _SERIES_LENGTH for kind, number in self._next.items()}

    def rank_of(self, child: ChildTaskId) -> ChildTaskId:
        """A child's kind, and how many of that kind were started before it, and not together with it."""
        return child._replace(number=self._ranks.get(child, child.number % _SERIES_LENGTH))

    def parent_stopped(self) -> None:
        """Record that the task has paused or returned. Without any callback, it has used only stored results."""
        with self._lock:
            if not self._next:
                self._reach_unseen_tasks(_SERIES_LENGTH)

    def parent_returned(self) -> None:
        """Record that the task has returned, and fail the transaction if its result may be wrong."""
        self.parent_stopped()
        attempt = self._attempt
        if self._task_id in self._misnumbered and not self._next:
            # The task has used only stored results, and we can't tell whether the misnumbered one was among them.
            self._stop_misnumbered()
        if attempt.may_be_skipped & attempt.live:
            # In a retry, LangGraph resumes the last run of a subgraph with a memory, and drops the new input.
            self._stop("was retried, and its subgraph has run no node: run that subgraph in a node without a retry")

    def set_failed(self, child: ChildTaskId) -> None:
        """Record that a child has failed, so that its repeat begins a new series."""
        with self._lock:
            self._attempt.live.discard(child)
            self._attempt.failed.add(child)
            self._attempt.unrepeated.add(child)

    @property
    def open_interrupts(self) -> tuple[Interrupt, ...] | None:
        """The interrupts of the running attempt's children; None if none has paused. A breakpoint has no interrupt."""
        with self._lock:
            paused = self._attempt.paused
            return tuple(chain.from_iterable(paused.values())) if paused else None

    def set_paused(self, child: ChildTaskId, pause: GraphInterrupt) -> None:
        """Record that a child has no result which another could get, so its input may differ in a resumed task."""
        with self._lock:
            self._attempt.paused[child] = () if is_breakpoint(pause) else tuple(pause.args[0])
        key = self._key_of(child)
        if recorded := self._requests.get(key):
            self._requests[key] = _ChildRequest(*recorded)._replace(input="")

    def subgraph_started(self, number: int, *, has_memory: bool) -> None:
        """Record the first task of a subgraph, and fail the transaction if we have cut it off from its memory.

        A subgraph with ``checkpointer=True`` keeps its memory under its number, so it finds none in a new series.
        """
        subgraph = ChildTaskId("graph", number)
        self._attempt.may_be_skipped.discard(subgraph)
        if has_memory and _series_of(subgraph) >= _FIRST_AFTER_FAILURE:
            self._stop(
                "runs a subgraph with checkpointer=True after a failed one with the same name and input, so it would "
                "start without its memory: run it in a node of its own"
            )

    # Giving out numbers.

    def _first_of_attempt(self, kind: ChildKind) -> int:
        """The first number of the running attempt: the start of its own series.

        If no earlier attempt has run a child of this kind, no stored result is in the way. The attempt then keeps
        LangGraph's own numbers, and with them a subagent's memory.
        """
        has_run_such_child = self._next[kind] != 0 or any(child.kind == kind for child in self._starts)
        if not has_run_such_child:
            return 0
        return self._attempt.number * _SERIES_LENGTH

    def _draw(self, kind: ChildKind) -> int:
        """Give out the next number of the running series."""
        with self._lock:
            number = self._next[kind]
            self._next[kind] = number + 1
            return number

    def _number_task(self, drawn: int, name: str, given: object) -> int:
        """Decide the number of a ``@task`` that is being scheduled. LangGraph has already ``drawn`` one for it."""
        return self._number(ChildTaskId("task", drawn), ChildTaskStart(name, given))

    def _number_subgraph(self) -> int:
        """Decide the number of the subgraph that has just started. LangGraph calls this in place of its counter."""
        return self._number(ChildTaskId("graph", self._draw("graph")), last_start.get())

    def _number(self, drawn: ChildTaskId, start: ChildTaskStart) -> int:
        """Decide the number of the child that the task is about to run: the one that was drawn, or a new one."""
        with self._lock:
            if self._attempt.task.pause is not None:
                # A call waits, as for an approval, so the task will run again. This child may be the retry of code that
                # has taken the pause for an error. If it is a sibling, it loses nothing by starting later.
                raise GraphInterrupt(self._attempt.task.pause)
            for paused, interrupts in self._attempt.paused.items():
                # The same goes for the equal of a child that has asked. Other children may ask at the same time.
                if self._is_repeat_of(paused, drawn.kind, start):
                    raise GraphInterrupt(interrupts)
            if drawn.kind == "task" and drawn.number == self._misnumbered.get(self._task_id):
                # Another ``@task``'s result is stored under this number.
                self._attempt.unrepeated.add(_UNSEEN_TASK)
            repeats_failure = any(self._is_repeat_of(each, drawn.kind, start) for each in self._attempt.unrepeated)
            needs_series = repeats_failure or self._is_for_another(drawn, start)
            child = self._begin_series(drawn) if needs_series else drawn
            self._child_starts(child, start)
            return child.number

    def _child_starts(self, child: ChildTaskId, start: ChildTaskStart) -> None:
        """Record a child under its final number."""
        attempt = self._attempt
        self._starts[child] = start
        if attempt.failed:
            # It may be a fallback. A resumed task that does not fail must not give its result to another child.
            self._requests[self._key_of(child)] = start.request()._replace(after=attempt.failures_checksum)
            self._calls.share(self._within(lambda other: other not in attempt.live), attempt.task.position)

        if child.kind == "graph":
            # Its number does not tell: the subgraphs of a ``batch()`` draw theirs whenever a thread is free.
            previous = _last_subgraph.get()
            rank = previous.number + 1 if previous and previous.among is self else 0
            self._ranks[child] = rank % _SERIES_LENGTH
            _last_subgraph.set(_NumberedSubgraph(self, child.number))
            # In a resumed run, a subgraph may rightly run no node, because its result is stored.
            if attempt.is_retry and _series_of(child) == 0 and not self._may_be_resumed:
                attempt.may_be_skipped.add(child)
        elif self._calls.has_running_call(attempt.task.position):
            # The last ``@task``s of a long list may be started when the first has already been refused.
            self._ranks[child] = self.rank_of(child._replace(number=child.number - 1)).number

        # If the runnable or tool that starts the child fails later, the child's result is lost with it.
        attempt.task.on_failure.append((running_runnable(), partial(self._fail_from_outside, child)))
        attempt.live.add(child)
        self._reach(lambda other: other == child)

    def _is_repeat_of(self, earlier: ChildTaskId, kind: ChildKind, start: ChildTaskStart) -> bool:
        """Whether an earlier child had the kind, name and input of a new one, or we don't know."""
        return earlier.kind == kind and self._starts.get(earlier, start).request() == start.request()

    def _is_for_another(self, drawn: ChildTaskId, start: ChildTaskStart) -> bool:
        """Whether the drawn number has the stored result of another child, such as a fallback that is no longer needed.

        That can happen if the task had other failures before its pause than it has now. If the names differ, the new
        child is clearly another one. If only the inputs differ, we can't tell, and fail the transaction.
        """
        stored = self._requests.get(self._key_of(drawn))
        if stored is None:
            # No child has had this number after a failure.
            return False
        recorded = _ChildRequest(*stored)
        if recorded.after == self._attempt.failures_checksum:
            # The same children have failed as before the pause, so the task is on the same path.
            return False
        if recorded.name != start.name:
            return True
        # The recorded input is empty if that child paused, and so stored no result.
        if recorded.input and recorded.input != start.request().input:
            self._stop(
                f"has run {start.name} with another input before it was resumed, after a failure that has not happened "
                "again. LangGraph may take one for the other: move the code that failed into a node of its own"
            )
        return False

    def _begin_series(self, unused: ChildTaskId) -> ChildTaskId:
        """Continue in a new series. Returns the child that replaces ``unused``, which was drawn in the old series.

        The series is derived from the failures, so a resumed task that fails in the same way gets the same numbers.
        """
        kind = unused.kind
        failures = {child for child in self._attempt.unrepeated if child.kind == kind}
        # With the unused number in its name, a series also tells how many children had begun before the failure.
        name = repr([unused, *sorted(failures)])
        series = _FIRST_AFTER_FAILURE + zlib.crc32(name.encode())
        first = series * _SERIES_LENGTH

        # The children keep their offsets in the new series.
        self._next[kind] = first + self._next[kind] % _SERIES_LENGTH
        self._attempt.unrepeated -= failures
        # Before a pause, the task may have continued from here without this failure.
        offset = unused.number % _SERIES_LENGTH
        self._replace(lambda child: child.kind == kind and child.number % _SERIES_LENGTH >= offset)
        return ChildTaskId(kind, first + offset)

    def _key_of(self, child: ChildTaskId) -> str:
        """A child's key among the stored requests."""
        return f"{self._task_id} {child.kind} {child.number}"

    # Updating the table of calls.

    def _may_continue(self, child: ChildTaskId) -> bool:
        """Whether a resumed task reaches a child if nothing fails: one in series 0, before any misnumbered task."""
        if child.kind == "task" and self._task_id in self._misnumbered:
            return child.number < self._misnumbered[self._task_id]
        return child.number < _SERIES_LENGTH

    def _within(self, is_chosen: Callable[[ChildTaskId], bool]) -> Tasks:
        """Choose the tasks within some of the children."""
        parent = self._attempt.task.position
        return lambda position: (child := child_of(parent, position)) is not None and is_chosen(child)

    def _replace(self, is_left: Callable[[ChildTaskId], bool]) -> None:
        """Let other children take the calls of some that the task will not continue, and finish their work."""
        parent = self._attempt.task.position
        self._calls.share(self._within(is_left), parent, are_replaced=True)
        self._transaction.run_state.unfinished.leave_children(parent, is_left)

    def _reach_unseen_tasks(self, count: int) -> None:
        """Reach the first ``@task``s. No callback shows that LangGraph has given a resumed task their results."""
        if not self._attempt.is_retry:
            self._reach(lambda child: child.kind == "task" and child.number < count and self._may_continue(child))

    def _reach(self, is_reached: Callable[[ChildTaskId], bool]) -> None:
        """Give back the calls of the children that the task runs, or whose stored results it uses."""
        # No code will use the result of a left-over task, so its children must not take calls away from a retry.
        taken_twice = None if self._attempt.task.is_left_over else self._calls.give_back(self._within(is_reached))
        if taken_twice:
            self._transaction.fail(
                CountermandError(
                    f"two parts of the run count on one call of {taken_twice.description}: one has made it before a "
                    "failure, and the other was taken for its retry. Give each of the two calls an argument of its own"
                )
            )

    def _fail_from_outside(self, child: ChildTaskId) -> None:
        """Record that a runnable or a tool has failed after it has run a child. Its retry runs the child again."""
        with self._lock:
            if child in self._abandoned:
                return
            self._abandoned.add(child)
            if execution := self._executions.get(child):
                # A ``@task`` keeps running after its caller has failed. Its further calls are then refused.
                execution.has_failed = True
        self.set_failed(child)
        self._calls.code_failed(self._within(lambda other: other == child))
        self._transaction.run_state.unfinished.leave_children(self._attempt.task.position, lambda other: other == child)

    def _stop_misnumbered(self) -> None:
        self._stop(
            "was resumed, retried and resumed again, and LangGraph may have mixed up the results of its @tasks: move "
            "the code that failed into a @task of its own"
        )

    def _stop(self, what_node_did: str) -> None:
        """Fail the transaction, with a message that begins with the name of the task's node."""
        node = self._attempt.task.position[-1].node
        self._transaction.fail(CountermandError(f"{node} {what_node_did}"))
