"""Decides which call is a repeat of which, and whether a run has accounted for all its calls.

LangGraph runs a node again after an error, an interrupt or a crash, and the node then makes its calls again. They must
not have their effects twice. But two equal calls may also be meant as two. So the call log follows the run's tasks::

    attempt 1    charge(5)      done
                 error          the call is released: the graph no longer has its result
    attempt 2    charge(5)      claims the released call, and gets its result
                 charge(5)      finds no released call, and so is a second charge

A call is released when its task starts again, when an earlier superstep does, or when the code around it fails. A
released effect that is never claimed is lost to the graph, which keeps its saga from committing.

A task that starts again releases what descends from its earlier attempt, and nothing of a sibling. But LangGraph may
give a resumed task the stored result of a child (a ``@task`` or a subgraph), whose calls are then not made
again. So the call log also knows which stored results hold a call (``tracking/child_tasks.py`` explains the numbers)::

    attempt 1    subgraph 0: book(seat)            held by subgraph 0
    attempt 2                                      released
                 subgraph 1000000: book(seat)      claimed, and held by both
                 interrupt()
    resumed                                        released
                 subgraph 0 returns its result     claimed by subgraph 0, without a call

A graph is identified by two values throughout: ``parent``, the position of the task that runs it, and ``graph``, its
name.
"""

import threading
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import NamedTuple, Self, cast

from pydantic import BaseModel

from countermand.agents.langgraph.deduplication.call_record import (
    ArgumentDigests,
    CallRecord,
    CallSite,
    PrecedingCalls,
    ToolAttemptResult,
    claim_order,
    digests_by_name,
    fingerprint_of,
    first_try_among,
    follows,
)
from countermand.agents.langgraph.deduplication.failed_tasks import FailedTasks
from countermand.agents.langgraph.deduplication.refused_calls import unresolved_refusals
from countermand.agents.langgraph.deduplication.unfinished_work import UnfinishedWork
from countermand.agents.langgraph.task_positions import (
    CALLED,
    ChildTaskFingerprint,
    ChildTaskId,
    TaskPosition,
    are_parallel,
    child_of,
    common_parent,
    first_difference,
    is_from_step,
    is_handled,
    is_replaced,
    is_within,
    may_run_again,
)
from countermand.saga.audit.entries import digest
from countermand.saga.client.state_sync import ClientStateSync
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.limits import InheritedSpending
from countermand.saga.workflows.messages import (
    CONTINUES_KEPT,
    DECISION,
    RISK,
    UNDECLARED,
    ClientStateDelta,
    RequestedOutcome,
    ResumeState,
    TransactionResult,
)
from countermand.tools import name_index

_RUNS = "runs"
"""The client state key for the transaction's graph runs."""

_UNFINISHED = "unfinished"
"""The client state key for the stopped agents and the waiting tasks."""


class _CompletedSubgraph(NamedTuple):
    """A subgraph that has reached its end, and the identities of the calls that it has made since it last started."""

    parent: TaskPosition
    graph: str
    calls: tuple[str, ...]


class _GraphRunsState(BaseModel):
    """The stored state of a transaction's graph runs. The properties of ``CallLog`` describe the other fields.

    Attributes:
        shifts: The latest argument ``by`` of ``CallLog.shift``, for each graph and superstep.
        returned: The subgraphs that have reached their end while their parent task has not.
    """

    paused: list[str] = []
    shifts: dict[str, int] = {}
    resumed_by: list[str] = []
    finishes: str = ""
    replays: bool = False
    misnumbered: dict[str, int] = {}
    requests: dict[str, ChildTaskFingerprint] = {}
    returned: list[_CompletedSubgraph] = []


