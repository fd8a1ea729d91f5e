"""``RunState``: what a saga stores for the process that resumes its run.

The saga keeps it as client state, a dict of JSON values: one for each row of the table, and a few for the run.
"""

from collections.abc import Collection, Generator
from contextlib import contextmanager
from typing import Self, cast

from pydantic import BaseModel

from countermand.agents.langgraph.table.call_table import CallTable
from countermand.agents.langgraph.table.open_question import OpenQuestion
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.table.unfinished_work import UnfinishedWork
from countermand.agents.langgraph.task_positions import TaskPosition, may_run_again
from countermand.saga.client.state_sync import ClientStateSync
from countermand.saga.model.types import JsonObject
from countermand.saga.workflows.messages import (
    CONTINUES_KEPT,
    DECISION,
    RISK,
    UNDECLARED,
    ClientStateDelta,
    RequestedOutcome,
    ResumeState,
)
from countermand.tools import name_index

_RUNS = "runs"
_UNFINISHED = "unfinished"
_NOT_ROWS = {_RUNS, _UNFINISHED, DECISION, UNDECLARED, RISK, CONTINUES_KEPT}


class GraphRuns(BaseModel):
    """What is known of a transaction's graph runs.

    Attributes:
        paused: The names of those that wait to be resumed.
        shifts: As in ``CallTable``.
        resumed_by: The digests of the idempotency keys with which they were resumed.
        replays: Whether the run starts from a checkpoint of a run whose saga has committed.
        finishes: If 0.6 has resumed them after their pivot in this saga, the saga that has their earlier calls.
        told_undos: The keys of the undone steps of which the replies to earlier messages have told.
        question: What the customer was asked in place of a rollback, until they answer.
        misnumbered: Kept for ``tracking/child_tasks.py``, as are ``requests``.
    """

    paused: list[str] = []
    shifts: dict[str, int] = {}
    resumed_by: list[str] = []
    replays: bool = False
    finishes: str = ""
    told_undos: tuple[str, ...] = ()
    question: OpenQuestion | None = None
    misnumbered: dict[str, int] = {}
    requests: dict[str, tuple[str, str, int]] = {}


