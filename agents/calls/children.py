"""Numbers the ``@task``s and subgraphs that a task runs, so that none of them gets the stored result of another.

LangGraph stores the result of such a *child* under its number, and counts on after a failure. A resumed task counts
from 0 again, and the failure may not happen again::

                         plan    (error, retry)    plan    interrupt()    book
    first run              0                         1        pause
    resumed run            0                                                1      gets the result of plan

The booking is skipped, and the run ends without an error. So a child that *repeats* a failed one, with the same name
and input, begins another *series* of numbers. So does the retry of a task. A resumed task meets the same numbers only
if it takes the same path::

    first run              0                     1,000,000    pause
    resumed run            0                                                1      runs

Nothing has to be stored for this, so it also holds after a crash. A retry still runs all its children again, as it does
without Countermand.

Any other child keeps LangGraph's own number, and with it its stored result and a subagent's memory. After a failure,
such a child may be the next piece of work, or a fallback that a resumed task no longer needs. So the memo notes what it
was asked, and no other child gets its result::

                         lookup    quote(7)    interrupt()    quote(8)
    first run            0 fails      1           pause
    resumed run             0         1                          2         gets the stored result, and runs quote(8)
    or, if quote(7)
    was a fallback          0                                    1         stops: number 1 was asked something else

One case remains. LangGraph shows a task's counters only to the callbacks of code within that task, and a stored
``@task`` has no callback. So a resumed task may use stored results, fail, and be retried, all before its counters are
found. Its first new ``@task`` is then *misnumbered*, and a later resume is stopped if it may have used that number.
"""

import threading
import zlib
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple

from langchain_core.messages import BaseMessage

from countermand.agents.calls.langgraph_internals import Counters, running_runnable
from countermand.agents.calls.positions import SERIES_LENGTH, Child, ChildKind, Request
from countermand.agents.calls.remote import fast_digest
from countermand.agents.calls.task import Task
from countermand.agents.calls.transaction import Transaction
from countermand.saga.model.errors import CountermandError

_KINDS: tuple[ChildKind, ...] = ("task", "graph")

_FIRST_AFTER_FAILURE = 1000
"""The series below this one are those of retries: a task's second attempt has series 1."""

_NO_CHILD = Child("task", -1)
"""Names a series that no failure has begun. Every child counts as its repeat."""

_last_subgraph: "ContextVar[tuple[Children, int] | None]" = ContextVar("last_subgraph", default=None)
"""The number that the running code has drawn last for a subgraph. That subgraph's tasks inherit it."""


class Start(NamedTuple):
    """The name and the input with which a ``@task`` or a runnable starts."""

    name: str
    input: object

    def request(self) -> Request:
        """Its short form. That takes time, so it is only computed after a failure."""
        return Request(self.name, fast_digest(self.input, default=_without_id)[-12:])


def _without_id(value: object) -> object:
    """LangGraph gives ids to the messages of an input, so that its repeat would differ."""
    return (value.type, value.text) if isinstance(value, BaseMessage) else str(value)


last_start: ContextVar[Start] = ContextVar("last_start")
"""The runnable that the running code has started last. A subgraph draws its number right after its start."""


