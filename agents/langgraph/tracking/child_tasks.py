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
such a child may be the next piece of work, or a fallback that a resumed task no longer needs. So the call log records
what it was asked, and no other child gets its result::

                         lookup    quote(7)    interrupt()    quote(8)
    first run            0 fails      1           pause
    resumed run             0         1                          2         gets the stored result, and runs quote(8)
    or, if quote(7)
    was a fallback          0                                    1         stops: number 1 was asked something else

One case remains. LangGraph shows a task's counters only to the callbacks of code within that task, and a stored
``@task`` has no callback. So a resumed task may use stored results, fail, and be retried, all before its counters are
found. Its first new ``@task`` then gets a wrong number, and a later resume is stopped if it may have used that number.

``deduplication/call_log.py`` explains how calls are released, claimed and held.
"""

import threading
import zlib
from collections import defaultdict
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from uuid import UUID

from langchain_core.messages import BaseMessage

from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.internals import ScratchpadCounters, running_runnable
from countermand.agents.langgraph.task_positions import SERIES_LENGTH, ChildKind, ChildTaskFingerprint, ChildTaskId
from countermand.agents.langgraph.transaction.audit_buffer import fast_digest
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.model.errors import CountermandError

_FIRST_AFTER_FAILURE = 1000
"""The series below this one are those of retries: a task's second attempt has series 1."""

_UNSEEN_TASK = ChildTaskId("task", -1)
"""Stands for a failed ``@task`` whose name and input we don't know. The next ``@task`` counts as its repeat."""


class _NumberedSubgraph(NamedTuple):
    """The number of a subgraph, and the children of the task that runs it."""

    among: "ChildTaskNumbering"
    number: int


_last_subgraph: ContextVar[_NumberedSubgraph | None] = ContextVar("last_subgraph", default=None)
"""The subgraph that the running code has started last. That subgraph's tasks inherit the value."""