class CallLog:
    """The calls that one transaction has made, so that a repeat of a call gets its result. Any thread may use it.

    The saga keeps a copy as client state, for the process that resumes the run.

    Attributes:
        records: The calls, in the order in which they were first made.
        requested_outcome: How the agent, or the user's ``check`` function, wants the saga to end.
        kept_calls: If the run was stopped before, the calls that earlier sagas have kept.
        unfinished: The agents that have stopped early, and the tasks that wait.
        undeclared: The names of the tools that have run outside the saga.
        risk: For a served run, why no other run could safely continue from its checkpoint.
        running_graphs: The graphs that have started and not ended.
        fallbacks: The children that their parent task has called after another of its children had failed.
        refused_attempts: What the tools of refused calls have raised or returned, by their identities. It isn't stored.
    """

    def __init__(self) -> None:
        self.records: list[CallRecord] = []
        self.requested_outcome = RequestedOutcome()
        self.kept_calls: InheritedSpending | None = None
        self.unfinished = UnfinishedWork()
        self.undeclared: set[str] = set()
        self.risk = ""
        self.running_graphs: set[tuple[TaskPosition, str]] = set()
        self.fallbacks: set[tuple[TaskPosition, ChildTaskId]] = set()
        self.refused_attempts: dict[str, ToolAttemptResult] = {}
        self._runs = _GraphRunsState()
        # The identities of the calls whose results the graph has dropped, until the saga knows that.
        self._unsent_drops: set[str] = set()
        self._sent_undeclared: set[str] = set()
        self._failed = FailedTasks()
        # For each running subgraph: the ``made`` of its calls at its start. A call that it repeats gets a newer one.
        self._made_at_start: dict[tuple[TaskPosition, str], dict[str, datetime]] = {}
        # The identities of the calls that were released because a subgraph that had returned has started again.
        self._in_restarted_graph: set[str] = set()
        self._state_sync = ClientStateSync()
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
    def requests(self) -> dict[str, ChildTaskFingerprint]:
        """The name and input of each child that has run after a failure, by its parent and its number."""
        return self._runs.requests

    @property
    def is_empty(self) -> bool:
        """Whether the log has nothing that a resumed run would need."""
        # Even without any call, these keep a resumed task from skipping a child, or from getting another's result.
        knows_of_children = self.unfinished.waits_in_subgraph or self.misnumbered or self.requests
        has_calls = any(not record.is_from_earlier_turn for record in self.records)
        return not (has_calls or self.unfinished.stops or knows_of_children)

    @property
    def has_unsent_drops(self) -> bool:
        """Whether the graph has dropped a result, and the saga doesn't know yet."""
        return bool(self._unsent_drops)

    @property
    def has_unsent_undeclared(self) -> bool:
        """Whether a tool has run outside the saga, and the saga doesn't know yet."""
        return self.undeclared != self._sent_undeclared

    # Reading and writing the client state.

    def load(self, progress: ResumeState, *, committed_in: str = "", finishes: str = "") -> None:
        """Restore the log from a saga's client state.

        Args:
            progress: The saga's client state, and which of its calls are done.
            committed_in: The saga's id, if it has committed and its run is replayed. Only successful calls are loaded.
            finishes: The saga's id, if it stopped after its pivot and this transaction completes its run.
        """
        state = dict(progress.client_state)
        self._runs = _GraphRunsState.model_validate(state.pop(_RUNS, {}))
        requested_outcome = RequestedOutcome.model_validate(state.pop(DECISION, {}))
        kept_calls = state.pop(CONTINUES_KEPT, None)
        unfinished = state.pop(_UNFINISHED, {})
        undeclared = cast("list[str]", state.pop(UNDECLARED, []))
        state.pop(RISK, None)  # This key is for a served turn's workflow, and must not be parsed as a call below.

        if committed_in:
            # A replay reuses the results of that saga, but is judged by what it does itself.
            self._runs.replays = True
            self.requested_outcome = RequestedOutcome()
            self.kept_calls = None
            self.unfinished.load({})
        else:
            self.requested_outcome = requested_outcome
            self.kept_calls = InheritedSpending.model_validate(kept_calls) if kept_calls else None
            self.unfinished.load(unfinished)
            self.undeclared.update(undeclared)

        saga_has_ended = bool(committed_in or finishes)
        if saga_has_ended:
            self._runs.paused = []
            self._runs.finishes = finishes
        elif unfinished:
            # The saga already stores this value, so it must be cleared there once the work is finished.
            self._state_sync.assume_sent(_UNFINISHED, unfinished)

        # The remaining values are call records.
        for value in state.values():
            self._load_record(CallRecord.model_validate(value), progress, committed_in=committed_in, finishes=finishes)

    def _load_record(self, record: CallRecord, progress: ResumeState, *, committed_in: str, finishes: str) -> None:
        """Add a stored record. The saga, not the record, is authoritative on whether the call took effect."""
        # The saga only reused the call's result, and so does not list the call as done.
        is_done_in_earlier_saga = bool(record.committed_in) and record.done
        if record.identity in progress.done:
            # The record was sent with the call's request, and so may not have its outcome.
            record.expect_effect()
        elif committed_in and not is_done_in_earlier_saga:
            # The saga has committed without this call. Its record may still say "done", as after a cancellation.
            return

        record.restore(tool=name_index.current_name(record.tool), closed_saga=committed_in or finishes)
        self.records.append(record)

    def continue_kept(self, progress: ResumeState, ended: TransactionResult) -> None:
        """Restore the call log of a run that was stopped with its effects kept.

        Unlike a replay, the new run has to account for those effects, and to finish what was unfinished.
        """
        self.load(progress, committed_in=ended.report.id)
        self.unfinished.load(progress.client_state.get(_UNFINISHED, {}))
        self.kept_calls = ended.spending_to_inherit.renamed(name_index.new_names())

    def offer(self, progress: ResumeState, saga_id: str) -> None:
        """Add the effects of a saga that another branch of the thread committed, so that equal calls reuse them."""
        # Being released lets an equal call claim them. If none does, they are not lost: ``effects`` leaves them out.
        known = {record.identity for record in self.records}
        for record in self.of(progress).effects():
            is_own_effect = not record.committed_in
            if record.identity not in known and is_own_effect:
                offered = {"committed_in": saga_id, "released": True, "held_by": (), "rewound_depth": 0}
                self.records.append(record.model_copy(update=offered))

    def dump_for_next_turn(self, paused: Collection[TaskPosition], saga_id: str) -> JsonObject:
        """Serialize the calls that some paused tasks may repeat after their saga has committed."""
        numbering = self._runs.model_dump(mode="json", include={"shifts", "misnumbered", "requests"})
        state: JsonObject = {_RUNS: numbering}
        for record in self.records:
            if record.done and not record.released and any(may_run_again(record.position, task) for task in paused):
                committed: JsonObject = {"committed_in": record.committed_in or saga_id, "is_from_earlier_turn": True}
                state[record.identity] = record.model_dump(mode="json", exclude_defaults=True) | committed
        return state

    def load_earlier_turns(self, dumped: JsonObject) -> None:
        """Add what ``dump_for_next_turn`` has returned. What the log has from its own saga is newer."""
        state = dict(dumped)
        numbering = _GraphRunsState.model_validate(state.pop(_RUNS, {}))
        self._runs.shifts = numbering.shifts | self._runs.shifts
        self._runs.misnumbered = numbering.misnumbered | self._runs.misnumbered
        self._runs.requests = numbering.requests | self._runs.requests

        known = {record.identity for record in self.records}
        for record in map(CallRecord.model_validate, state.values()):
            if record.identity not in known:
                record.restore(tool=name_index.current_name(record.tool), closed_saga=record.committed_in)
                self.records.append(record)

    @classmethod
    def of(cls, progress: ResumeState) -> Self:
        """Build a log from the client state of a saga that another transaction drives, or has driven."""
        call_log = cls()
        call_log.load(progress)
        return call_log

    @contextmanager
    def sending(self) -> Generator[ClientStateDelta]:
        """Yield the unacknowledged changes to the client state, for one request to send to the saga.

        The changes count as acknowledged if the block ends without an error. Otherwise the next request includes them.
        """
        with self._lock:
            changes = self._state_sync.take_changed(self._dump_run_state()) | self._dump_changed_records()
            delta = self._state_sync.for_next_request(changes)
            drops = self._unsent_drops.copy()
            undeclared = self.undeclared.copy()
        yield delta
        with self._lock:
            self._unsent_drops -= drops
            self._sent_undeclared |= undeclared
            self._state_sync.acknowledge(delta.number)

    def _dump_run_state(self) -> JsonObject:
        """The client state without the call records. Empty values are omitted where there is nothing to overwrite."""
        state: JsonObject = {_RUNS: self._runs.model_dump(mode="json")}
        if requested_outcome := self.requested_outcome.model_dump(exclude_defaults=True):
            state[DECISION] = requested_outcome
        if self.kept_calls:
            state[CONTINUES_KEPT] = self.kept_calls.model_dump(mode="json")
        unfinished = self.unfinished.dump()
        if unfinished or self._state_sync.has_sent(_UNFINISHED):
            state[_UNFINISHED] = unfinished
        if self.undeclared:
            state[UNDECLARED] = [*sorted(self.undeclared)]
        if self.risk or self._state_sync.has_sent(RISK):
            state[RISK] = self.risk
        return state

    def _dump_changed_records(self) -> JsonObject:
        """The serialized records that changed since the last request, by their identities."""
        state: JsonObject = {}
        for record in self.records:
            # ``FailedTasks`` isn't stored, so its calls are saved as released, except refusals: those still count.
            is_released = self.counts_as_released(record) and not record.is_refused
            # Comparing the fields costs far less than encoding them, which every step would do for all earlier ones.
            fields = (is_released, *vars(record).values())
            if self._state_sync.take_if_changed(record.identity, fields):
                value = record.model_dump(mode="json", exclude_defaults=True)
                state[record.identity] = value | {"released": is_released}
        return state

    # What happens to tasks and graphs.

    def task_started(self, position: TaskPosition) -> None:
        """Record that a task starts. If it has run before, release its own calls and those of later supersteps.

        Its ``@task``s and subgraphs may continue, so ``ChildTaskNumbering`` decides about their calls.
        """
        with self._lock:
            self._failed.tasks.discard(position)
            task = position[-1]
            for record in self.records:
                record.rewind(position[:-1], task.graph, task.step + 1)
                record.release(lambda made_at: is_replaced(made_at, by=position))
                # An error handler takes the place of its failed node, and may claim that node's effects. The node's
                # refusals remain refusals, since the handler need not try them again. The calls keep their holders,
                # which ``release`` would drop: until the handler returns, a resumed run may go back to the node.
                may_have_effect = record.done or record.running
                if may_have_effect and is_handled(record.position, by=position):
                    record.await_repeat()

    def task_failed(self, position: TaskPosition) -> None:
        """Count the calls of a task and of its subgraphs as released, until the task is run again."""
        with self._lock:
            self._failed.tasks.add(position)
            for record in self.records:
                # A failed task stores no result.
                record.drop_holders(lambda holder: holder == position)

    def task_finished(self, position: TaskPosition, live: Collection[ChildTaskId]) -> None:
        """Record that a task has returned. Its result includes the results of its ``live`` children, and no others.

        The task will not run again. So the stored results of its other children are never used, and hold no calls.
        """

        def is_never_used(holder: TaskPosition) -> bool:
            child = child_of(position, holder)
            if child is not None:
                return child not in live
            # If the task is an error handler, a resumed run could go back to its failed node until now.
            return is_handled(holder, by=position)

        with self._lock:
            for record in self.records:
                record.drop_holders(is_never_used)
            self._runs.returned = [returned for returned in self._runs.returned if returned.parent != position]

    def graph_started(self, parent: TaskPosition, graph: str, step: int) -> None:
        """Record that a subgraph starts at a superstep. If it had already returned once, release the calls of that run.

        A subgraph that has returned starts again only if its results were not stored, as with ``durability="exit"``.
        ``task_started`` alone would miss those calls if a release has renamed their node meanwhile.
        """
        with self._lock:
            records = self.calls_within(parent, graph)
            self._made_at_start[parent, graph] = {record.identity: record.made for record in records}

            earlier_runs = [run for run in self._runs.returned if run.parent == parent and run.graph == graph]
            for run in earlier_runs:
                self._runs.returned.remove(run)
                for record in records:
                    if record.identity in run.calls:
                        if not record.released:
                            self._in_restarted_graph.add(record.identity)
                        record.rewind(parent, graph, step)

            # An agent within such a subgraph has stored its results if it has handed off, and continues after them.
            for record in records:
                is_in_checkpoint = record.position[len(parent)].step < step
                if is_in_checkpoint and record.identity in self._in_restarted_graph:
                    self._in_restarted_graph.remove(record.identity)
                    record.claim(record.position)

    def graph_returned(self, parent: TaskPosition, graph: str) -> None:
        """Record that a subgraph has reached its end, and which calls it has made since ``graph_started``."""
        with self._lock:
            made_at_start = self._made_at_start.pop((parent, graph), {})
            records = self.calls_within(parent, graph)
            made_since = tuple(
                record.identity for record in records if record.made != made_at_start.get(record.identity)
            )
            if made_since:
                self._runs.returned.append(_CompletedSubgraph(parent, graph, made_since))

    def graph_stopped(self, parent: TaskPosition, graph: str) -> None:
        """Record that a graph has returned before its work was done, so that its stored result holds no calls.

        If a cut-off subagent is run again, the second run claims its calls. A resume must not return them to the first.
        """
        with self._lock:
            for record in self.records:
                record.drop_holders(lambda holder: is_within(holder, parent, graph))

    def result_dropped(self, record: CallRecord) -> None:
        """Release a call whose result nothing in the run has read, although nothing has failed."""
        with self._lock:
            record.drop_result()
            self._unsent_drops.add(record.identity)

    def set_failed(self, parent: TaskPosition, graph: str, *, failed: bool) -> None:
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
            for record in self.records:
                record.rewind((), graph, step + 1)

    def shift(self, graph: str, *, after: int, by: int) -> None:
        """Move the calls after superstep ``after`` by ``by`` supersteps, replacing any earlier shift at that point.

        ``update_state`` and a fork each take up a superstep. Say a node has charged in superstep 3 and paused, and the
        state is then updated. The node runs again in superstep 4, so its charge has to move there too.
        """
        with self._lock:
            point = f"{graph}:{after}"
            distance = by - self._runs.shifts.get(point, 0)
            self._runs.shifts[point] = by

            def moved(position: TaskPosition) -> TaskPosition:
                if not is_from_step(position, parent=(), graph=graph, step=after + 1):
                    return position
                outermost = position[0]
                return (outermost._replace(step=outermost.step + distance), *position[1:])

            for record in self.records:
                record.shift(moved)

    # What happens to a task's children, as ``ChildTaskNumbering`` reports it.

    def leave_children(self, parent: TaskPosition, is_left: Callable[[ChildTaskId], bool]) -> None:
        """Release the calls of the children that a task will not continue, so that their successors can claim them.

        The stored results of those children still hold the calls, in case a resumed task comes back to them.
        """
        with self._lock:
            for record in self.records:
                child = child_of(parent, record.position)
                if child is not None and is_left(child):
                    record.await_repeat()
        self.unfinished.leave_children(parent, is_left)

    def holding_children(self, parent: TaskPosition) -> set[ChildTaskId]:
        """The children of a task whose stored results hold calls."""
        children: set[ChildTaskId] = set()
        with self._lock:
            for record in self.records:
                for holder in record.held_by:
                    if child := child_of(parent, holder):
                        children.add(child)
        return children

    def move_to_parent(self, parent: TaskPosition) -> None:
        """Count the released calls of a task's children as the task's own.

        Use this if a retry's ``@task``s have numbers in the same series as those of the failed attempt. The old calls
        would otherwise look parallel to the new ones, although they came before.
        """
        with self._lock:
            for record in self.records:
                if record.released and child_of(parent, record.position):
                    record.move_to(parent)

    def child_reached(self, parent: TaskPosition, child: ChildTaskId) -> CallRecord | None:
        """Let a child claim the calls that its stored result holds, since its parent is about to use that result.

        Returns:
            One of those calls that another task has claimed meanwhile, if there is any. The graph would then count
            two effects where there is one.
        """
        with self._lock:
            claimed_twice = None
            for record in self.records:
                holders = [holder for holder in record.held_by if child_of(parent, holder) == child]
                if not holders:
                    continue
                if self.counts_as_released(record):
                    record.claim(holders[-1])  # The child's task that has made the call last.
                elif child_of(parent, record.position) != child:
                    claimed_twice = record
            self._failed.children.discard((parent, child))
            return claimed_twice

    def child_failed(self, parent: TaskPosition, child: ChildTaskId) -> None:
        """Count a child's calls as released, because a runnable or a tool around it has failed."""
        with self._lock:
            self._failed.children.add((parent, child))

    # Adding calls.

    def enter(self, site: CallSite, tool: str, args: JsonObject | None) -> CallRecord:
        """Register a call and return its record. A call that repeats an earlier one gets the earlier call's record.

        Args:
            site: Where the call is made.
            tool: The tool's name.
            args: The call's arguments; None if they are invalid.
        """
        with self._lock:
            fingerprint = fingerprint_of(args)
            equal = [record for record in self.records if record.tool == tool and record.fingerprint == fingerprint]
            candidates = [record for record in equal if self._may_claim(record, site)]
            if not candidates:
                return self._add(site, tool, args)
            record = min(candidates, key=lambda candidate: claim_order(candidate, site))
            if record.refusal and not record.done:
                self._link_to_fallbacks(record, site)
            record.repeat(site)
            self._in_restarted_graph.discard(record.identity)
            return record

    def _link_to_fallbacks(self, refused: CallRecord, site: CallSite) -> None:
        """Record which effects may have replaced a refused call that is tried again (``suspected_duplicates.py``)."""
        later = {record.identity for record in self.records[self.records.index(refused) :]}
        skipped = [effect for effect in self._skipped_at(site.position) if effect.identity in later]
        fallbacks = tuple(effect.identity for effect in skipped if effect.may_stand_in_for(refused))
        refused.link_to(refused.preceding.model_copy(update={"fallbacks": fallbacks}))

    def _skipped_at(self, position: TaskPosition) -> list[CallRecord]:
        """The lost effects that a task has yet to repeat. Those of a parallel task are left to that task."""
        return [effect for effect in self.lost_effects() if not are_parallel(position, effect.position)]

    def _may_claim(self, record: CallRecord, site: CallSite) -> bool:
        """Whether a call with the same tool and arguments counts as a repeat of an earlier call."""
        is_retry_by_middleware = site.only_call and record.position == site.position
        if is_retry_by_middleware:
            return True
        if record.is_from_earlier_turn and record.position[:1] != site.position[:1]:
            return False
        if self._belongs_to_parallel_task(record, site.position):
            return False
        # An injected argument may name another passenger, or merely be a newer token. In the second case, a new call
        # would double a committed effect, or ask for its approval forever. So ``check_state`` stops such a run.
        awaits_approval = record.approval.request is not None and not record.done
        if record.has_other_injected(site) and not (record.committed_in or awaits_approval):
            return False
        return self.counts_as_released(record)

    def _belongs_to_parallel_task(self, record: CallRecord, position: TaskPosition) -> bool:
        """Whether another branch may still come back for a call: two branches that each book a seat want two seats."""
        for holder in record.held_by:
            apart = first_difference(position, holder)
            # The stored result of a ``@task`` may be that of an earlier attempt, which no code will ask for.
            if apart and apart[0].graph != CALLED and are_parallel(position, holder):
                return True

        apart = first_difference(position, record.branch)
        if apart is None:
            return False
        own, theirs = apart
        parent = common_parent(position, record.branch)
        if own.graph != theirs.graph:
            # One node or block runs both graphs. A retry has another series, and may overlap with a timed-out attempt.
            is_retry = parent and own.child and theirs.child and own.child.series != theirs.child.series
            return not is_retry and (parent, theirs.graph) in self.running_graphs
        if own.graph == CALLED and (parent, own.child) in self.fallbacks:
            return False
        return are_parallel(position, record.branch)

    def model_requested(self, position: TaskPosition, tool: str) -> None:
        """Record a model's request for a tool, of which no earlier request is open.

        Say a node books a lounge itself, and a middleware later blocks the model's booking of a seat. The lounge has no
        call id, but must not pass for that seat.
        """
        with self._lock:
            for record in self.records:
                is_earlier = not (self.counts_as_released(record) or are_parallel(position, record.position))
                if record.tool == tool and is_earlier:
                    record.precede_requests()

    def add_blocked(self, position: TaskPosition, tool: str, args: JsonObject, call_id: str) -> CallRecord | None:
        """Return a record for the refusal of a model's call; None if that call has reached its tool.

        A middleware, such as a limit on calls, may answer in the tool's place. The run must not commit as if the model
        had never asked for that effect.
        """
        with self._lock:
            made = [record for record in self.records if record.tool == tool and not record.released]
            has_reached_tool = any(call_id in record.call_ids for record in made)
            if has_reached_tool:
                return None

            fingerprint = fingerprint_of(args)
            # The call had its effect before a crash, and the next release knows its tool by another name. That effect
            # is lost, which keeps the run from committing until the model has made the call again.
            for lost in self.lost_effects():
                if lost.tool == tool and lost.fingerprint == fingerprint and call_id in lost.call_ids:
                    return None

            # A hand-written tool node passes on no ids. So a call without one is taken for this call, preferably one
            # with the same arguments. Any other must come after the request, and not from a parallel branch.
            without_id = [record for record in made if not record.call_ids]
            equal = [record for record in without_id if record.fingerprint == fingerprint]
            later = [record for record in without_id if not record.precedes_requests]
            in_branch = [record for record in later if not are_parallel(position[:-1], record.position)]
            if candidates := equal or in_branch:
                candidates[0].add_id(call_id)
                return None

            # The call has a record if it asked for an approval before the run was paused. That record gets the refusal,
            # so that no retry claims it.
            record = self._find_without_effect(tool, call_id) or self._add(
                CallSite(position, by_model=True), tool, args
            )
            record.claim(position)
            record.add_id(call_id)
            return record

    def _find_without_effect(self, tool: str, call_id: str) -> CallRecord | None:
        """Find the record of a model's call that reached its tool but had no effect, as one awaiting an approval."""
        for record in self.records:
            if record.tool == tool and call_id in record.call_ids and not record.done:
                return record
        return None

    def add_left_over(self, position: TaskPosition, tool: str, args: JsonObject, refusal: str) -> None:
        """Record the refusal of a call from a ``@task`` that still runs although the code which started it has failed.

        The refusal is released, and so does not count. It counts again if a resumed run uses that ``@task``'s result.
        """
        with self._lock:
            record = self._add(CallSite(position), tool, args)
            record.refuse(refusal)
            record.await_repeat()

    def _add(self, site: CallSite, tool: str, args: JsonObject | None) -> CallRecord:
        """Add the record of a call that repeats no other, and link it to the calls that precede it."""
        position = site.position
        fingerprint = fingerprint_of(args)
        record = CallRecord(
            identity=self._new_identity(position, tool, fingerprint),
            position=position,
            tool=tool,
            fingerprint=fingerprint,
            digests=ArgumentDigests(values=digests_by_name(args or {}), state=site.injected),
            made=datetime.now(UTC),
            running=True,
        )
        record.claim(position)

        # The call may be the second try of one refused call, and replace the others (see ``refused_calls.py``).
        refused = [other for other in self.records if other.is_refused and other.tool == tool]
        refused = [other for other in refused if not other.has_other_injected(site)]
        refused_before = [other for other in refused if follows(record, other, site)]
        invalid = ""
        if first_try := first_try_among(refused_before, fingerprint):
            first_try.supersede()
            invalid = first_try.preceding.invalid if first_try.fingerprint else first_try.identity
        reacts_to = [other for other in refused_before if other is not first_try]

        # Code that runs again should first repeat its lost effects. ``suspected_duplicates.py`` may refuse a call that
        # skips them.
        skipped = self._skipped_at(position)
        record.link_to(
            PrecedingCalls(
                refused=tuple(other.identity for other in reacts_to),
                read_by_model=tuple(other.identity for other in reacts_to if other.was_read_before(site)),
                invalid=invalid,
                skipped=tuple(effect.identity for effect in skipped),
            )
        )
        self.records.append(record)
        return record

    def _new_identity(self, position: TaskPosition, tool: str, fingerprint: str) -> str:
        """Derive a call's identity. It is not random, so two processes that resume one checkpoint agree on it."""
        identity = digest([repr(position), tool, fingerprint])[-24:]
        # A task may make the same call twice on purpose.
        while any(record.identity == identity for record in self.records):
            identity = digest(identity)[-24:]
        return identity

    # Queries.

    def counts_as_released(self, record: CallRecord) -> bool:
        """Whether the graph lacks a call's result: the call is released, or belongs to code that has failed."""
        return record.released or self._failed.contains(record.position)

    def calls_in_superstep(self, position: TaskPosition, call_id: str | None) -> list[CallRecord]:
        """The calls with a model's id in the superstep of the task at ``position``. Inner calls have the outer id."""
        parent = position[:-1]
        task = position[-1]
        with_id = [record for record in self.calls_within(parent, task.graph) if call_id in record.call_ids]
        return [record for record in with_id if record.position[len(parent)].step == task.step]

    def has_succeeded(self, tool: str, args: JsonObject) -> bool:
        """Whether a call of a tool with these arguments has a result, or may have its effect at any time."""
        fingerprint = fingerprint_of(args)
        done = [record for record in self.records if record.done and not record.is_from_earlier_turn]
        return any(record.tool == tool and record.fingerprint == fingerprint for record in done)

    def effects(self) -> list[CallRecord]:
        """The calls with an effect for which this run is responsible: a rollback would undo them, or report them.

        The calls of an earlier saga count only if this run completes that saga's run, and not if it merely reuses them.
        """
        done = [record for record in self.records if record.done and not record.superseded]
        if self.kept_calls:
            return [record for record in done if not record.is_from_earlier_turn]
        return [record for record in done if not record.committed_in or record.committed_in == self.finishes]

    def effects_within(self, parent: TaskPosition, graph: str) -> list[CallRecord]:
        """The effects of the graph with this name that the task at ``parent`` runs."""
        return [record for record in self.effects() if is_within(record.position, parent, graph)]

    def lost_effects(self) -> list[CallRecord]:
        """The effects whose calls were released and not repeated, so that the graph has no record of them."""
        with self._lock:
            return [record for record in self.effects() if self.counts_as_released(record)]

    def refused(self) -> list[CallRecord]:
        """The refusals that keep a strict saga from committing: neither excused, nor replaced by another call."""
        with self._lock:
            return [record for record in unresolved_refusals(self.records) if not record.may_be_refused]

    def refusals_in(self, prompt: Sequence[object]) -> set[str]:
        """The identities of the refused calls whose answers are in a prompt."""
        return {record.identity for record in self.records if record.is_refused and record.is_answered_in(prompt)}

    def refusals(self) -> list[str]:
        """The messages of all calls that were refused and not tried again. An interrupted call has no message."""
        return [record.refusal for record in self.records if record.is_refused and record.refusal]

    def is_midway(self) -> bool:
        """Whether a call is still running, or a subgraph that has had an effect is.

        Either can happen when a run leaves a background job behind.
        """
        if any(record.running for record in self.records):
            return True
        for parent, graph in self.running_graphs.copy():
            if any(record.done and not record.superseded for record in self.calls_within(parent, graph)):
                return True
        return False

    def objections(self) -> tuple[object, ...]:
        """A snapshot of the log's refusals, lost effects, unfinished work and requested outcome.

        A served run compares two snapshots, to see whether it has to save the call log before its next checkpoint.
        """
        with self._lock:
            refused = [record.identity for record in self.records if record.is_refused and record.refusal]
            lost = [record.identity for record in self.lost_effects()]
            unfinished = (self.unfinished.stops, self.unfinished.waiting, self.unfinished.rejected_handoffs)
            return self.requested_outcome.model_copy(), refused, lost, unfinished

    def calls_within(self, parent: TaskPosition, graph: str) -> list[CallRecord]:
        """The calls of the graph with this name that the task at ``parent`` runs."""
        return [record for record in self.records if is_within(record.position, parent, graph)]
