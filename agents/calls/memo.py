"""Decides which call is a repeat of which, and whether a run has accounted for all its calls.

LangGraph runs a node again after an error, an interrupt or a crash, and the node then makes its calls again. They must
not have their effects twice. But two equal calls may also be meant as two. So the memo follows the run's tasks::

    attempt 1    charge(5)      done
                 error          the call is *released*: the graph no longer has its result
    attempt 2    charge(5)      *claims* the released call, and gets its result
                 charge(5)      finds no released call, and so is a second charge

A call is released when its task starts again, when an earlier superstep does, or when the code around it fails. A
released effect that is never claimed is *lost*. It would stay behind unnoticed, so its saga does not commit.

A task that starts again releases what descends from its earlier attempt, and nothing of a sibling. But LangGraph may
give a resumed task the stored result of a *child*, that is a ``@task`` or a subgraph, whose calls are then not made
again. So the memo also knows which stored results *hold* a call (``children.py`` explains the numbers)::

    attempt 1    subgraph 0: book(seat)            held by subgraph 0
    attempt 2                                      released
                 subgraph 1000000: book(seat)      claimed, and held by both
                 interrupt()
    resumed                                        released
                 subgraph 0 returns its result     claimed by subgraph 0, without a call

An *effect* is a call that is done and is no read. A saga is *strict* with the default ``rollback="on_refusal"``.
A graph is named by two values throughout: ``parent``, the position of the task that runs it, and ``graph``, its name.
"""

import threading
from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple, Self, cast

from pydantic import BaseModel

from countermand.agents.calls.entries import (
    CallSite,
    Entry,
    claim_order,
    digests_by_name,
    fingerprint_of,
    first_try_among,
    follows,
)
from countermand.agents.calls.failed_code import FailedCode
from countermand.agents.calls.notes import NoteSender
from countermand.agents.calls.positions import (
    CALLED,
    Child,
    Position,
    Request,
    are_parallel,
    child_of,
    common_parent,
    first_difference,
    is_from_step,
    is_handled,
    is_replaced,
    is_within,
)
from countermand.agents.calls.refusals import unresolved_refusals
from countermand.agents.calls.unfinished import Unfinished
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import CONTINUES_KEPT, DECISION, RISK, UNDECLARED, Notes, Progress, Wish
from countermand.saga.model.types import JsonObject
from countermand.tools import name_index

_RUNS = "runs"
"""The key of the note about the transaction's graph runs."""

_UNFINISHED = "unfinished"
"""The key of the note with the stopped agents and the waiting tasks."""


class _Returned(NamedTuple):
    """A subgraph that has reached its end, and the identities of the calls that it has made since it last started."""

    parent: Position
    graph: str
    calls: tuple[str, ...]


class _Runs(BaseModel):
    """The note about a transaction's graph runs. The properties of ``CallMemo`` describe the other fields.

    Attributes:
        shifts: The latest argument ``by`` of ``CallMemo.shift``, for each graph and superstep.
        returned: The subgraphs that have reached their end while their parent task has not.
    """

    paused: list[str] = []
    shifts: dict[str, int] = {}
    resumed_by: list[str] = []
    finishes: str = ""
    replays: bool = False
    misnumbered: dict[str, int] = {}
    requests: dict[str, Request] = {}
    returned: list[_Returned] = []