class Children:
    """The children of one task, over all its attempts in this process. Any thread may use it.

    It tells the memo which children the task reaches, and which it leaves behind.

    Args:
        task_id: LangGraph's id of the task.
        transaction: The transaction of its run.
        may_be_resumed: Whether its run continues an earlier one, so that its children may have stored results.
    """

    def __init__(self, task_id: str, transaction: Transaction, *, may_be_resumed: bool) -> None:
        self._may_be_resumed = may_be_resumed
        self._task_id = task_id
        self._transaction = transaction
        self._memo = transaction.memo
        self._attempts: list[Task] = []
        # By kind: the next number, once LangGraph's counters are replaced; and the failures since the last number.
        self._next: dict[ChildKind, int] = {}
        self._failed: dict[ChildKind, set[Child]] = {kind: set() for kind in _KINDS}
        # The children of the running attempt that have not failed, and those among them that have paused.
        self._live: set[Child] = set()
        self._paused: set[Child] = set()
        # The children of all attempts, and those of the running one that have failed.
        self._starts: dict[Child, Start] = {}
        self._failures: set[Child] = set()
        # The ``@task``s that have started, and the children around which a runnable has failed.
        self._started: dict[Child, Task] = {}
        self._abandoned: set[Child] = set()
        # The ``@task``s of series 0 that a retry has started, if its counters were found too late.
        self._counted_on: set[int] | None = None
        # The subgraphs of a retry that have LangGraph's own numbers, until their first task starts.
        self._may_be_skipped: set[Child] = set()
        self._lock = threading.RLock()

    def begin_attempt(self, attempt: Task) -> None:
        """Record that the task starts, is resumed, or is retried."""
        with self._lock:
            self._attempts.append(attempt)
            for kind in self._next:
                self._next[kind] = self._first_of_attempt(kind)
            for failed in self._failed.values():
                failed.clear()
            self._live.clear()
            self._paused.clear()
            self._failures.clear()
            self._may_be_skipped.clear()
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
            self._next = {
                "task": counters.replace("task", partial(self._draw, "task")),
                "graph": counters.replace("graph", self._number_subgraph),
            }
            counters.review_tasks(lambda number, name, given: self._number(Child("task", number), Start(name, given)))
            drawn = self._next["task"]
            if drawn > self._memo.misnumbered.get(self._task_id, drawn):
                self._stop_misnumbered()
            if drawn and len(self._attempts) > 1:
                # An earlier attempt may have used stored results, and this one has then counted on from those.
                self._counted_on = set()
                self._memo.move_to_parent(self._attempts[-1].position)
                self._failed["task"].add(_NO_CHILD)

    def task_started(self, child: Child, task: Task, start: Start) -> None:
        """Record that a ``@task`` starts. If that is its own retry, its parent has not seen it fail."""
        with self._lock:
            if child in self._abandoned:
                task.has_failed = True
            if task.is_left_over:
                return
            self._started[child] = task
            self._starts[child] = start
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
                self._failed["task"].discard(_NO_CHILD)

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
        if self._may_be_skipped & self._live:
            # In a retry, LangGraph resumes the last run of a subgraph with a memory, and drops the new input.
            self._stop("was retried, and its subgraph has run no node: run that subgraph in a node without a retry")

    def set_failed(self, child: Child) -> None:
        """Record that a child has failed, so that its repeat begins a new series."""
        with self._lock:
            self._live.discard(child)
            self._failed[child.kind].add(child)
            self._failures.add(child)

    def set_paused(self, child: Child) -> None:
        """Record that a child has raised an interrupt. It has no result that another child could get."""
        with self._lock:
            self._paused.add(child)
            if noted := self._memo.requests.get(key := self._key_of(child)):
                self._memo.requests[key] = noted._replace(input="")

    def subgraph_started(self, number: int, *, has_memory: bool) -> None:
        """Record the first task of a subgraph. One with ``checkpointer=True`` has its memory only under one number."""
        subgraph = Child("graph", number)
        self._may_be_skipped.discard(subgraph)
        if has_memory and subgraph.series >= _FIRST_AFTER_FAILURE:
            self._stop(
                "runs a subgraph with checkpointer=True after a failed one with the same name and input, so it would "
                "start without its memory: run it in a node of its own"
            )

    def _first_of_attempt(self, kind: ChildKind) -> int:
        """The first number of the running attempt. A retry that has no child to repeat keeps LangGraph's own."""
        is_first_of_kind = self._next[kind] == 0 and all(child.kind != kind for child in self._starts)
        return 0 if is_first_of_kind else (len(self._attempts) - 1) * SERIES_LENGTH

    def _draw(self, kind: ChildKind) -> int:
        """Give out the next number of the running series."""
        with self._lock:
            self._next[kind] += 1
            return self._next[kind] - 1

    def _number_subgraph(self) -> int:
        return self._number(Child("graph", self._draw("graph")), last_start.get())

    def _number(self, drawn: Child, start: Start) -> int:
        """Decide the number of the child that the task is about to run: the one that was drawn, or a new one."""
        kind = drawn.kind
        with self._lock:
            if kind == "task" and drawn.number == self._memo.misnumbered.get(self._task_id):
                self._failed[kind].add(_NO_CHILD)
            for paused in self._repeated_by(start, {child for child in self._paused if child.kind == kind}):
                # The code has caught the interrupt, as ``with_retry()`` does by default.
                self._abandon_paused(paused)
            needs_series = self._repeated_by(start, self._failed[kind]) or self._is_for_another(drawn, start)
            child = self._begin_series(drawn) if needs_series else drawn
            self._starts[child] = start
            if self._failures:
                self._memo.requests[self._key_of(child)] = start.request()._replace(after=self._failures_so_far)
            if kind == "graph":
                _last_subgraph.set((self, child.number))
                if len(self._attempts) > 1 and child.series == 0 and not self._may_be_resumed:
                    self._may_be_skipped.add(child)
            self._attempts[-1].on_failure.append((running_runnable(), partial(self._fail_from_outside, child)))
            self._reach(child)
            return child.number

    def _repeated_by(self, start: Start, children: set[Child]) -> list[Child]:
        """Those of some children that had the same name and input as a new one."""
        request = start.request() if children else None
        return [child for child in children if child not in self._starts or self._starts[child].request() == request]

    def _is_for_another(self, drawn: Child, start: Start) -> bool:
        """Whether a number was that of another child, after a failure that has not happened again.

        If only the input differs, it may also be the same child. Then the transaction fails.
        """
        noted = self._memo.requests.get(self._key_of(drawn))
        if noted is None or noted.after == self._failures_so_far:
            return False
        if noted.name == start.name and noted.input not in {"", start.request().input}:
            self._stop(
                f"has run {start.name} with another input before it was resumed, after a failure that has not happened "
                "again. LangGraph may take one for the other: move the code that failed into a node of its own"
            )
        return noted.name != start.name

    @property
    def _failures_so_far(self) -> int:
        return zlib.crc32(repr(sorted(self._failures)).encode())

    def _key_of(self, child: Child) -> str:
        return f"{self._task_id} {child.kind} {child.number}"

    def _abandon_paused(self, child: Child) -> None:
        self._paused.discard(child)
        self._fail_from_outside(child)
        self._memo.leave_children(self._attempts[-1].position, lambda other: other == child)

    def _begin_series(self, unused: Child) -> Child:
        """Go on in a new series, and return the child that takes the place of one in the old series."""
        kind = unused.kind
        # With the unused number in its name, a series also tells how many children had begun before the failure.
        name = repr([unused, *sorted(self._failed[kind])])
        first = (_FIRST_AFTER_FAILURE + zlib.crc32(name.encode())) * SERIES_LENGTH
        self._next[kind] = first + self._next[kind] % SERIES_LENGTH
        self._failed[kind].clear()
        # Before a pause, the task may have gone on from here without this failure.
        self._leave_from(unused)
        return Child(kind, first + unused.place)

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
        self._stop(
            "was resumed, retried and resumed again, and LangGraph may have mixed up the results of its @tasks: move "
            "the code that failed into a @task of its own"
        )

    def _stop(self, what_node_did: str) -> None:
        node = self._attempts[-1].position[-1].node
        self._transaction.fail(CountermandError(f"{node} {what_node_did}"))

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
