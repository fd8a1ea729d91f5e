"""The state of a batch: what its workflow starts with, continues with and returns, and what its clients read.

Lines are identified by their zero-based index, and each attempt at a line is a separate saga. A line is queued, running
or ended. It is withdrawn instead if the latest file omits it and it has no effect.
"""

import math
import zlib
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from operator import not_
from typing import Annotated, NamedTuple, Self

from pydantic import Field, PlainSerializer, PlainValidator, TypeAdapter
from pydantic_core import from_json, to_json

from countermand.agents.batch.lines import BatchRef
from countermand.agents.batch.outcomes import Amounts, MoneyMoved
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_io import BatchLineWait
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.model.types import FrozenModel, Principal, SagaOptions

LISTED = 1_000
"""Up to this many attempts are serialized as a list, readable in Temporal's web UI; more are compressed."""

_LETTER_BY_OUTCOME = {
    TurnOutcome.COMMITTED: "c",
    TurnOutcome.KEPT: "k",
    TurnOutcome.NO_EFFECT: "n",
    TurnOutcome.OPEN: "o",
    TurnOutcome.COMPENSATING: "r",
    TurnOutcome.COMPENSATED: "u",
    TurnOutcome.NEEDS_ATTENTION: "a",
    TurnOutcome.REVOKED: "v",
    TurnOutcome.PARTLY_COMPENSATED: "p",
}
"""How outcomes are written. They are part of the histories of running batch workflows: never change them."""

_OUTCOME_BY_LETTER = {letter: outcome for outcome, letter in _LETTER_BY_OUTCOME.items()}

LINES_PER_RUN = 500
"""Continue as new long before the limits of a run (51,200 events, 50 MB); a line adds about 12 KB of history."""

MAX_CONCURRENCY = 500
"""Sagas at once; the server allows a workflow 2,000 pending children."""

MAX_WAITING = 1_000
"""The most lines that may wait, as for an approval, without counting against the concurrency."""

MAX_ATTEMPTS = 300_000
"""The most attempts at a batch's lines, over all retries; their states have to fit into a payload of 2 MB."""

FAILED = frozenset({TurnOutcome.COMPENSATED, TurnOutcome.NO_EFFECT})
"""The outcomes of the lines that ``--retry-failed`` runs again."""

CANCELLED = "cancelled"
"""Begins the reason for the pause of a batch whose running lines are cancelled."""


# The attempts at a batch's lines that have ended.
#
# A batch workflow passes them from run to run, for up to 100,000 lines. As separate objects they would take seconds to
# read, and more space than a payload has. So they are kept in columns, and many of them are compressed.


class EndedAttempt(NamedTuple):
    """An attempt at a line that has ended. ``place`` is the line's zero-based index in the batch."""

    place: int
    attempt: int
    state: TurnOutcome


@dataclass
class EndedAttempts:
    """Attempts in the order in which they ended, in columns of equal length.

    Attributes:
        indexes: The lines' positions in the batch.
        numbers: Which attempt at its line each one was, from 1.
        states: How each attempt ended.
        last_states: How the last attempt at each line ended, by the line's index.
    """

    indexes: list[int] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)
    states: list[TurnOutcome] = field(default_factory=list)
    last_states: dict[int, TurnOutcome] = field(init=False)

    def __post_init__(self) -> None:
        self.last_states = dict(zip(self.indexes, self.states, strict=True))

    def __len__(self) -> int:
        return len(self.indexes)

    def __iter__(self) -> Iterator[EndedAttempt]:
        return map(EndedAttempt, self.indexes, self.numbers, self.states)

    def extend(self, attempts: Iterable[EndedAttempt]) -> None:
        """Add the attempts that ended last."""
        for attempt in attempts:
            self.indexes.append(attempt.place)
            self.numbers.append(attempt.attempt)
            self.states.append(attempt.state)
            self.last_states[attempt.place] = attempt.state

    def updated(self, attempts: Iterable[EndedAttempt]) -> "EndedAttempts":
        """A copy in which these attempts have their new states. Those that it lacks are added."""
        by_number = {(each.place, each.attempt): each for each in (*self, *attempts)}
        copy = EndedAttempts()
        copy.extend(by_number.values())
        return copy

    def part(self, start: int, stop: int | None = None) -> tuple[EndedAttempt, ...]:
        """The attempts from ``start`` up to ``stop``, both counted from 0."""
        return tuple(map(EndedAttempt, self.indexes[start:stop], self.numbers[start:stop], self.states[start:stop]))

    def last(self) -> dict[int, EndedAttempt]:
        """The last attempt at each line that has ended, by the line's index."""
        return {attempt.place: attempt for attempt in self}

    def last_numbers(self) -> dict[int, int]:
        """How often each line was attempted, by the line's index."""
        return dict(zip(self.indexes, self.numbers, strict=True))


