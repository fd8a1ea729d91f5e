"""Numbers the ``@task``s and subgraphs that a task runs, so that none of them gets the stored result of another.

LangGraph stores the result of such a *child* under its number, and counts on after a failure. A resumed task counts
from 0 again, and the failure may not happen again::

                         plan    (error, retry)    plan    interrupt()    book
    first run              0                         1        pause
    resumed run            0                                                1      gets the result of plan

The booking is skipped, and the run ends without an error. So after a failure, children are numbered in another
*series*. The failure names the series, so a resumed task meets the same numbers only if it takes the same path::

    first run              0                     1,000,000    pause
    resumed run            0                                                1      runs

Nothing has to be stored for this, so it also holds after a crash. A retry still runs all its children again, as it does
without Countermand. A run without a failure keeps LangGraph's own numbers.

One case remains. LangGraph shows a task's counters only to the callbacks of code within that task, and a stored
``@task`` has no callback. So a resumed task may use stored results, fail, and be retried, all before its counters are
found. Its first new ``@task`` is then *misnumbered*, and a later resume is stopped if it may have used that number.
"""

import threading
import zlib
from contextvars import ContextVar
from functools import partial

from countermand.agents.calls.langgraph_internals import Counters, running_runnable
from countermand.agents.calls.positions import SERIES_LENGTH, Child, ChildKind
from countermand.agents.calls.step import Task
from countermand.agents.calls.transaction import Transaction
from countermand.saga.model.errors import CountermandError

_KINDS: tuple[ChildKind, ...] = ("task", "graph")

_FIRST_AFTER_FAILURE = 1000
"""The series below this one are those of retries: a task's second attempt has series 1."""

_NO_CHILD = Child("task", -1)
"""Names a series that no failure has begun."""

_last_subgraph: "ContextVar[tuple[Children, int] | None]" = ContextVar("last_subgraph", default=None)
"""The number that the running code has drawn last for a subgraph. That subgraph's tasks inherit it."""


