"""Which call is a repeat of which, and whether a run has accounted for all its calls.

When LangGraph runs a task again, the calls of that task and of later supersteps are *released*: the graph has forgotten
them. So are those of code that has failed. A call with the same tool and arguments claims a released one, and gets its
result. An effect that is never claimed would stay behind unnoticed, so its saga does not commit.

A task that starts again releases what descends from its earlier attempt, and nothing of a sibling. But LangGraph may
give a resumed task the stored result of a ``@task`` or a subgraph, whose calls are then not made again. So the memo
also knows which stored results *hold* a call::

    attempt 1    subgraph 0: book(seat)            held by subgraph 0
    attempt 2                                      released
                 subgraph 1000000: book(seat)      claimed, and held by both
                 interrupt()
    resumed                                        released
                 subgraph 0 returns its result     claimed by subgraph 0, without a call
"""

import threading
import uuid
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import NamedTuple, Self, cast

from pydantic import BaseModel, JsonValue

from countermand.agents.calls.entries import Entry, fingerprint_of, follows, without_alternative
from countermand.agents.calls.positions import (
    CALLED,
    DETACHED,
    Child,
    Position,
    Request,
    are_parallel,
    child_of,
    first_difference,
    is_below,
    is_handled,
    is_within,
    without_numbers,
)
from countermand.agents.calls.unfinished import Unfinished
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import CONTINUES_KEPT, DECISION, RISK, UNDECLARED, Notes, Progress, Wish
from countermand.saga.model.types import JsonObject
from countermand.tools.langchain import namesakes

_UNFINISHED = "unfinished"
"""The key of the note with the stopped agents and the waiting tasks."""


class _Returned(NamedTuple):
    """A subgraph that has reached its end, and the identities of the calls that it has made since it last started."""

    parent: Position
    graph: str
    calls: tuple[str, ...]


class _Runs(BaseModel):
    paused: list[str] = []
    shifts: dict[str, int] = {}
    resumed_by: list[str] = []
    finishes: str = ""
    replays: bool = False
    misnumbered: dict[str, int] = {}
    requests: dict[str, Request] = {}
    returned: list[_Returned] = []