class ChildTaskStart(NamedTuple):
    """The name and the input with which a ``@task`` or a runnable starts."""

    name: str
    input: object

    def request(self) -> ChildTaskFingerprint:
        """The name with a digest of the input. Hashing takes time, so this is only computed after a failure."""
        return ChildTaskFingerprint(self.name, fast_digest(self.input, default=_without_id)[-12:])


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
        paused: The children that have raised an interrupt.
        started_by: By the id of a LangChain run, the children that its code has started.
        may_be_retried: The children whose interrupt the task may have caught: see ``runnable_interrupted``.
        failed: The children that have failed.
        unrepeated: The failed children whose repeat would begin a new series. A new series empties it for its kind.
        may_be_skipped: In a retry, the subgraphs in series 0 whose first task has not started. If one returns without
            any task, LangGraph has resumed an earlier run of it in place of running it (see ``parent_returned``).
    """

    task: TaskContext
    number: int
    live: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    paused: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    started_by: defaultdict[UUID | None, set[ChildTaskId]] = field(default_factory=lambda: defaultdict(set))
    may_be_retried: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
    failed: set[ChildTaskId] = field(default_factory=set[ChildTaskId])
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

    It assigns their numbers, and tells the call log which children the task uses and which it abandons.

    Args:
        task_id: LangGraph's id of the task.
        transaction: The transaction of the task's run.
        may_be_resumed: Whether that run continues an earlier one, so that the children may have stored results.
    """

    def __init__(self, task_id: str, transaction: Transaction, *, may_be_resumed: bool) -> None:
        self._may_be_resumed = may_be_resumed
        self._task_id = task_id
        self._transaction = transaction
        self._call_log = transaction.call_log
        # A placeholder until ``begin_attempt``.
        self._attempt = _ParentTaskAttempt(TaskContext(), number=-1)
        # The next number of each kind. It is empty until we have replaced LangGraph's counters.
        self._next: dict[ChildKind, int] = {}
        self._starts: dict[ChildTaskId, ChildTaskStart] = {}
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
            # Until ``number_with`` has found LangGraph's counters, there is nothing to reset.
            for kind in self._next:
                self._next[kind] = self._first_of_attempt(kind)

            if self._attempt.is_retry:
                # A retry runs all its children again.
                self._call_log.leave_children(task.position, lambda _: True)
                return

            # A resumed task continues the children of series 0, and reaches the others only if it fails as before.
            self._call_log.leave_children(task.position, lambda child: not self._may_continue(child))
            for child in self._call_log.holding_children(task.position):
                # No callback will show that the stored result of a ``@task`` is used, so we assume that it is.
                if child.kind == "task" and self._may_continue(child):
                    self._reach(child)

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
            first_misnumbered = self._call_log.misnumbered.get(self._task_id)
            if first_misnumbered is not None and tasks_drawn > first_misnumbered:
                # LangGraph has already given out a number under which another ``@task``'s result is stored.
                self._stop_misnumbered()

            if tasks_drawn and self._attempt.is_retry:
                # The failed attempt may have used stored results, and this one has then counted on from their numbers.
                # It is too late for those, but the next ``@task`` can still begin a series.
                self._suspect_numbers = set()
                self._call_log.move_to_parent(self._attempt.task.position)
                self._attempt.unrepeated.add(_UNSEEN_TASK)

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
            if self._suspect_numbers is not None and child.series == 0:
                self._suspect_numbers.add(child.number)
                self._record_misnumbered(min(self._suspect_numbers))

    def _record_misnumbered(self, lowest: int) -> None:
        """Record the lowest number of a retry's ``@task``s, which LangGraph assigned before we had its counters."""
        if lowest > 0:
            self._call_log.misnumbered[self._task_id] = lowest
            return
        # The retry has counted from 0, so the failed attempt took no number after all.
        self._call_log.misnumbered.pop(self._task_id, None)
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

    def parent_returned(self) -> None:
        """Record that the task has returned, and fail the transaction if its result may be wrong."""
        with self._lock:
            first_unreached = [ChildTaskId(kind, number) for kind, number in self._next.items()]
        # Before a pause, the task may have run more children than now. Its result has nothing of those.
        for child in first_unreached:
            self._leave_from(child)
        attempt = self._attempt
        self._call_log.task_finished(attempt.task.position, attempt.live.copy())

        has_found_counters = bool(first_unreached)
        if self._task_id in self._call_log.misnumbered and not has_found_counters:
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

    def set_paused(self, child: ChildTaskId, *, may_be_retried: bool) -> None:
        """Record that a child has raised an interrupt. If it ``may_be_retried``, an equal child takes its place."""
        with self._lock:
            self._attempt.paused.add(child)
            if may_be_retried:
                self._attempt.may_be_retried.add(child)
            key = self._key_of(child)
            if recorded := self._call_log.requests.get(key):
                # It has no result that another child could get, so its input may differ when the task is resumed.
                self._call_log.requests[key] = recorded._replace(input="")

    def runnable_interrupted(self, run_id: UUID) -> None:
        """Record that an interrupt has ended a runnable within the task, so that its paused children may be retried.

        A paused ``@task`` alone shows no such thing. Its interrupt waits in its future, while its caller goes on and
        may start an equal sibling.
        """
        with self._lock:
            self._attempt.may_be_retried |= self._attempt.started_by[run_id]

    def subgraph_started(self, number: int, *, has_memory: bool) -> None:
        """Record the first task of a subgraph, and fail the transaction if we have cut it off from its memory.

        A subgraph with ``checkpointer=True`` keeps its memory under its number, so it finds none in a new series.
        """
        subgraph = ChildTaskId("graph", number)
        self._attempt.may_be_skipped.discard(subgraph)
        if has_memory and subgraph.series >= _FIRST_AFTER_FAILURE:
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
        return self._attempt.number * SERIES_LENGTH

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
            if drawn.kind == "task" and drawn.number == self._call_log.misnumbered.get(self._task_id):
                # Another ``@task``'s result is stored under this number.
                self._attempt.unrepeated.add(_UNSEEN_TASK)
            for paused in self._repeated_by(start, drawn.kind, self._attempt.paused & self._attempt.may_be_retried):
                # The code has caught the interrupt and tries the child again, as ``with_retry()`` does by default.
                self._abandon_paused(paused)

            repeats_failed_child = bool(self._repeated_by(start, drawn.kind, self._attempt.unrepeated))
            needs_series = repeats_failed_child or self._is_for_another(drawn, start)
            child = self._begin_series(drawn) if needs_series else drawn
            self._child_starts(child, start)
            return child.number

    def _child_starts(self, child: ChildTaskId, start: ChildTaskStart) -> None:
        """Record a child under its final number."""
        attempt = self._attempt
        self._starts[child] = start
        if attempt.failed:
            # It may be a fallback. A resumed task that does not fail must not give its result to another child.
            self._call_log.requests[self._key_of(child)] = start.request()._replace(after=attempt.failures_checksum)
            self._call_log.fallbacks.add((attempt.task.position, child))

        if child.kind == "graph":
            _last_subgraph.set(_NumberedSubgraph(self, child.number))
            # In a resumed run, a subgraph may rightly run no node, because its result is stored.
            if attempt.is_retry and child.series == 0 and not self._may_be_resumed:
                attempt.may_be_skipped.add(child)

        # If the runnable or tool that starts the child fails later, the child's result is lost with it.
        attempt.task.on_failure.append((running_runnable(), partial(self._fail_from_outside, child)))
        attempt.started_by[running_runnable()].add(child)
        self._reach(child)

    def _repeated_by(self, start: ChildTaskStart, kind: ChildKind, earlier: set[ChildTaskId]) -> list[ChildTaskId]:
        """The ``earlier`` children that a new one repeats: they had its kind, name and input, or we don't know."""
        return [
            child
            for child in earlier
            if child.kind == kind and self._starts.get(child, start).request() == start.request()
        ]

    def _is_for_another(self, drawn: ChildTaskId, start: ChildTaskStart) -> bool:
        """Whether the drawn number has the stored result of another child, such as a fallback that is no longer needed.

        That can happen if the task had other failures before its pause than it has now. If the names differ, the new
        child is clearly another one. If only the inputs differ, we can't tell, and fail the transaction.
        """
        recorded = self._call_log.requests.get(self._key_of(drawn))
        if recorded is None:
            # No child has had this number after a failure.
            return False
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
        first = series * SERIES_LENGTH

        # The children keep their offsets in the new series.
        self._next[kind] = first + self._next[kind] % SERIES_LENGTH
        self._attempt.unrepeated -= failures
        # Before a pause, the task may have continued from here without this failure.
        self._leave_from(unused)
        return ChildTaskId(kind, first + unused.offset)

    def _key_of(self, child: ChildTaskId) -> str:
        """A child's key in the call log's ``requests``."""
        return f"{self._task_id} {child.kind} {child.number}"

    # Updating the call log.

    def _may_continue(self, child: ChildTaskId) -> bool:
        """Whether a resumed task reaches a child if nothing fails: one in series 0, before any misnumbered task."""
        if child.kind == "task" and self._task_id in self._call_log.misnumbered:
            return child.number < self._call_log.misnumbered[self._task_id]
        return child.number < SERIES_LENGTH

    def _reach(self, child: ChildTaskId) -> None:
        """Record that the task runs a child or uses its stored result, so that the child claims its earlier calls."""
        task = self._attempt.task
        self._attempt.live.add(child)
        if task.is_left_over:
            # No code will use this task's result, so its children must not take calls away from a retry.
            return
        claimed_twice = self._call_log.child_reached(task.position, child)
        if claimed_twice:
            self._transaction.fail(
                CountermandError(
                    f"two parts of the run count on one call of {claimed_twice.description}: one has made it before a "
                    "failure, and the other was taken for its retry. Give each of the two calls an argument of its own"
                )
            )

    def _leave_from(self, first: ChildTaskId) -> None:
        """Release the calls of the children of one kind from the offset of ``first`` on, in any series."""
        position = self._attempt.task.position
        self._call_log.leave_children(position, lambda child: child.kind == first.kind and child.offset >= first.offset)

    def _abandon_paused(self, child: ChildTaskId) -> None:
        """Treat a paused child as failed, and release its calls, because its parent runs it again without a pause."""
        self._attempt.paused.discard(child)
        self._fail_from_outside(child)
        self._call_log.leave_children(self._attempt.task.position, lambda other: other == child)

    def _fail_from_outside(self, child: ChildTaskId) -> None:
        """Record that a runnable or a tool has failed after it has run a child. Its retry runs the child again."""
        with self._lock:
            self._abandoned.add(child)
            if execution := self._executions.get(child):
                # A ``@task`` keeps running after its caller has failed. Its further calls are then refused.
                execution.has_failed = True
        self.set_failed(child)
        self._call_log.child_failed(self._attempt.task.position, child)

    def _stop_misnumbered(self) -> None:
        self._stop(
            "was resumed, retried and resumed again, and LangGraph may have mixed up the results of its @tasks: move "
            "the code that failed into a @task of its own"
        )

    def _stop(self, what_node_did: str) -> None:
        """Fail the transaction, with a message that begins with the name of the task's node."""
        node = self._attempt.task.position[-1].node
        self._transaction.fail(CountermandError(f"{node} {what_node_did}"))