_LIST = TypeAdapter(tuple[EndedAttempt, ...])


def _compress(ended: EndedAttempts) -> str:
    letters = "".join([_LETTER_BY_OUTCOME[state] for state in ended.states])
    columns = to_json([ended.indexes, ended.numbers, letters])
    return b64encode(zlib.compress(columns, level=1)).decode()


def _decompress(text: str) -> EndedAttempts:
    indexes, numbers, letters = from_json(zlib.decompress(b64decode(text)))
    return EndedAttempts(indexes, numbers, [_OUTCOME_BY_LETTER[letter] for letter in letters])


def _read(value: object) -> EndedAttempts:
    """Validate an ``EndedField``, which may be in either of the forms that ``_write`` produces."""
    match value:
        case EndedAttempts():
            return value
        case str():
            return _decompress(value)
        case _:
            ended = EndedAttempts()
            ended.extend(_LIST.validate_python(value))
            return ended


def _write(ended: EndedAttempts) -> str | list[EndedAttempt]:
    return [*ended] if len(ended) <= LISTED else _compress(ended)


EndedField = Annotated[EndedAttempts, PlainValidator(_read), PlainSerializer(_write, when_used="json")]
"""Attempts as a field of a model."""


class FailureThreshold(FrozenModel):
    """After how many failed lines the batch workflow pauses itself: a number, or a percentage of all lines."""

    lines: int | None = Field(default=None, ge=1)
    percent: float | None = Field(default=None, gt=0, le=100)

    def reached(self, failed: int, lines: int) -> bool:
        """Whether ``failed`` of ``lines`` lines are enough to pause."""
        if self.percent is not None:
            return failed >= math.ceil(lines * self.percent / 100)
        return self.lines is not None and failed >= self.lines


class FailureStreak(FrozenModel):
    """How many lines in a row failed for one ``reason``, such as a used-up quota. Too many pause the batch."""

    reason: str = ""
    lines: int = 0

    def after(self, reason: str) -> "FailureStreak":
        """The streak after one more line. An empty ``reason`` means that the line has not failed."""
        if not reason:
            return FailureStreak()
        if reason != self.reason:
            return FailureStreak(reason=reason, lines=1)
        return FailureStreak(reason=reason, lines=self.lines + 1)


def outcomes_to_retry(*, failed: bool, revoked: bool) -> set[TurnOutcome]:
    """The outcomes of the lines that run again. A revocation was somebody's decision, so it is no failure."""
    outcomes = set(FAILED) if failed else set[TurnOutcome]()
    if revoked:
        outcomes.add(TurnOutcome.REVOKED)
    return outcomes


class BatchSettings(FrozenModel):
    """How a batch's lines are run.

    Attributes:
        graph: The graph that answers them.
        graph_option: How a command has named that graph, as in ``--graph app:agent``, for the commands it suggests.
        model: The model of the lines that name none.
        principal: The owner of the batch, and the principal of the lines that name no user.
        options: The options of their sagas.
        concurrency: How many lines run at a time, without those that wait.
        lines_per_run: After how many lines the workflow continues as new.
        stop_after: After how many failures the batch pauses. By default, when many in a row have one reason.
        limit: How many more lines are started before the batch pauses.
    """

    graph: ServedGraph
    graph_option: str = ""
    model: str = ""
    principal: Principal = Principal()
    options: SagaOptions = SagaOptions()
    concurrency: int = Field(default=32, ge=1, le=MAX_CONCURRENCY)
    lines_per_run: int = Field(default=LINES_PER_RUN, ge=1)
    stop_after: FailureThreshold | None = None
    limit: int | None = Field(default=None, ge=0)

    @property
    def heartbeat_timeout(self) -> timedelta:
        """After how long the worker of a line counts as lost: 15 seconds, and up to 150 at the highest concurrency.

        Nobody waits for one line. At a fixed rate, the heartbeats of 500 lines would take all of a small server's time.
        """
        return timedelta(seconds=max(15, 0.3 * self.concurrency))