class CallMemo:
    """The calls that one transaction has made, so that a repeat of a call gets its result. Any thread may use it.

    The saga keeps a copy as notes, for the process that resumes the run.

    Attributes:
        entries: The calls, in the order in which they were first made.
        decision: How the agent, or the user's ``check`` function, wants the saga to end.
        continues_kept: Whether the run was stopped before, and an earlier saga has kept its calls.
        unfinished: The agents that have stopped early, and the tasks that wait.
        undeclared: The names of the tools that have run outside the saga.
        risk: For a served run, why no other run could safely continue from its checkpoint.
        running_graphs: The graphs that have started and not ended.
        fallbacks: The children that their parent task has called after another of its children had failed.
    """

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.decision = Wish()
        self.continues_kept = False
        self.unfinished = Unfinished()
        self.undeclared: set[str] = set()
        self.risk = ""
        self.running_graphs: set[tuple[Position, str]] = set()
        self.fallbacks: set[tuple[Position, Child]] = set()
        self._runs = _Runs()
        # The identities of the calls whose results the graph has dropped, until the saga knows that.
        self._unsent_drops: set[str] = set()
        self._failed = FailedCode()
        # For each running subgraph: the ``made`` of its calls at its start. A call that it repeats gets a newer one.
        self._made_at_start: dict[tuple[Position, str], dict[str, datetime]] = {}
        # The identities of the calls that were released because a subgraph that had returned has started again.
        self._in_restarted_graph: set[str] = set()
        self._sender = NoteSender()
        self._lock = threading.RLock()

    @property
    def paused(self) -> list[str]:
        """The names of the graph runs that are paused and wait to be resumed."""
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
        """Whether the run starts from a checkpoint of a run whose saga has committed."""
        return self._runs.replays

    @property
    def misnumbered(self) -> dict[str, int]:
        """By the id of a task: the first number under which its retry has stored the result of another ``@task``."""
        return self._runs.misnumbered

    @property
    def requests(self) -> dict[str, Request]:
        """The name and input of each child that has run after a failure, by its parent and its number."""
        return self._runs.requests

    @property
    def is_empty(self) -> bool:
        """Whether the memo has nothing that a run would need which resumes this one."""
        # Even without any call, these keep a resumed task from skipping a child, or from getting another's result.
        knows_of_children = self.unfinished.waits_in_subgraph or self.misnumbered or self.requests
        return not (self.entries or self.unfinished.stops or knows_of_children)

    @property
    def has_unsent_drops(self) -> bool:
        """Whether the graph has dropped a result, and the saga's notes don't say so yet."""
        return bool(self._unsent_drops)

    # Reading and writing the saga's notes.

    def load(self, progress: Progress, *, committed_in: str = "", finishes: str = "") -> None:
        """Restore the memo from the notes that a saga has kept.

        Args:
            progress: The saga's notes, and which of its calls are done.
            committed_in: The saga's id, if it has committed and its run is replayed. Only successful calls are loaded.
            finishes: The saga's id, if it stopped after its pivot and this transaction completes its run.
        """
        notes = dict(progress.notes)
        self._runs = _Runs.model_validate(notes.pop(_RUNS, {}))
        decision = Wish.model_validate(notes.pop(DECISION, {}))
        continues_kept = bool(notes.pop(CONTINUES_KEPT, False))
        unfinished = notes.pop(_UNFINISHED, {})
        undeclared = cast("list[str]", notes.pop(UNDECLARED, []))
        notes.pop(RISK, None)  # Only a served turn's workflow reads this note. It must not be taken for a call below.

        if committed_in:
            # A replay reuses the results of that saga, but is judged by what it does itself.
            self._runs.replays = True
            self.decision = Wish()
            self.continues_kept = False
            self.unfinished.load({})
        else:
            self.decision = decision
            self.continues_kept = continues_kept
            self.unfinished.load(unfinished)
            self.undeclared.update(undeclared)

        saga_has_ended = bool(committed_in or finishes)
        if saga_has_ended:
            self._runs.paused = []
            self._runs.finishes = finishes
        elif unfinished:
            # We continue the saga that has this note. It must get an empty note once nothing is unfinished any more.
            self._sender.assume_sent(_UNFINISHED, unfinished)

        # Each of the remaining notes is a call.
        for note in notes.values():
            self._load_entry(Entry.model_validate(note), progress, committed_in=committed_in, finishes=finishes)

    def _load_entry(self, entry: Entry, progress: Progress, *, committed_in: str, finishes: str) -> None:
        """Add a call from the notes. The saga knows better than the note whether the call has had its effect."""
        # The saga of these notes has itself only reused the call's result, and so does not list the call as done.
        is_done_in_earlier_saga = bool(entry.committed_in) and entry.done
        if entry.identity in progress.done:
            # The note was sent with the call's request, and so may not have its outcome.
            entry.expect_effect()
        elif committed_in and not is_done_in_earlier_saga:
            # The saga has committed without this call. Its note may still say "done", as after a cancellation.
            return

        if entry.done and not entry.committed_in:
            # If that saga has ended, a repeat has to get the result from there, and not from this transaction's saga.
            entry.committed_in = committed_in or finishes
        # A release may have renamed the tool, and a node that runs again must find the call under the new name.
        entry.tool = name_index.current_name(entry.tool)
        self.entries.append(entry)

    def continue_kept(self, progress: Progress, saga_id: str) -> None:
        """Restore the memo of a run that was stopped with its effects kept.

        Unlike a replay, the new run has to account for those effects, and to finish what was unfinished.
        """
        self.load(progress, committed_in=saga_id)
        self.unfinished.load(progress.notes.get(_UNFINISHED, {}))
        self.continues_kept = True

    def offer(self, progress: Progress, saga_id: str) -> None:
        """Add the effects of a saga that another branch of the thread committed, so that equal calls reuse them."""
        # Being released lets an equal call claim them. If none does, they are not lost: ``effects`` leaves them out.
        known = {entry.identity for entry in self.entries}
        for entry in self.of(progress).effects():
            is_own_effect = not entry.committed_in
            if entry.identity not in known and is_own_effect:
                offered = {"committed_in": saga_id, "released": True, "held_by": (), "rewound_depth": 0}
                self.entries.append(entry.model_copy(update=offered))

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
            changes = self._sender.take_changed(self._notes_on_runs()) | self._notes_on_changed_calls()
            notes = self._sender.for_next_request(changes)
            drops = self._unsent_drops.copy()
        yield notes
        with self._lock:
            self._unsent_drops -= drops
            self._sender.acknowledge(notes.number)

    def _notes_on_runs(self) -> JsonObject:
        """All notes but those of the calls. An empty note is left out, unless it has to replace an earlier one."""
        notes: JsonObject = {_RUNS: self._runs.model_dump(mode="json")}
        if decision := self.decision.model_dump(exclude_defaults=True):
            notes[DECISION] = decision
        if self.continues_kept:
            notes[CONTINUES_KEPT] = True
        unfinished = self.unfinished.dump()
        if unfinished or self._sender.has_sent(_UNFINISHED):
            notes[_UNFINISHED] = unfinished
        if self.undeclared:
            notes[UNDECLARED] = [*sorted(self.undeclared)]
        if self.risk or self._sender.has_sent(RISK):
            notes[RISK] = self.risk
        return notes

    def _notes_on_changed_calls(self) -> JsonObject:
        """The notes of the calls that have changed since the last request, by their identities."""
        notes: JsonObject = {}
        for entry in self.entries:
            # The notes lack ``FailedCode``, so its calls are saved as released, except refusals: those still count.
            is_released = self.counts_as_released(entry) and not entry.is_refused
            # Comparing the fields costs far less than encoding them, which every step would do for all earlier ones.
            fields = (is_released, *vars(entry).values())
            if self._sender.take_if_changed(entry.identity, fields):
                note = entry.model_dump(mode="json", exclude_defaults=True)
                notes[entry.identity] = note | {"released": is_released}
        return notes

    # What happens to tasks and graphs.

    def task_started(self, position: Position) -> None:
        """Record that a task starts. If it has run before, release its own calls and those of later supersteps.

        Its ``@task``s and subgraphs may continue, so ``Children`` decides about their calls.
        """
        with self._lock:
            self._failed.tasks.discard(position)
            task = position[-1]
            for entry in self.entries:
                entry.rewind(position[:-1], task.graph, task.step + 1)
                entry.release(lambda made_at: is_replaced(made_at, by=position))
                # An error handler takes the place of its failed node, and may claim that node's effects. The node's
                # refusals remain refusals, since the handler need not try them again. The calls keep their holders,
                # which ``release`` would drop: until the handler returns, a resumed run may go back to the node.
                may_have_effect = entry.done or entry.running
                if may_have_effect and is_handled(entry.position, by=position):
                    entry.await_repeat()

    def task_failed(self, position: Position) -> None:
        """Count the calls of a task and of its subgraphs as released, until the task is run again."""
        with self._lock:
            self._failed.tasks.add(position)
            for entry in self.entries:
                # A failed task stores no result.
                entry.drop_holders(lambda holder: holder == position)

    def task_finished(self, position: Position, live: Collection[Child]) -> None:
        """Record that a task has returned. Its result includes the results of its ``live`` children, and no others.

        The task will not run again. So the stored results of its other children are never used, and hold no calls.
        """

        def is_never_used(holder: Position) -> bool:
            child = child_of(position, holder)
            if child is not None:
                return child not in live
            # If the task is an error handler, a resumed run could go back to its failed node until now.
            return is_handled(holder, by=position)

        with self._lock:
            for entry in self.entries:
                entry.drop_holders(is_never_used)
            self._runs.returned = [returned for returned in self._runs.returned if returned.parent != position]

    def graph_started(self, parent: Position, graph: str, step: int) -> None:
        """Record that a subgraph starts at a superstep. If it had already returned once, release the calls of that run.

        A subgraph that has returned starts again only if its results were not stored, as with ``durability="exit"``.
        ``task_started`` alone would miss those calls if a release has renamed their node meanwhile.
        """
        with self._lock:
            entries = self.calls_within(parent, graph)
            self._made_at_start[parent, graph] = {entry.identity: entry.made for entry in entries}

            earlier_runs = [run for run in self._runs.returned if run.parent == parent and run.graph == graph]
            for run in earlier_runs:
                self._runs.returned.remove(run)
                for entry in entries:
                    if entry.identity in run.calls:
                        if not entry.released:
                            self._in_restarted_graph.add(entry.identity)
                        entry.rewind(parent, graph, step)

            # An agent within such a subgraph has stored its results if it has handed off, and continues after them.
            for entry in entries:
                is_in_checkpoint = entry.position[len(parent)].step < step
                if is_in_checkpoint and entry.identity in self._in_restarted_graph:
                    self._in_restarted_graph.remove(entry.identity)
                    entry.claim(entry.position)

    def graph_returned(self, parent: Position, graph: str) -> None:
        """Record that a subgraph has reached its end, and which calls it has made since ``graph_started``."""
        with self._lock:
            made_at_start = self._made_at_start.pop((parent, graph), {})
            entries = self.calls_within(parent, graph)
            made_since = tuple(entry.identity for entry in entries if entry.made != made_at_start.get(entry.identity))
            if made_since:
                self._runs.returned.append(_Returned(parent, graph, made_since))

    def graph_stopped(self, parent: Position, graph: str) -> None:
        """Record that a graph has returned before its work was done, so that its stored result holds no calls.

        If a cut-off subagent is run again, the second run claims its calls. A resume must not return them to the first.
        """
        with self._lock:
            for entry in self.entries:
                entry.drop_holders(lambda holder: is_within(holder, parent, graph))

    def result_dropped(self, entry: Entry) -> None:
        """Release a call whose result nothing in the run has read, although nothing has failed."""
        with self._lock:
            entry.dropped = True
            entry.abandon()
            self._unsent_drops.add(entry.identity)

    def result_not_passed_on(self, entry: Entry, agent: Position) -> None:
        """Record that the agent at a position has handed off without a call's result. A repeat gets that result."""
        with self._lock:
            team = (agent[:-1], agent[-1].graph)
            if team not in entry.missing_in:
                entry.missing_in = (*entry.missing_in, team)
            self._unsent_drops.add(entry.identity)

    def set_failed(self, parent: Position, graph: str, *, failed: bool) -> None:
        """Mark a graph as failed, or clear that mark. The calls of a failed graph count as released."""
        with self._lock:
            if failed:
                self._failed.graphs.add((parent, graph))
            else:
                self._failed.graphs.discard((parent, graph))

    def stopped_by_error(self, graph: str, step: int) -> None:
        """Record that an error has ended the run at ``step``, and clear the marks of the tasks that it passed through.

        A resumed run continues inside these tasks, so their calls must not count as released.
        """
        with self._lock:
            self._failed.clear_path_of_error(graph, step)

    def abandon_after(self, graph: str, step: int) -> None:
        """Release the calls that ``graph`` made after superstep ``step``, since the run has none of their results."""
        self.unfinished.dismiss_waiting(graph)
        with self._lock:
            for entry in self.entries:
                entry.rewind((), graph, step + 1)

    def shift(self, graph: str, *, after: int, by: int) -> None:
        """Move the calls after superstep ``after`` by ``by`` supersteps, replacing any earlier shift at that point.

        ``update_state`` and a fork each take up a superstep. Say a node has charged in superstep 3 and paused, and the
        state is then updated. The node runs again in superstep 4, so its charge has to move there too.
        """
        with self._lock:
            point = f"{graph}:{after}"
            distance = by - self._runs.shifts.get(point, 0)
            self._runs.shifts[point] = by

            def moved(position: Position) -> Position:
                if not is_from_step(position, parent=(), graph=graph, step=after + 1):
                    return position
                outermost = position[0]
                return (outermost._replace(step=outermost.step + distance), *position[1:])

            for entry in self.entries:
                entry.position = moved(entry.position)
                entry.held_by = tuple(moved(holder) for holder in entry.held_by)

    # What happens to a task's children, as ``Children`` reports it.

    def leave_children(self, parent: Position, is_left: Callable[[Child], bool]) -> None:
        """Release the calls of the children that a task will not continue, so that their successors can claim them.

        The stored results of those children still hold the calls, in case a resumed task comes back to them.
        """
        with self._lock:
            for entry in self.entries:
                child = child_of(parent, entry.position)
                if child is not None and is_left(child):
                    entry.await_repeat()
        self.unfinished.leave_children(parent, is_left)

    def holding_children(self, parent: Position) -> set[Child]:
        """The children of a task whose stored results hold calls."""
        children: set[Child] = set()
        with self._lock:
            for entry in self.entries:
                for holder in entry.held_by:
                    if child := child_of(parent, holder):
                        children.add(child)
        return children

    def move_to_parent(self, parent: Position) -> None:
        """Count the released calls of a task's children as the task's own.

        Use this if a retry's ``@task``s have numbers in the same series as those of the failed attempt. The old calls
        would otherwise look parallel to the new ones, although they came before.
        """
        with self._lock:
            for entry in self.entries:
                if entry.released and child_of(parent, entry.position):
                    entry.position = parent

    def child_reached(self, parent: Position, child: Child) -> Entry | None:
        """Let a child claim the calls that its stored result holds, since its parent is about to use that result.

        Returns:
            One of those calls that another task has claimed meanwhile, if there is any. The graph would then count
            two effects where there is one.
        """
        with self._lock:
            claimed_twice = None
            for entry in self.entries:
                holders = [holder for holder in entry.held_by if child_of(parent, holder) == child]
                if not holders:
                    continue
                if self.counts_as_released(entry):
                    entry.claim(holders[-1])  # The child's task that has made the call last.
                elif child_of(parent, entry.position) != child:
                    claimed_twice = entry
            self._failed.children.discard((parent, child))
            return claimed_twice

    def child_failed(self, parent: Position, child: Child) -> None:
        """Count a child's calls as released, because a runnable or a tool around it has failed."""
        with self._lock:
            self._failed.children.add((parent, child))

    # Adding calls.

    def enter(self, site: CallSite, tool: str, args: JsonObject | None) -> Entry:
        """Register a call and return its entry. A call that repeats an earlier one gets the earlier call's entry.

        Args:
            site: Where the call is made.
            tool: The tool's name.
            args: The call's arguments; None if they are invalid.
        """
        with self._lock:
            fingerprint = fingerprint_of(args)
            equal = [entry for entry in self.entries if entry.tool == tool and entry.args == fingerprint]
            candidates = [entry for entry in equal if self._may_claim(entry, site)]
            if not candidates:
                return self._add(site, tool, args)
            entry = min(candidates, key=lambda candidate: claim_order(candidate, site))
            entry.repeat(site)
            self._in_restarted_graph.discard(entry.identity)
            return entry

    def _may_claim(self, entry: Entry, site: CallSite) -> bool:
        """Whether a call with the same tool and arguments counts as a repeat of an earlier call."""
        is_retry_by_middleware = site.only_call and entry.position == site.position
        if is_retry_by_middleware:
            return True
        if self._belongs_to_parallel_task(entry, site.position):
            return False
        # An injected argument may name another passenger, or merely be a newer token. In the second case, a new call
        # would double a committed effect, or ask for its approval forever. So ``check_state`` stops such a run.
        awaits_approval = entry.question is not None and not entry.done
        if entry.has_other_injected(site) and not (entry.committed_in or awaits_approval):
            return False
        # With other instructions, the model may mean a second effect. ``duplicates.py`` refuses that call.
        is_unaware_repeat = entry.is_hidden_from(site) and site.job == entry.job
        return is_unaware_repeat or self.counts_as_released(entry)

    def _belongs_to_parallel_task(self, entry: Entry, position: Position) -> bool:
        """Whether another branch may still come back for a call: two branches that each book a seat want two seats."""
        for holder in entry.held_by:
            apart = first_difference(position, holder)
            # The stored result of a ``@task`` may be that of an earlier attempt, which no code will ask for.
            if apart and apart[0].graph != CALLED and are_parallel(position, holder):
                return True

        apart = first_difference(position, entry.branch)
        if apart is None:
            return False
        own, theirs = apart
        parent = common_parent(position, entry.branch)
        if own.graph != theirs.graph:
            # One node or block runs both graphs. A retry has another series, and may overlap with a timed-out attempt.
            is_retry = parent and own.child and theirs.child and own.child.series != theirs.child.series
            return not is_retry and (parent, theirs.graph) in self.running_graphs
        if own.graph == CALLED and (parent, own.child) in self.fallbacks:
            return False
        return are_parallel(position, entry.branch)

    def add_blocked(self, position: Position, tool: str, args: JsonObject, call_id: str) -> Entry | None:
        """Return an entry for the refusal of a model's call; None if that call has reached its tool.

        A middleware, such as a limit on calls, may answer in the tool's place. The run must not commit as if the model
        had never asked for that effect.
        """
        with self._lock:
            made = [entry for entry in self.entries if entry.tool == tool and not entry.released]
            has_reached_tool = any(call_id in entry.call_ids for entry in made)
            if has_reached_tool:
                return None

            fingerprint = fingerprint_of(args)
            # The call had its effect before a crash, and the next release knows its tool by another name. That effect
            # is lost, which keeps the run from committing until the model has made the call again.
            for lost in self.lost_effects():
                if lost.tool == tool and lost.args == fingerprint and call_id in lost.call_ids:
                    return None

            # A hand-written tool node passes on no ids. So a call without one is taken for this call, preferably one
            # with the same arguments.
            if without_id := [entry for entry in made if not entry.call_ids]:
                equal = [entry for entry in without_id if entry.args == fingerprint]
                (equal or without_id)[0].add_id(call_id)
                return None

            # The call has an entry if it asked for an approval before the run was paused. That entry gets the refusal,
            # so that no retry claims it.
            entry = self._find_without_effect(tool, call_id) or self._add(CallSite(position, by_model=True), tool, args)
            entry.claim(position)
            entry.add_id(call_id)
            return entry

    def _find_without_effect(self, tool: str, call_id: str) -> Entry | None:
        """Find the entry of a model's call that has reached its tool but had no effect, as one awaiting an approval."""
        for entry in self.entries:
            if entry.tool == tool and call_id in entry.call_ids and not entry.done:
                return entry
        return None

    def add_left_over(self, position: Position, tool: str, args: JsonObject, refusal: str) -> None:
        """Record the refusal of a call from a ``@task`` that still runs although the code which started it has failed.

        The refusal is released, and so does not count. It counts again if a resumed run uses that ``@task``'s result.
        """
        with self._lock:
            entry = self._add(CallSite(position), tool, args)
            entry.refuse(refusal)
            entry.await_repeat()

    def _add(self, site: CallSite, tool: str, args: JsonObject | None) -> Entry:
        """Add the entry of a call that repeats no other, and note what it comes after."""
        position = site.position
        fingerprint = fingerprint_of(args)
        entry = Entry(
            identity=self._new_identity(position, tool, fingerprint),
            position=position,
            tool=tool,
            args=fingerprint,
            values=digests_by_name(args or {}),
            state=site.injected,
            made=datetime.now(UTC),
            running=True,
        )
        entry.claim(position)

        # The call may be the second try of one refused call, and replace the others (see ``refusals.py``).
        refused = [other for other in self.entries if other.is_refused and other.tool == tool]
        refused = [other for other in refused if not other.has_other_injected(site)]
        is_in_message = site.by_model and not site.is_inner
        refused_before = [other for other in refused if follows(entry, other, by_model=is_in_message)]
        if first_try := first_try_among(refused_before, fingerprint):
            first_try.supersede()
            entry.follows_invalid = first_try.follows_invalid if first_try.args else first_try.identity
        entry.after = tuple(other.identity for other in refused_before if other is not first_try)

        # Code that runs again should first repeat its lost effects. ``duplicates.py`` may refuse a call that *skips*
        # them. The lost effects of a parallel task don't count, since that task may still repeat them.
        skipped = [effect for effect in self.lost_effects() if not are_parallel(position, effect.position)]
        entry.skips = tuple(effect.identity for effect in skipped)
        self.entries.append(entry)
        return entry

    def _new_identity(self, position: Position, tool: str, fingerprint: str) -> str:
        """Derive a call's identity. It is not random, so two processes that resume one checkpoint agree on it."""
        identity = digest([repr(position), tool, fingerprint])[-24:]
        # A task may make the same call twice on purpose.
        while any(entry.identity == identity for entry in self.entries):
            identity = digest(identity)[-24:]
        return identity

    # Questions about the calls.

    def counts_as_released(self, entry: Entry) -> bool:
        """Whether the graph lacks a call's result: the call is released, or belongs to code that has failed."""
        return entry.released or self._failed.contains(entry.position)

    def calls_in_superstep(self, position: Position, call_id: str | None) -> list[Entry]:
        """The calls with a model's id in the superstep of the task at ``position``. Inner calls have the outer id."""
        parent = position[:-1]
        task = position[-1]
        with_id = [entry for entry in self.calls_within(parent, task.graph) if call_id in entry.call_ids]
        return [entry for entry in with_id if entry.position[len(parent)].step == task.step]

    def has_succeeded(self, tool: str, args: JsonObject) -> bool:
        """Whether a call of a tool with these arguments has a result, or may have its effect at any time."""
        fingerprint = fingerprint_of(args)
        return any(entry.done and entry.tool == tool and entry.args == fingerprint for entry in self.entries)

    def effects(self) -> list[Entry]:
        """The calls with an effect for which this run is responsible: a rollback would undo them, or report them.

        The calls of an earlier saga count only if this run completes that saga's run, and not if it merely reuses them.
        """
        done = [entry for entry in self.entries if entry.done and not entry.superseded]
        if self.continues_kept:
            return done
        return [entry for entry in done if not entry.committed_in or entry.committed_in == self.finishes]

    def effects_within(self, parent: Position, graph: str) -> list[Entry]:
        """The effects of the graph with this name that the task at ``parent`` runs."""
        return [entry for entry in self.effects() if is_within(entry.position, parent, graph)]

    def lost_effects(self) -> list[Entry]:
        """The effects whose calls were released and not repeated, so that the graph has no record of them."""
        with self._lock:
            return [entry for entry in self.effects() if self.counts_as_released(entry)]

    def refused(self) -> list[Entry]:
        """The refusals that keep a strict saga from committing: neither excused, nor replaced by another call."""
        with self._lock:
            return [entry for entry in unresolved_refusals(self.entries) if not entry.excused]

    def refusals(self) -> list[str]:
        """The messages of all calls that were refused and not tried again. An interrupted call has no message."""
        return [entry.refusal for entry in self.entries if entry.is_refused and entry.refusal]

    def is_midway(self) -> bool:
        """Whether a call is still running, or a subgraph that has had an effect is.

        Either can happen when a run leaves a background job behind.
        """
        if any(entry.running for entry in self.entries):
            return True
        for parent, graph in self.running_graphs.copy():
            if any(entry.done and not entry.superseded for entry in self.calls_within(parent, graph)):
                return True
        return False

    def objections(self) -> tuple[object, ...]:
        """A snapshot of everything that could prevent a commit.

        A served run compares two snapshots, to see whether it has to save the memo before its next checkpoint.
        """
        with self._lock:
            refused = [entry.identity for entry in self.entries if entry.is_refused and entry.refusal]
            lost = [entry.identity for entry in self.lost_effects()]
            unfinished = (self.unfinished.stops, self.unfinished.waiting, self.unfinished.rejected_handoffs)
            not_passed_on = [entry.missing_in for entry in self.entries if entry.missing_in]
            return self.decision.model_copy(), refused, lost, not_passed_on, unfinished

    def calls_within(self, parent: Position, graph: str) -> list[Entry]:
        """The calls of the graph with this name that the task at ``parent`` runs."""
        return [entry for entry in self.entries if is_within(entry.position, parent, graph)]