class RunState:
    """The stored state of one transaction. Any thread may use it.

    Attributes:
        calls: Its calls.
        graphs: Its graph runs.
        unfinished: The agents that have stopped early, and the tasks that wait.
        requested_outcome: How the agent, or the user's ``check`` function, wants the saga to end.
        undeclared: The names of the tools that have run outside the saga.
        risk: For a served run, why no other run could safely continue from its checkpoint.
    """

    def __init__(self) -> None:
        self.calls = CallTable()
        self.graphs = GraphRuns()
        self.unfinished = UnfinishedWork()
        self.requested_outcome = RequestedOutcome()
        self.undeclared: set[str] = set()
        self.risk = ""
        self._sent_objections = self.objections()
        self._sent_undeclared: set[str] = set()
        self._dumped_rows: dict[str, dict[str, object]] = {}
        self._sync = ClientStateSync()

    @classmethod
    def of(cls, progress: ResumeState) -> Self:
        """The state of a saga that another transaction drives, or has driven."""
        state = cls()
        state.load(progress)
        return state

    @property
    def is_empty(self) -> bool:
        """Whether it has nothing that a resumed run would need."""
        # Even without any call, these keep a resumed task from skipping a child, or from getting another's result.
        knows_of_children = self.unfinished.waits_in_subgraph or self.graphs.misnumbered or self.graphs.requests
        has_calls = any(not row.is_from_earlier_turn for row in self.calls.rows)
        return not (has_calls or self.unfinished.stops or knows_of_children)

    @property
    def is_ahead_of_saga(self) -> bool:
        """Whether the saga lacks something that decides about a commit, and that no checkpoint shows.

        It has to learn that before the run's next checkpoint. Otherwise a run that continues from there after a crash
        could commit unfinished work, repeat an unclaimed call, or give an answer to another call than the one that has
        asked. While all calls succeed, this stays False.
        """
        return self.objections() != self._sent_objections

    @property
    def has_unsent_undeclared(self) -> bool:
        """Whether a tool has run outside the saga, and the saga doesn't know yet."""
        return self.undeclared != self._sent_undeclared

    def objections(self) -> tuple[object, ...]:
        """A snapshot of all that could prevent a commit, and of which calls have asked questions."""
        with self.calls.lock:
            refused = [row.identity for row in self.calls.rows if row.refusal and row.is_refused]
            unclaimed = [row.identity for row in self.calls.unclaimed_effects()]
            unfinished = (self.unfinished.stops, self.unfinished.waiting, self.unfinished.rejected_handoffs)
            answers = [(row.identity, row.answers) for row in self.calls.rows if row.answers]
            return (
                refused,
                unclaimed,
                answers,
                unfinished,
                self.calls.matched_by_task,
                self.requested_outcome.model_copy(),
            )

    # Reading.

    def load(self, progress: ResumeState) -> None:
        """Restore the state of a saga whose run continues."""
        state = progress.client_state
        self._load_graphs(state)
        self.calls.rows += _rows_in(state, progress.done)
        self.requested_outcome = RequestedOutcome.model_validate(state.get(DECISION, {}))
        self.undeclared.update(cast("list[str]", state.get(UNDECLARED, [])))
        self.unfinished.load(state.get(_UNFINISHED, {}))
        # The saga's value has to be cleared once the work is finished.
        self._sync.assume_sent(_UNFINISHED, state.get(_UNFINISHED, {}))
        self._sent_objections = self.objections()

    def load_for_replay(self, progress: ResumeState, saga_id: str) -> None:
        """Restore the results of a saga that has committed. A replay reuses them, but is judged by what it does."""
        self._load_graphs(progress.client_state)
        self.graphs.paused = []
        self.graphs.finishes = ""
        self.graphs.replays = True
        for row in _rows_in(progress.client_state, progress.done):
            # A row may say "done" although its saga has committed without it, as after a cancellation.
            has_result = row.identity in progress.done or (row.committed_in and row.done)
            if has_result or (row.refusal and not row.done):
                self.calls.rows.append(row.settled_by(saga_id))

    def offer(self, progress: ResumeState, saga_id: str) -> None:
        """Add the effects of a saga that another branch of the thread has committed, so that equal calls take them."""
        for row in self._new(self.of(progress).calls.effects()):
            offered = {"unclaimed": True, "stored_in": (), "shared_within": 0}
            self.calls.rows.append(row.settled_by(saga_id).model_copy(update=offered))

    def add_calls_of_other_run(self, progress: ResumeState) -> None:
        """Add the calls that a run from the same checkpoint has made meanwhile. This run has to make them too."""
        with self.calls.lock:
            for row in self._new(_rows_in(progress.client_state, progress.done)):
                self.calls.rows.append(row.model_copy(update={"unclaimed": True}))

    def load_earlier_turns(self, dumped: JsonObject) -> None:
        """Add what ``dump_for_next_turn`` has returned. What this state has from its own saga is newer."""
        earlier = GraphRuns.model_validate(dumped.get(_RUNS, {}))
        self.calls.shifts = earlier.shifts | self.calls.shifts
        self.graphs.misnumbered = earlier.misnumbered | self.graphs.misnumbered
        self.graphs.requests = earlier.requests | self.graphs.requests
        self.calls.rows += self._new(_rows_in(dumped, done=()))

    def _load_graphs(self, state: JsonObject) -> None:
        self.graphs = GraphRuns.model_validate(state.get(_RUNS, {}))
        self.calls.shifts = self.graphs.shifts

    def _new(self, rows: list[CallRow]) -> list[CallRow]:
        known = {row.identity for row in self.calls.rows}
        return [row for row in rows if row.identity not in known]

    # Writing.

    def dump_for_next_turn(self, paused: Collection[TaskPosition], saga_id: str) -> JsonObject:
        """Serialize the calls that some paused tasks may repeat after their saga has committed."""
        self.graphs.shifts = self.calls.shifts
        state: JsonObject = {_RUNS: self.graphs.model_dump(mode="json", include={"shifts", "misnumbered", "requests"})}
        for row in self.calls.rows:
            has_outcome = (row.done and not row.unclaimed) or (row.refusal and row.counts)
            if has_outcome and any(may_run_again(row.position, task) for task in paused):
                state[row.identity] = row.settled_by(saga_id).dump() | {"is_from_earlier_turn": True}
        return state

    @contextmanager
    def sending(self) -> Generator[ClientStateDelta]:
        """Yield the unacknowledged changes, for one request to send to the saga.

        The changes count as acknowledged if the block ends without an error. Otherwise the next request includes them.
        """
        with self.calls.lock:
            delta = self._sync.for_next_request(self._sync.take_changed(self._dump_run()) | self._dump_changed_rows())
            objections = self.objections()
            undeclared = self.undeclared.copy()
        yield delta
        with self.calls.lock:
            self._sent_objections = objections
            self._sent_undeclared |= undeclared
            self._sync.acknowledge(delta.number)

    def _dump_run(self) -> JsonObject:
        """The values that are no rows. Empty ones are left out, unless they have to overwrite another."""
        self.graphs.shifts = self.calls.shifts
        state: JsonObject = {
            _RUNS: self.graphs.model_dump(mode="json", exclude_defaults=True),
            DECISION: self.requested_outcome.model_dump(exclude_defaults=True),
            _UNFINISHED: self.unfinished.dump(),
            UNDECLARED: [*sorted(self.undeclared)],
            RISK: self.risk,
            # A rollback of this saga must not claim that nothing of its run remains.
            CONTINUES_KEPT: self.graphs.finishes and {"calls": []},
        }
        return {key: value for key, value in state.items() if value or key == _RUNS or self._sync.has_sent(key)}

    def _dump_changed_rows(self) -> JsonObject:
        # Comparing the fields costs far less than encoding them, which every step would do for all earlier ones.
        rows = {row.identity: row for row in self.calls.rows}
        changed = [row for identity, row in rows.items() if self._dumped_rows.get(identity) != vars(row)]
        self._dumped_rows.update({row.identity: vars(row).copy() for row in changed})
        return {row.identity: row.dump() for row in changed}


def _rows_in(state: JsonObject, done: Collection[str]) -> list[CallRow]:
    """The stored rows. Each was sent with its call's request, so only the saga knows which calls are ``done``."""
    rows = [CallRow.model_validate(value) for key, value in state.items() if key not in _NOT_ROWS]
    for row in rows:
        # A node that runs again after a rename must find the call under the tool's current name.
        row.tool = name_index.current_name(row.tool)
        if row.identity in done:
            row.expect_effect()
    return rows
