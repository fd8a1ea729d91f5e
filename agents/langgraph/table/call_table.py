"""The table of a run's calls: which results the graph has lost, and which call may take one of them.

LangGraph runs a node again after an error, an interrupt or a crash, and the node then makes its calls again. Equal
calls are interchangeable, so nobody needs to know which is whose retry::

    attempt 1    charge(5)      done
                 error          the call is unclaimed: the graph no longer has its result
    attempt 2    charge(5)      takes the unclaimed call, and gets its result
                 charge(5)      finds no unclaimed call, and so is a second charge

Whoever takes a call, the effects equal the results in use once none is unclaimed. ``docs/reference/repeats.md`` has the
rules.

LangGraph may have stored an unclaimed result within a ``@task`` or a subgraph, and may give it back without another
call. If it can't, the call is unclaimed for good.

A graph is named by ``parent``, the position of the task that runs it, and ``graph``.
"""

import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial

from countermand.agents.langgraph.table.refusals import link_to_refusals, unresolved_refusals
from countermand.agents.langgraph.table.rows import (
    ArgumentDigests,
    CallRow,
    CallSite,
    CallStatus,
    answered_ids,
    digests_by_name,
    fingerprint_of,
)
from countermand.agents.langgraph.task_positions import (
    TaskPosition,
    are_parallel,
    is_below,
    is_from_step,
    is_handled,
    is_replaced,
    is_within,
    without_numbers,
)
from countermand.saga.audit.entries import digest
from countermand.saga.model.types import JsonObject

Tasks = Callable[[TaskPosition], bool]
"""Chooses tasks by their positions."""