class CallMemo:
    """The calls that one transaction has made, so that a repeat of a call gets its result.

    The saga keeps a copy as notes, for the process that resumes it.
    """

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.decision = Wish()
        self.continues_kept = False
        self.unfinished = Unfinished()
        self.undeclared: set[str] = set()
        self.risk = ""
        self.running_graphs: set[tuple[Position, str]] = set()
        self._runs = _Runs()
        self._failed: set[tuple[Position, str]] = set()
        self._failed_tasks: set[Position] = set()
        # By subgraph: when each of its calls had last been made, at the time of its start.
        self._made_before: dict[tuple[Position, str], dict[str, datetime]] = {}
        self._failed_children: set[tuple[Position, Child]] = set()
        self._sent: JsonObject = {}
        self._sent_entries: dict[str, tuple[object, ...]] = {}
        self._writer = uuid.uuid4().hex[:8]
        self._requests = 0
        self._unacknowledged: dict[str, tuple[int, JsonValue]] = {}
        self._lock = threading.RLock()

    @property
    def paused(self) -> list[str]:
        """The graph runs that are paused and wait to be resumed."""
        return self._runs.paused

    @property
    def resumed_by(self) -> list[str]:
        """The digests of the idempotency keys with which the transaction's runs were resumed."""
        return self._runs.resumed_by

    @property
    def finishes(self) -> str:
        """The id of the saga that stopped after its pivot and whose run this transaction completes; empty if none."""
        return self._runs.finishes

    @property
    def replays(self) -> bool:
        """Whether its run repeats one whose saga has committed."""
        return self._runs.replays

    @property
    def misnumbered(self) -> dict[str, int]:
        """By the id of a task: the first number under which its retry has stored the result of another ``@task``."""
        return self._runs.misnumbered

    @property
    def requests(self) -> dict[str, Request]:
        """What the children were asked that have followed a failure, by their parent and their number."""
        return self._runs.requests

    @property
    def is_empty(self) -> bool:
        """Whether a run that resumes this one could do without it."""
        knows_of_children = self.unfinished.waits_in_subgraph or self.misnumbered or self.requests
        return not (self.entries or self.unfinished.stops or knows_of_children)

    def load(self, progress: Progress, *, committed_in: str = "", finishes: str = "") -> None:
        """Restore the memo from the notes that a saga has kept.

        Args:
            progress: The saga's notes, and which of its calls are done.
            committed_in: The saga's id, if it has committed and its run is replayed. Only successful calls are loaded.
            finishes: The saga's id, if it stopped after its pivot and this transaction completes its run.
        """
        notes = dict(progress.notes)
        self._runs = _Runs.model_validate(notes.pop("runs", {}))
        self.decision = Wish.model_validate(notes.pop(DECISION, {}))
        self.continues_kept = bool(notes.pop(CONTINUES_KEPT, False)) and not committed_in
        unfinished = notes.pop(_UNFINISHED, {})
        self.unfinished.load({} if committed_in else unfinished)
        if unfinished and not (committed_in or finishes):
            # The saga has this note, and must hear when nothing is unfinished any more.
            self._sent[_UNFINISHED] = unfinished
        notes.pop(RISK, None)
        undeclared = cast("list[str]", notes.pop(UNDECLARED, []))
        self.undeclared.update(() if committed_in else undeclared)
        for note in notes.values():
            self._load_entry(Entry.model_validate(note), progress, committed_in=committed_in, finishes=finishes)
        if committed_in or finishes:
            self._runs.paused = []
            self._runs.finishes = finishes
        if committed_in:
            self.decision = Wish()
            self._runs.replays = True

    def _load_entry(self, entry: Entry, progress: Progress, *, committed_in: str, finishes: str) -> None:
        if entry.identity in progress.done:
            entry.expect_effect()
        elif committed_in and not (entry.committed_in and entry.done):
            # Whatever the note says: a call that was cancelled counts as done until its saga has ended.
            return
        if entry.done and not entry.committed_in:
            entry.committed_in = committed_in or finishes
        # A release may have renamed the tool, and a node that runs again must find the call under the new name.
        entry.tool = namesakes.current_name(entry.tool)
        self.entries.append(entry)

    def continue_kept(self, progress: Progress, saga_id: str) -> None:
        """Restore the memo of a run that was stopped and kept. Unlike a replay, it has to account for those calls."""
        self.load(progress, committed_in=saga_id)
        self.unfinished.load(progress.notes.get(_UNFINISHED, {}))
        self.continues_kept = True

    def offer(self, progress: Progress, saga_id: str) -> None:
        """Add the effects of a saga that another branch of the thread committed, so that equal calls reuse them."""
        known = {entry.identity for entry in self.entries}
        for entry in self.of(progress).effects():
            if entry.identity not in known and not entry.committed_in:
                self.entries.append(entry.model_copy(update={"committed_in": saga_id, "released": True, "held_by": ()}))

    @classmethod
    def of(cls, progress: Progress) -> Self:
        """Build a memo from the notes of a saga that another transaction drives, or has driven."""
        memo = cls()
        memo.load(progress)
        return memo

    @contextmanager
    def sending(self) -> Generator[Notes]:
        """Yield the unacknowledged changes to the notes, for one request to send to the saga.

        The changes count as acknowledged if the block ends without an error. Otherwise the next request includes them.
        """
        with self._lock:
            self._requests += 1
            number = self._requests
            self._unacknowledged |= {key: (number, note) for key, note in self._changes().items()}
            changes = {key: note for key, (_, note) in self._unacknowledged.items()}
        yield Notes(writer=self._writer, number=number, changes=changes)
        with self._lock:
            self._unacknowledged = {key: sent for key, sent in self._unacknowledged.items() if sent[0] > number}

    def _changes(self) -> JsonObject:
        notes: JsonObject = {"runs": self._runs.model_dump(mode="json")}
        if decision := self.decision.model_dump(exclude_defaults=True):
            notes[DECISION] = decision
        if self.continues_kept:
            notes[CONTINUES_KEPT] = True
        if (unfinished := self.unfinished.dump()) or _UNFINISHED in self._sent:
            notes[_UNFINISHED] = unfinished
        if self.undeclared:
            notes[UNDECLARED] = [*sorted(self.undeclared)]
        if self.risk or RISK in self._sent:
            notes[RISK] = self.risk
        changes = {key: note for key, note in notes.items() if self._sent.get(key) != note}
        self._sent = notes
        for entry in self.entries:
            # Comparing the fields costs far less than encoding them, which every step would do for all earlier ones.
            is_released = self._is_loose(entry) and not entry.is_refused
            state = (is_released, *vars(entry).values())
            if self._sent_entries.get(entry.identity) != state:
                self._sent_entries[entry.identity] = state
                note = entry.model_dump(mode="json", exclude_defaults=True)
                changes[entry.identity] = note | {"released": is_released}
        return changes

    def task_started(self, position: Position) -> None:
        """Record that a task starts. If it has run before, release its own calls and those of later supersteps.

        Its ``@task``s and subgraphs may continue, so ``Children`` decides about their calls.
        """
        with self._lock:
            self._failed_tasks.discard(position)
            for entry in self.entries:
                entry.release(lambda made_at: _is_replaced(made_at, by=position))
                # The refusals of a node stand, since its handler need not try them again.
                if is_handled(entry.position, by=position) and (entry.done or entry.running):
                    entry.await_repeat()

    def task_failed(self, position: Position) -> None:
        """Count the calls of a task and of its subgraphs as released, until the task is run again."""
        with self._lock:
            self._failed_tasks.add(position)
            for entry in self.entries:
                entry.drop_holders(lambda holder: holder == position)

    def task_finished(self, position: Position, live: Collection[Child]) -> None:
        """Record that a task has returned. Its result has those of its ``live`` children, and of no others."""

        def is_dead(holder: Position) -> bool:
            child = child_of(position, holder)
            if child is not None:
                return child not in live
            # Until an error handler has returned, a resumed run may go back to its node.
            return is_handled(holder, by=position)

        with self._lock:
            for entry in self.entries:
                entry.drop_holders(is_dead)
            self._runs.returned = [each for each in self._runs.returned if each.parent != position]

    def graph_returned(self, parent: Position, graph: str) -> None:
        """Record that a subgraph has reached its end, while its parent continues."""
        with self._lock:
            before = self._made_before.pop((parent, graph), {})
            calls = [
                entry.identity for entry in self._within(parent, graph) if before.get(entry.identity) != entry.made
            ]
            if calls:
                self._runs.returned.append(_Returned(parent, graph, tuple(calls)))

    def graph_started(self, parent: Position, graph: str, step: int) -> None:
        """Record the first task of a subgraph. If that had returned, the results of its last run were not stored.

        This is normal with ``durability="exit"``. The tasks alone would not show it if a release has renamed one.
        """
        with self._lock:
            entries = self._within(parent, graph)
            self._made_before[parent, graph] = {entry.identity: entry.made for entry in entries}
            for returned in [each for each in self._runs.returned if (each.parent, each.graph) == (parent, graph)]:
                self._runs.returned.remove(returned)
                for entry in entries:
                    if entry.identity in returned.calls:
                        entry.release(partial(_is_from_step, parent=parent, graph=graph, step=step))

    def leave_children(self, parent: Position, is_left: Callable[[Child], bool]) -> None:
        """Release the calls of the children that a task has left behind. Their stored results still hold them."""
        with self._lock:
            for entry in self.entries:
                child = child_of(parent, entry.position)
                if child is not None and is_left(child):
                    entry.await_repeat()
        self.unfinished.leave_children(parent, is_left)

    def holding_children(self, parent: Position) -> set[Child]:
        """The children of a task whose stored results hold calls."""
        with self._lock:
            holders = (holder for entry in self.entries for holder in entry.held_by)
            return {child for holder in holders if (child := child_of(parent, holder))}

    def move_to_parent(self, parent: Position) -> None:
        """Count the released calls of a task's children as its own, so that no new child is parallel to them."""
        with self._lock:
            for entry in self.entries:
                if entry.released and child_of(parent, entry.position):
                    entry.position = parent

    def child_reached(self, parent: Position, child: Child) -> Entry | None:
        """Give a child the calls that its stored result holds, since its parent is about to continue or use it.

        Returns:
            A call that another task has claimed meanwhile, if there is one. The graph takes that effect for two.
        """
        with self._lock:
            shared = None
            for entry in self.entries:
                holders = [holder for holder in entry.held_by if child_of(parent, holder) == child]
                if not holders:
                    continue
                if self._is_loose(entry):
                    entry.claim(holders[-1])
                elif child_of(parent, entry.position) != child:
                    shared = entry
            self._failed_children.discard((parent, child))
            return shared

    def child_failed(self, parent: Position, child: Child) -> None:
        """Count a child's calls as released, because a runnable or a tool around it has failed."""
        with self._lock:
            self._failed_children.add((parent, child))

    def graph_stopped(self, parent: Position, graph: str) -> None:
        """Record that a graph has returned early. Its stored result must not take its calls back from a retry."""
        with self._lock:
            for entry in self.entries:
                entry.drop_holders(lambda holder: is_within(holder, parent, graph))

    def set_failed(self, parent: Position, graph: str, *, failed: bool) -> None:
        """Mark a graph as failed, or clear that mark. The calls of a failed graph count as released."""
        with self._lock:
            if failed:
                self._failed.add((parent, graph))
            else:
                self._failed.discard((parent, graph))

    def stopped_by_error(self, graph: str, step: int) -> None:
        """Clear the failure marks of the tasks through which an error propagated out of the run at ``step``.

        A resumed run continues inside these tasks, so their calls must not count as released.
        """
        with self._lock:
            failed = self._failed_tasks
            last = (task for task in failed if task[0][:2] == (graph, step))
            left = {task for task in last if all(task[:depth] in failed for depth in range(1, len(task)))}
            self._failed_tasks -= left
            self._failed = {(parent, name) for parent, name in self._failed if parent not in left}
            self._failed_children = {(parent, child) for parent, child in self._failed_children if parent not in left}

    def shift(self, graph: str, *, after: int, by: int) -> None:
        """Move the calls after superstep ``after`` by ``by`` supersteps, replacing any earlier shift at that point.

        This keeps positions valid when ``update_state`` or a fork renumbers the supersteps after a checkpoint.
        """
        with self._lock:
            before = self._runs.shifts.get(f"{graph}:{after}", 0)
            self._runs.shifts[f"{graph}:{after}"] = by

            def moved(position: Position) -> Position:
                if not is_within(position, (), graph) or position[0].step <= after:
                    return position
                return (position[0]._replace(step=position[0].step + by - before), *position[1:])

            for entry in self.entries:
                entry.position = moved(entry.position)
                entry.held_by = tuple(map(moved, entry.held_by))

    def enter(
        self, position: Position, tool: str, args: JsonObject | None, *, by_model: bool, only_call: bool = False
    ) -> Entry:
        """Register a call and return its entry. A call that repeats an earlier one gets the earlier call's entry.

        Args:
            position: The position of the task that makes the call.
            tool: The tool's name.
            args: The call's arguments; None if they are invalid.
            by_model: Whether a model made the call. The calls of one model message are parallel, so none of them counts
                as a retry of another.
            only_call: Whether the task exists only to make this call. If so, an equal call from the same task is a
                middleware's retry, and gets the same entry.
        """
        with self._lock:
            fingerprint = fingerprint_of(args)
            same = [entry for entry in self.entries if (entry.tool, entry.args) == (tool, fingerprint)]
            repeated = [
                entry
                for entry in same
                if self._may_claim(entry, position) or (only_call and entry.position == position)
            ]
            if repeated:
                entry = min(repeated, key=lambda entry: _distance(entry, position))
                entry.repeat(position)
                return entry
            return self._add(position, tool, args, by_model=by_model)

    def abandon_after(self, graph: str, step: int) -> None:
        """Release the calls that ``graph`` made after superstep ``step``, since the run has none of their results."""
        self.unfinished.dismiss_waiting(graph)
        with self._lock:
            for entry in self.entries:
                entry.release(partial(_is_from_step, parent=(), graph=graph, step=step + 1))

    def add_blocked(
        self, position: Position, tool: str, args: JsonObject, *, call_id: str, refusal: str, excused: bool
    ) -> None:
        """Record a refusal for a model's call that never reached its tool, as when a middleware answers the call."""
        with self._lock:
            made = [entry for entry in self.entries if entry.tool == tool and not entry.released]
            if self._runs.replays or any(call_id in entry.call_ids for entry in made):
                return
            # A hand-written tool node passes on no ids.
            if without_id := [entry for entry in made if not entry.call_ids]:
                min(without_id, key=lambda entry: entry.args != fingerprint_of(args)).add_id(call_id)
                return
            # It may have asked for an approval before the run was paused. A retry must not claim that entry.
            asked = (entry for entry in self.entries if entry.tool == tool and not entry.done)
            entry = next((entry for entry in asked if call_id in entry.call_ids), None)
            entry = entry or self._add(position, tool, args, by_model=True)
            entry.claim(position)
            entry.add_id(call_id)
            entry.refuse(refusal)
            entry.excused = excused

    def add_left_over(self, position: Position, tool: str, args: JsonObject, refusal: str) -> None:
        """Record the refusal of a call that failed code has left running. It counts if its result is used later."""
        with self._lock:
            entry = self._add(position, tool, args, by_model=False)
            entry.refuse(refusal)
            entry.await_repeat()

    def call_in_superstep(self, position: Position, call_id: str | None) -> Entry | None:
        """The call with a model's id that was made in the same superstep as the task at ``position``."""
        parent = position[:-1]
        task = position[-1]
        for entry in self._within(parent, task.graph, from_step=task.step):
            if call_id in entry.call_ids and entry.position[len(parent)].step == task.step:
                return entry
        return None

    def has_succeeded(self, tool: str, args: JsonObject) -> bool:
        """Whether a call of a tool with these arguments has a result."""
        return any(entry.done and (entry.tool, entry.args) == (tool, fingerprint_of(args)) for entry in self.entries)

    def effects_within(self, parent: Position, graph: str) -> list[Entry]:
        """The effects of the graph with this name that the task at ``parent`` runs."""
        return [entry for entry in self.effects() if is_within(entry.position, parent, graph)]

    def effects(self) -> list[Entry]:
        """The calls that a rollback would undo, or leave in effect."""
        done = (entry for entry in self.entries if entry.done and not entry.superseded)
        return [entry for entry in done if self.continues_kept or entry.committed_in in {"", self.finishes}]

    def refused(self) -> list[Entry]:
        """The calls that are still refused, and that no alternative has replaced."""
        with self._lock:
            return [entry for entry in without_alternative(self.entries) if not entry.excused]

    def refusals(self) -> list[str]:
        """Return the refusal messages of the calls that were refused and not tried again."""
        return [entry.refusal for entry in self.entries if entry.is_refused and entry.refusal]

    def is_midway(self) -> bool:
        """Return True if a call is still running, or if a graph that has had an effect is still running.

        Either can happen when a run leaves a background job behind.
        """
        if any(entry.running for entry in self.entries):
            return True
        calls = [entry for graph in self.running_graphs.copy() for entry in self._within(*graph)]
        return any(entry.done and not entry.superseded for entry in calls)

    def objections(self) -> tuple[object, ...]:
        """Return a snapshot of everything that could prevent a commit, for comparison with another snapshot."""
        with self._lock:
            refused = [entry.identity for entry in self.entries if entry.is_refused and entry.refusal]
            return (
                self.decision.model_copy(),
                refused,
                [each.identity for each in self.lost_effects()],
                self.unfinished.stops,
                self.unfinished.waiting,
            )

    def lost_effects(self) -> list[Entry]:
        """Return the effects whose calls were released and not repeated, so that the graph has no record of them."""
        with self._lock:
            return [entry for entry in self.effects() if self._is_loose(entry)]

    def skipped_for_good(self, entry: Entry) -> Entry | None:
        """Find an earlier effect that a call may duplicate, if no rollback would undo the call.

        Say a retried node sends an email before it has repeated its payment. If it then makes another payment, the run
        has to be rolled back, but the email has passed the pivot.
        """
        if not entry.skips or not any(each.pivots for each in (entry, *self.effects())):
            return None
        return next((other for other in self.lost_effects() if other.identity in entry.skips), None)

    def reworded_by(self, entry: Entry) -> Entry | None:
        """Find a forgotten effect that a call may duplicate, since the same task has had it with the same tool.

        A retried node that adds a timestamp makes the same payment with different arguments.
        """
        for other in self.lost_effects():
            is_same_task = other.position[:1] == entry.position[:1]
            if is_same_task and other.tool == entry.tool and other.identity in entry.skips:
                return other
        return None

    def made_for_same_job(self, entry: Entry) -> Entry | None:
        """Return an equal effect that the same task has had through another subagent with the same instructions.

        The task may be trying the job again, or may want it done twice. Nothing tells these two apart.
        """
        if not entry.job:
            return None
        for other in self.effects():
            is_equal = (other.tool, other.args, other.job) == (entry.tool, entry.args, entry.job)
            if is_equal and not self._is_loose(other) and _are_in_other_children(entry.position, other.position):
                return other
        return None

    def _add(self, position: Position, tool: str, args: JsonObject | None, *, by_model: bool) -> Entry:
        fingerprint = fingerprint_of(args)
        # The same in two processes that resume the same checkpoint.
        identity = digest([repr(position), tool, fingerprint])[-24:]
        while any(entry.identity == identity for entry in self.entries):
            identity = digest(identity)[-24:]
        values = {name: fingerprint_of({name: value})[-8:] for name, value in (args or {}).items()}
        entry = Entry(
            identity=identity,
            position=position,
            tool=tool,
            args=fingerprint,
            values=values,
            made=datetime.now(UTC),
            running=True,
        )
        entry.claim(position)
        refused = (other for other in self.entries if other.is_refused and other.tool == tool)
        tries = [other for other in refused if follows(entry, other, by_model=by_model)]
        # It is the second try of one call at most: with the same arguments, or else with invalid ones.
        if first_tries := [other for other in tries if other.args in {fingerprint, ""}]:
            max(first_tries, key=lambda other: other.args).supersede()
        entry.after = tuple(other.identity for other in tries if other.is_refused)
        entry.skips = tuple(
            other.identity for other in self.lost_effects() if not are_parallel(position, other.position)
        )
        self.entries.append(entry)
        return entry

    def _within(self, parent: Position, graph: str, from_step: float = -inf) -> list[Entry]:
        depth = len(parent)
        late = (each for each in self.entries if len(each.position) > depth and each.position[depth].step >= from_step)
        return [entry for entry in late if is_within(entry.position, parent, graph)]

    def _is_loose(self, entry: Entry) -> bool:
        """Whether a call is released, or belongs to code that has failed."""
        position = entry.position
        return (
            entry.released
            or any(is_within(position, *graph) for graph in self._failed)
            or any(is_below(position, task) for task in self._failed_tasks)
            or any(child_of(parent, position) == child for parent, child in self._failed_children)
        )

    def _may_claim(self, entry: Entry, position: Position) -> bool:
        """Whether the task at a position may take a call over. A parallel branch may still come back for its own."""
        for holder in entry.held_by:
            apart = first_difference(position, holder)
            # Nothing shows whether two ``@task``s run at once, or one in place of the other.
            if apart and apart[0].graph != CALLED and are_parallel(position, holder):
                return False
        return self._is_loose(entry)


def _is_replaced(made_at: Position, *, by: Position) -> bool:
    """Whether the start of the task at ``by`` shows that the graph has lost the result of the task at ``made_at``."""
    parent = by[:-1]
    task = by[-1]
    if not is_within(made_at, parent, task.graph):
        return False
    level, *below = made_at[len(parent) :]
    if level == task:
        return not below or below[0].graph.startswith(DETACHED)
    return level.step > task.step or level.handles(task)


def _is_from_step(made_at: Position, *, parent: Position, graph: str, step: int) -> bool:
    """Whether a task belongs to this superstep of a graph, or to a later one."""
    return is_within(made_at, parent, graph) and made_at[len(parent)].step >= step


def _distance(entry: Entry, position: Position) -> tuple[bool, ...]:
    """Orders the calls that a task could claim: any before a refused one; its own first, also from another series."""
    was_refused = bool(entry.refusal) and not entry.done
    return was_refused, entry.position != position, without_numbers(entry.position) != without_numbers(position)


def _are_in_other_children(one: Position, other: Position) -> bool:
    """Whether two tasks belong to different children of one task."""
    apart = first_difference(one, other)
    if apart is None or one[0] != other[0]:
        return False
    return apart[0].graph != apart[1].graph or apart[0].graph == CALLED