class BatchState(FrozenModel):
    """The settings and the progress of a batch.

    Attributes:
        batch: Its lines.
        settings: How they are run.
        generation: How often a client has started its workflow. Each time, ``ended`` may get another order.
        paused: Why no more lines are started; empty if they are.
        again: The indexes before ``next`` that are queued.
        next: All lines from this index onward are queued.
        running: The saga of each running line, by its index.
        users: The users that running lines name, and those of the queued lines held back behind them, by index.
        waits: What running lines wait for, by their sagas.
        ended: The attempts that have ended.
        omitted: The indexes of the lines that the latest file does not have.
        failed: How many lines have failed in this generation.
        streak: The latest failures in a row.
        money: What all attempts have moved.
    """

    batch: BatchRef
    settings: BatchSettings
    generation: int = 0
    paused: str = ""
    again: tuple[int, ...] = ()
    next: int = 0
    running: dict[int, str] = Field(default_factory=dict[int, str])
    users: dict[int, str] = Field(default_factory=dict[int, str], exclude_if=not_)
    waits: dict[str, BatchLineWait] = Field(default_factory=dict[str, BatchLineWait])
    ended: EndedField = Field(default_factory=EndedAttempts)
    omitted: tuple[int, ...] = ()
    failed: int = 0
    streak: FailureStreak = FailureStreak()
    money: MoneyMoved = MoneyMoved()

    @property
    def queue(self) -> list[int]:
        """The indexes of the lines that are left to start, in their order."""
        return [*self.again, *range(self.next, self.batch.lines)]

    @property
    def withdrawn(self) -> set[int]:
        """The indexes of the omitted lines that have no effect, and so no longer belong to the batch."""
        return {index for index in self.omitted if not self.may_have_effect(index)}

    def may_have_effect(self, index: int) -> bool:
        """Whether a line is running, or its last attempt may have left effects. It must not be started then."""
        last = self.ended.last_states.get(index)
        return index in self.running or (last is not None and last.executed)

    def ended_lines(self) -> dict[int, TurnOutcome]:
        """The outcome of each line that is not queued, running or withdrawn, by its index."""
        others = {*self.again, *self.running, *self.withdrawn}
        return {index: last for index, last in self.ended.last_states.items() if index not in others}

    def with_queue(self, indexes: Collection[int]) -> Self:
        """The state with exactly these indexes queued. A contiguous tail is stored as ``next`` alone."""
        queued = set(indexes)
        first_of_rest = self.batch.lines
        while first_of_rest - 1 in queued and first_of_rest - 1 not in self.ended.last_states:
            first_of_rest -= 1
        again = tuple(sorted(index for index in queued if index < first_of_rest))
        return self.model_copy(update={"again": again, "next": first_of_rest})

    def with_ended(self, attempts: Collection[EndedAttempt], money: MoneyMoved) -> Self:
        """The state with attempts that ended or changed unseen by the workflow, and the money that they add."""
        if not attempts:
            return self
        known_numbers = self.ended.last_numbers()
        new = {each.place for each in attempts if each.attempt > known_numbers.get(each.place, 0)}
        running = {index: saga for index, saga in self.running.items() if index not in new}
        changes = {"ended": self.ended.updated(attempts), "running": running, "money": self.money.plus(money)}
        state = self.model_copy(update=changes)
        # A line that is queued for another attempt must not get it if its last one now turns out to have an effect.
        return state.with_queue(
            [index for index in self.queue if index not in new and not state.may_have_effect(index)]
        )

    def retrying(self, outcomes: Collection[TurnOutcome]) -> Self:
        """Return a copy that requeues the lines with one of these outcomes."""
        again = [index for index, last in self.ended_lines().items() if last in outcomes and not last.executed]
        return self.with_queue([*self.queue, *again])

    def restarted(self, settings: BatchSettings) -> Self:
        """The state with which a new batch workflow continues the batch."""
        fresh = {"generation": self.generation + 1, "paused": "", "failed": 0, "streak": FailureStreak()}
        return self.model_copy(update={**fresh, "settings": settings})


class BatchStatus(FrozenModel):
    """The status of a batch.

    Attributes:
        id: The batch's id.
        lines: How many lines it has, without those that are withdrawn.
        running: How many are running, with those that wait.
        waits: What running lines wait for, by their sagas.
        states: How many have each outcome.
        paused: Why no more lines are started; empty if they are, or if all have ended.
        taken: The money that all attempts have charged.
        returned: How much of it they have refunded.
    """

    id: str
    lines: int
    running: int
    waits: dict[str, BatchLineWait]
    states: dict[TurnOutcome, int]
    paused: str
    taken: Amounts
    returned: Amounts

    @property
    def ended(self) -> int:
        """The number of lines that have ended."""
        return sum(self.states.values())

    @property
    def cancelled(self) -> bool:
        """Whether the batch was paused by a cancellation."""
        return self.paused.startswith(CANCELLED)


def status_of(state: BatchState) -> BatchStatus:
    """The status of a batch, from its state."""
    states = Counter(state.ended_lines().values())
    lines = state.batch.lines - len(state.withdrawn)
    running = set(state.running.values())
    return BatchStatus(
        id=state.batch.id,
        lines=lines,
        running=len(running),
        waits={saga: wait for saga, wait in state.waits.items() if saga in running},
        states=states,
        paused="" if states.total() == lines else state.paused,
        taken=state.money.taken,
        returned=state.money.returned,
    )