class CallTable:
    """The calls of one transaction. Any thread may use it.

    Attributes:
        rows: The calls, in the order in which they were first made.
        shifts: The latest argument ``by`` of ``shift``, for each graph and superstep.
        running_graphs: The graphs that have started and not ended.
        running_tasks: The same for tasks.
        matched_by_task: The ids of the models' calls that only their answering task has connected with a row.
        lock: Held during each change.
    """

    def __init__(self) -> None:
        self.rows: list[CallRow] = []
        self.shifts: dict[str, int] = {}
        self.running_graphs: set[tuple[TaskPosition, str]] = set()
        self.running_tasks: set[TaskPosition] = set()
        self.matched_by_task: tuple[str, ...] = ()
        self.lock = threading.RLock()

    # How calls become unclaimed.

    def task_started(self, position: TaskPosition) -> None:
        """Unclaim what a task's earlier attempt has made, and what later supersteps have."""
        # Positions are ordered by their supersteps, so this is the least one that the task can affect.
        superstep = (*position[:-1], position[-1]._replace(path=""))
        with self.lock:
            self.running_tasks.add(position)
            affected = [row for row in self.rows if row.position >= superstep or row.stored_in]
            if not affected:
                return
            self.go_back(position[:-1], position[-1].graph, position[-1].step + 1)
            self._unclaim_for_good(partial(is_replaced, by=position))
            # The task may now make an unclaimed call in another of its graphs, as when it need not retry one any more.
            self.share(partial(is_replaced, by=position), position)
            self._unclaim(partial(is_below, task=position))
            # Until an error handler returns, a resumed run may go back to its node.
            self.code_failed(partial(is_handled, by=position))

    def block_started_again(self) -> None:
        """Unclaim all calls, because the code of their block runs from its start."""
        with self.lock:
            self._unclaim_for_good(lambda _position: True)

    def task_failed(self, position: TaskPosition) -> None:
        """Unclaim all calls within a task. LangGraph stores no result of the task itself."""
        with self.lock:
            self.code_failed(partial(is_below, task=position))
            self._forget_stored(lambda task: task == position)

    def task_returned(self, position: TaskPosition) -> None:
        """Record that a task will not run again, so that LangGraph gives back nothing that was stored within it."""
        self._forget_stored(lambda task: is_below(task, position) or is_handled(task, by=position))

    def task_stopped(self, position: TaskPosition) -> None:
        """Record that a task's code has returned, paused or failed."""
        self.running_tasks.discard(position)

    def code_failed(self, failed: Tasks) -> None:
        """Unclaim the calls of some tasks, whose refusals still count unless they are tried again."""
        self._unclaim(failed, has_failed=True)

    def graph_failed(self, parent: TaskPosition, graph: str, *, has_returned: bool = False) -> None:
        """Unclaim the calls of a graph that has failed, or that ``has_returned`` before its work was done."""
        within = partial(is_within, parent=parent, graph=graph)
        with self.lock:
            self.code_failed(within)
            self.share(within, parent)
            if has_returned:
                self._forget_stored(within)

    def graph_returned(self, parent: TaskPosition, graph: str, *, since: datetime) -> None:
        """Record that a subgraph has reached its end, with the calls that it has made ``since`` its start."""
        with self.lock:
            for row in self.calls_within(parent, graph):
                if row.made >= since:
                    row.returned_to = len(parent)

    def graph_started(self, parent: TaskPosition, graph: str, step: int) -> None:
        """Unclaim the calls of a subgraph that starts again after its end, as with ``durability="exit"``.

        ``task_started`` would miss the calls of a node that a release has renamed.
        """
        with self.lock:
            self.running_graphs.add((parent, graph))
            for row in self.calls_within(parent, graph):
                if row.returned_to == len(parent) and is_from_step(row.position, parent, graph, step):
                    row.returned_to = None
                    row.unclaim()
                    row.share_within(parent)

    def go_back(self, parent: TaskPosition, graph: str, step: int) -> None:
        """Unclaim the calls from a superstep on. A graph that plans it again may divide its work differently."""
        is_replanned = partial(is_from_step, parent=parent, graph=graph, step=step)
        with self.lock:
            self._unclaim_for_good(is_replanned)
            self.share(is_replanned, parent)

    def result_unread(self, row: CallRow) -> None:
        """Unclaim a call whose result nothing in the run has read, although nothing has failed."""
        with self.lock:
            row.unclaim_for_good()
            row.was_unread = True

    def share(self, tasks: Tasks, parent: TaskPosition, *, are_replaced: bool = False) -> None:
        """Let any code within ``parent`` take the unclaimed calls of some tasks, which will not run again.

        Say a subagent has booked a seat and failed, and its parent starts another that books the same seat. Without
        this, the second would count as a parallel branch, and book again.

        If those tasks ``are_replaced`` by a new start of that code, their refusals no longer count.
        """
        with self.lock:
            for row in self.rows:
                if row.unclaimed and tasks(row.position):
                    row.share_within(parent)
                    row.has_failed &= not are_replaced

    def give_back(self, stored: Tasks) -> CallRow | None:
        """Let some tasks take the calls in their stored results, since the graph is about to use those results.

        Returns:
            One of those calls that another task has taken meanwhile, if there is any. The graph would then count two
            effects where there is one.
        """
        taken_twice = None
        with self.lock:
            for row in self.rows:
                storing = [*filter(stored, row.stored_in)]
                if storing and row.unclaimed:
                    row.take(storing[-1])
                    self._take_refusals_before(row)
                elif storing and not stored(row.position):
                    taken_twice = row
        return taken_twice

    def shift(self, graph: str, *, after: int, by: int) -> None:
        """Move the calls after superstep ``after`` by ``by`` supersteps, replacing any earlier shift at that point.

        ``update_state`` and a fork each take up a superstep. Say a node has charged in superstep 3 and paused, and the
        state is then updated. The node runs again in superstep 4, so its charge has to move there too.
        """
        with self.lock:
            point = f"{graph}:{after}"
            distance = by - self.shifts.get(point, 0)
            self.shifts[point] = by

            def moved(position: TaskPosition) -> TaskPosition:
                if not is_from_step(position, (), graph, after + 1):
                    return position
                return (position[0]._replace(step=position[0].step + distance), *position[1:])

            for row in self.rows:
                row.position = moved(row.position)
                row.stored_in = tuple(map(moved, row.stored_in))

    def _unclaim(self, tasks: Tasks, *, has_failed: bool = False) -> None:
        with self.lock:
            for row in self.rows:
                if tasks(row.position):
                    row.unclaim(has_failed=has_failed)

    def _unclaim_for_good(self, tasks: Tasks) -> None:
        for row in self.rows:
            if tasks(row.position):
                row.unclaimed = True
                row.has_failed = False
        self._forget_stored(tasks)

    def _forget_stored(self, tasks: Tasks) -> None:
        with self.lock:
            for row in self.rows:
                if row.stored_in:
                    row.stored_in = tuple(task for task in row.stored_in if not tasks(task))

    # How calls are made and taken.

    def enter(self, site: CallSite, tool: str, args: JsonObject | None) -> CallRow:
        """Return the row of a call: an equal one that it takes, or a new one. ``args`` is None if they are invalid."""
        fingerprint = fingerprint_of(args)

        def preference(row: CallRow) -> tuple[bool, ...]:
            # Trying a refused call again would make a new effect while an equal one is unclaimed.
            is_tried_again = bool(row.refusal) and not self.is_final(row)
            is_of_other_task = row.position != site.position
            # A shared call is left to the code that can take no other.
            is_shared = row.shared_within is not None
            is_of_other_node = without_numbers(row.position) != without_numbers(site.position)
            return row.has_other_injected(site), is_tried_again, is_of_other_task, is_shared, is_of_other_node

        with self.lock:
            equal = self._calls_of(tool, fingerprint)
            row = min((each for each in equal if _may_take(each, site)), key=preference, default=None)
            if row is None:
                row = self._add(site, tool, args, fingerprint)
            else:
                row.repeat(site.position, replays_refusal=self.is_final(row))
            self._take_refusals_before(row)
            return row

    def _take_refusals_before(self, call: CallRow) -> None:
        """Count the refusals to which a call reacts as known to the graph again.

        A refusal that ends a ``@task`` becomes unclaimed with it. A call that reacts shows that its caller has read it.
        """
        for refused in self.refused_calls():
            if refused.identity in call.preceding.refused:
                refused.take(refused.position)

    def is_final(self, refused: CallRow) -> bool:
        """Whether a repeat gets a call's refusal again, because its code has gone on to another effect.

        Say card A is declined, and a node pays with card B. If A paid when that node runs again, both would stay.
        """
        if not refused.refusal or refused.done:
            return False
        later = self.rows[self.rows.index(refused) + 1 :]
        unclaimed = (each for each in later if each.unclaimed and each.may_have_effect)
        return refused.is_from_earlier_turn or any(
            refused.identity in each.preceding.refused or not are_parallel(refused.branch, each.position)
            for each in unclaimed
        )

    def match_request(
        self, tool: str, get_args: Callable[[], JsonObject], call_id: str, made_for_it: Callable[[CallRow], bool]
    ) -> bool:
        """Return whether a model's call was made: a row has its id or its arguments, or was ``made_for_it``.

        A hand-written tool node passes on no ids, so its row gets the id here. The arguments may be large, and are
        converted only if the id doesn't decide.
        """
        with self.lock:
            of_tool = [row for row in self.rows if row.tool == tool]
            with_id = [row for row in of_tool if call_id in row.call_ids]
            if any(row.counts for row in with_id):
                return True
            fingerprint = fingerprint_of(get_args())
            if any(row.done and row.fingerprint == fingerprint for row in with_id):
                return True
            without_id = [row for row in of_tool if not row.call_ids and row.counts]
            equal = [row for row in without_id if row.fingerprint == fingerprint]
            row = next(iter(equal or filter(made_for_it, without_id)), None)
            if row is None:
                return False
            row.add_id(call_id)
            if not equal:
                self.matched_by_task = (*self.matched_by_task, call_id)
            return True

    def add_blocked(self, position: TaskPosition, tool: str, args: JsonObject, call_id: str) -> CallRow:
        """Return a row for the refusal of a model's call that was not made, as when a limit has answered for it."""
        with self.lock:
            # It has a row if it has asked for an approval before a pause. No retry may take that any more.
            asked = (each for each in self.rows if each.tool == tool and call_id in each.call_ids and not each.done)
            row = next(asked, None) or self._add(CallSite(position, by_model=True), tool, args, fingerprint_of(args))
            row.take(position)
            row.add_id(call_id)
            return row

    def add_left_over(self, position: TaskPosition, tool: str, args: JsonObject, refusal: str) -> None:
        """Record the refusal of a call from a ``@task`` that still runs although the code which started it has failed.

        It counts only if a resumed run uses that ``@task``'s result.
        """
        with self.lock:
            row = self._add(CallSite(position), tool, args, fingerprint_of(args))
            row.refuse(refusal)
            row.unclaim()

    def _add(self, site: CallSite, tool: str, args: JsonObject | None, fingerprint: str) -> CallRow:
        # It is not random, so that two processes which resume one checkpoint agree on it.
        identity = digest([repr(site.position), tool, fingerprint])[-24:]
        taken = {row.identity for row in self.rows}
        while identity in taken:
            identity = digest(identity)[-24:]
        row = CallRow(
            identity=identity,
            position=site.position,
            tool=tool,
            fingerprint=fingerprint,
            digests=ArgumentDigests(values=digests_by_name(args or {}), state=site.injected),
            made=datetime.now(UTC),
            running=True,
        )
        skipped = [
            effect.identity for effect in self.unclaimed_effects() if not are_parallel(site.position, effect.branch)
        ]
        preceding = link_to_refusals(row, site, self.refused_calls())
        row.preceding = preceding.model_copy(update={"skipped": tuple(skipped)})
        self.rows.append(row)
        return row

    def mark_read(self, messages: Sequence[object], reader: str) -> None:
        """Record that the model of a graph has read the refusals in these messages. A summary may remove them later."""
        for row in self.refused_calls():
            # The refusal of a call that a tool has made reaches the model in that tool's answer.
            call_ids = row.call_ids or (row.outer_call_id,)
            if reader not in row.read_by and answered_ids(messages).intersection(call_ids):
                row.read_by = (*row.read_by, reader)

    # Queries.

    def may_repeat(self, call: CallRow, *, is_strict: bool) -> CallRow | None:
        """An unclaimed effect that a new call may repeat in other words, if no rollback would undo the two.

        Say a retried node pays again with a new timestamp. If the run ``is_strict``, the first payment stays unclaimed,
        and both are undone. That is impossible from the pivot on, and with a ``rollback`` option that keeps effects.
        """
        skipped = [effect for effect in self.unclaimed_effects() if effect.identity in call.preceding.skipped]
        if not skipped:
            return None
        if not is_strict:
            # Such a run may go on after a failed subagent, whose effects nobody takes.
            skipped = [each for each in skipped if each.tool == call.tool and each.position[:1] == call.position[:1]]
        elif not any(row.is_pivot for row in (call, *self.effects())):
            return None
        return next(iter(skipped), None)

    def equal_to(self, call: CallRow) -> list[CallRow]:
        """The calls of one saga with the same tool and arguments, including this one."""
        equal = self._calls_of(call.tool, call.fingerprint)
        return [row for row in equal if row.committed_in == call.committed_in]

    def _calls_of(self, tool: str, fingerprint: str) -> list[CallRow]:
        return [row for row in self.rows if row.fingerprint == fingerprint and row.tool == tool]

    def calls_within(self, parent: TaskPosition, graph: str) -> list[CallRow]:
        """The calls of the graph with this name that the task at ``parent`` runs."""
        return [row for row in self.rows if is_within(row.position, parent, graph)]

    def calls_in_superstep(self, position: TaskPosition, call_id: str | None) -> list[CallRow]:
        """The calls with a model's id in the superstep of the task at ``position``. Inner calls have the outer id."""
        parent = position[:-1]
        task = position[-1]
        with_id = [row for row in self.rows if call_id in row.call_ids]
        within = [row for row in with_id if is_within(row.position, parent, task.graph)]
        return [row for row in within if row.position[len(parent)].step == task.step]

    def is_blocked(self, call_id: str) -> bool:
        """Whether the latest call with a model's id was answered in its tool's place."""
        return next((row.is_blocked for row in reversed(self.rows) if call_id in row.call_ids), False)

    def made_by(self, task: TaskPosition) -> list[CallRow]:
        """The calls of a task's own code."""
        return [row for row in self.rows if row.position == task]

    def has_running_call(self, task: TaskPosition) -> bool:
        """Whether a call within a task is waiting for its outcome."""
        return any(row.running and is_below(row.position, task) for row in self.rows)

    def has_succeeded(self, tool: str, args: JsonObject) -> bool:
        """Whether a call of a tool with these arguments has a result, or may have its effect at any time."""
        equal = self._calls_of(tool, fingerprint_of(args))
        return any(row.done and not row.is_from_earlier_turn for row in equal)

    def effects(self) -> list[CallRow]:
        """The calls with an effect for which this run is responsible, without those of earlier sagas that it reuses."""
        return [row for row in self.rows if row.is_own_effect]

    def unclaimed_effects(self) -> list[CallRow]:
        """The unclaimed effects. The graph knows nothing of them, so its run must not commit."""
        with self.lock:
            return [row for row in self.rows if row.unclaimed and row.is_own_effect]

    def refused_calls(self) -> list[CallRow]:
        """The calls that have ended without an effect, and were not tried again."""
        # Each step asks this, and most rows are done. Their status rules them out faster than a property can.
        no_effect = CallStatus.NO_EFFECT
        return [row for row in self.rows if row.status is no_effect and row.is_refused]

    def refused(self) -> list[CallRow]:
        """The refusals that keep a strict saga from committing: neither excused, nor settled by another call.

        The first is the one to blame, so those that only follow from another come last.
        """
        with self.lock:
            refused = [row for row in unresolved_refusals(self.rows) if not row.may_be_refused]
        return sorted(refused, key=lambda row: row.is_held_back)

    def refusals(self) -> list[str]:
        """The messages of all calls that were refused and not tried again. An interrupted call has no message."""
        return [row.refusal for row in self.refused_calls() if row.refusal]

    def is_midway(self) -> bool:
        """Whether a call is still running, or a subgraph that has had an effect is, as in a background job."""
        within_graphs = [row for graph in self.running_graphs.copy() for row in self.calls_within(*graph)]
        return any(row.running for row in self.rows) or any(each.may_have_effect for each in within_graphs)


def _may_take(row: CallRow, site: CallSite) -> bool:
    """Whether a call with the same tool and arguments may have this row."""
    is_retry_by_middleware = site.only_call and row.position == site.position
    if is_retry_by_middleware:
        return True
    # Two branches that each book a seat want two seats.
    if not row.unclaimed or are_parallel(site.position, row.branch):
        return False
    if row.is_from_earlier_turn and row.position[:1] != site.position[:1]:
        return False
    # An injected argument may name another passenger, or merely be a newer token. In the second case, a new call would
    # double a committed effect, or ask for its approval forever. So ``check_state`` stops such a run.
    awaits_approval = row.approval.request is not None and not row.done
    return bool(row.committed_in) or awaits_approval or not row.has_other_injected(site)