class Children:
    """The children of one task, over all its attempts in this process. Any thread may use it.

    It tells the memo which children the task reaches, and which it leaves behind.
    """

    def __init__(self, task_id: str, transaction: Transaction) -> None:
        self._task_id = task_id
        self._transaction = transaction
        self._memo = transaction.memo
        self._attempts: list[Task] = []
        # By kind: the next number, once LangGraph's counters are replaced; and the failures since the last number.
        self._next: dict[ChildKind, int] = {}
        self._failed: dict[ChildKind, set[Child]] = {kind: set() for kind in _KINDS}
        # The children of the running attempt that have not failed.
        self._live: set[Child] = set()
        # The ``@task``s that have started, and the children around which a runnable has failed.
        self._started: dict[Child, Task] = {}
        self._abandoned: set[Child] = set()
        # The ``@task``s of series 0 that a retry has started, if its counters were found too late.
        self._counted_on: set[int] | None = None
        self._lock = threading.RLock()

    def begin_attempt(self, attempt: Task) -> None:
        """Record that the task starts, is resumed, or is retried."""
        with self._lock:
            self._attempts.append(attempt)
            for kind in self._next:
                self._next[kind] = self._first_of_attempt
            for failed in self._failed.values():
                failed.clear()
            self._live.clear()
            is_retry = len(self._attempts) > 1
            # A retry runs all its children again. A resumed task continues those of series 0.
            self._memo.leave_children(attempt.position, lambda child: is_retry or not self._may_continue(child))
            for child in () if is_retry else self._memo.holding_children(attempt.position):
                # No callback will show that the stored result of a ``@task`` is used.
                if child.kind == "task" and self._may_continue(child):
                    self._reach(child)

    def number_with(self, counters: Counters) -> None:
        """Replace LangGraph's counters, unless that is done. This is in time for any subgraph, but for no ``@task``."""
        with self._lock:
            if self._next:
                return
            self._next = {kind: counters.replace(kind, partial(self._draw, kind)) for kind in _KINDS}
            drawn = self._next["task"]
            if drawn > self._memo.misnumbered.get(self._task_id, drawn):
                self._stop_misnumbered()
            if len(self._attempts) == 1:
                return
            self._next["graph"] = self._first_of_attempt
            if drawn:
                # An earlier attempt may have used stored results, and this one has then counted on from those.
                self._counted_on = set()
                self._memo.move_to_parent(self._attempts[-1].position)
                self._failed["task"].add(_NO_CHILD)
            else:
                self._next["task"] = self._first_of_attempt

    def task_started(self, child: Child, task: Task) -> None:
        """Record that a ``@task`` starts. If that is its own retry, its parent has not seen it fail."""
        with self._lock:
            if child in self._abandoned:
                task.has_failed = True
            if task.is_left_over:
                return
            self._started[child] = task
            self._live.add(child)
            for failed in self._failed.values():
                failed.discard(child)
            if self._counted_on is None or child.series != 0:
                return
            self._counted_on.add(child.number)
            self._memo.misnumbered[self._task_id] = min(self._counted_on)
            if 0 in self._counted_on:
                # No earlier attempt has taken a number after all.
                del self._memo.misnumbered[self._task_id]

    @property
    def subgraphs(self) -> list[int]:
        """The numbers of the running attempt's subgraphs, except those that have failed."""
        with self._lock:
            return [child.number for child in self._live if child.kind == "graph"]

    def number_of_running_subgraph(self) -> int:
        """Call it from a callback of a subgraph's task, if that task's id does not tell the subgraph's number."""
        parent, number = _last_subgraph.get() or (None, 0)
        return number if parent is self else 0

    def parent_returned(self) -> None:
        """Record that the task has returned. Its result has nothing of the children that it has not reached."""
        with self._lock:
            unused = [Child(kind, number) for kind, number in self._next.items()]
        for child in unused:
            self._leave_from(child)
        self._memo.task_finished(self._attempts[-1].position, self._live.copy())
        if not unused and self._task_id in self._memo.misnumbered:
            self._stop_misnumbered()

    def set_failed(self, child: Child) -> None:
        """Record that a child has failed, so that the next children get a new series."""
        with self._lock:
            self._live.discard(child)
            for failed in self._failed.values():
                failed.add(child)

    @property
    def _first_of_attempt(self) -> int:
        return (len(self._attempts) - 1) * SERIES_LENGTH

    def _draw(self, kind: ChildKind) -> int:
        """Give LangGraph the number of the child that the task is about to run."""
        with self._lock:
            if kind == "task" and self._next[kind] == self._memo.misnumbered.get(self._task_id):
                self._failed[kind].add(_NO_CHILD)
            if self._failed[kind]:
                self._begin_series(kind)
            child = Child(kind, self._next[kind])
            self._next[kind] += 1
            if kind == "graph":
                _last_subgraph.set((self, child.number))
            self._attempts[-1].on_failure.append((running_runnable(), partial(self._fail_from_outside, child)))
            self._reach(child)
            return child.number

    def _begin_series(self, kind: ChildKind) -> None:
        unused = Child(kind, self._next[kind])
        # With the unused number in its name, a series also tells how many children had begun before the failure.
        name = repr([unused, *sorted(self._failed[kind])])
        series = _FIRST_AFTER_FAILURE + zlib.crc32(name.encode())
        self._next[kind] = series * SERIES_LENGTH + unused.place
        self._failed[kind].clear()
        # Before a pause, the task may have gone on from here without this failure.
        self._leave_from(unused)

    def _leave_from(self, first: Child) -> None:
        position = self._attempts[-1].position
        self._memo.leave_children(position, lambda child: child.kind == first.kind and child.place >= first.place)

    def _may_continue(self, child: Child) -> bool:
        """Whether a resumed task reaches a child, unless one of its earlier children fails."""
        first_misnumbered = self._memo.misnumbered.get(self._task_id, SERIES_LENGTH)
        return child.number < (first_misnumbered if child.kind == "task" else SERIES_LENGTH)

    def _fail_from_outside(self, child: Child) -> None:
        """Record that a runnable or a tool has failed after it has run a child. Its retry runs the child again."""
        with self._lock:
            self._abandoned.add(child)
            if task := self._started.get(child):
                task.has_failed = True
        self.set_failed(child)
        self._memo.child_failed(self._attempts[-1].position, child)

    def _stop_misnumbered(self) -> None:
        node = self._attempts[-1].position[-1].node
        self._transaction.fail(
            CountermandError(
                f"{node} was resumed, retried and resumed again, and LangGraph may have mixed up the results of its "
                "@tasks: move the code that failed into a @task of its own"
            )
        )

    def _reach(self, child: Child) -> None:
        attempt = self._attempts[-1]
        self._live.add(child)
        if not attempt.is_left_over and (shared := self._memo.child_reached(attempt.position, child)):
            self._transaction.fail(
                CountermandError(
                    f"two parts of the run count on one call of {shared.shown}: one has made it before a failure, and "
                    "the other was taken for its retry. Give each of the two calls an argument of its own"
                )
            )
