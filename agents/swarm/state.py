"""The state of a swarm: what its workflow starts with, continues with and returns, and what its clients read.

A line's *place* is its position in the batch, from 0. Each *attempt* at a line is a saga of its own. These words are
also used throughout:

- *paused*: the swarm starts no more lines. It is also *stopped* if it has paused itself, after too many failures.
- *pending*: a running line waits for a provider to finish a step, such as a bank transfer that takes days.
- *withdrawn*: the user has run a corrected file that no longer has the line.
- *taken*, *returned*: the money that the lines have charged, and how much of it they have refunded.

The field names are part of the histories of running swarms: never rename them.
"""

import math
import zlib
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple, Self

from pydantic import Field, PlainSerializer, PlainValidator, TypeAdapter
from pydantic_core import from_json, to_json

from countermand.agents.swarm.lines import Amounts, BatchRef
from countermand.agents.turn.ending import Ending
from countermand.agents.turn.messages import LineWait
from countermand.agents.turn.served import ServedGraph
from countermand.saga.model.types import Frozen, Principal, SagaOptions

LISTED = 1_000
"""Up to this many attempts are serialized as a list, readable in Temporal's web UI; more are compressed."""

_LETTERS = {
    Ending.COMMITTED: "c",
    Ending.KEPT: "k",
    Ending.NO_EFFECT: "n",
    Ending.OPEN: "o",
    Ending.COMPENSATING: "r",
    Ending.COMPENSATED: "u",
    Ending.NEEDS_ATTENTION: "a",
}
"""How endings are written. They are part of the histories of running swarms: never change them."""

_ENDINGS = {letter: ending for ending, letter in _LETTERS.items()}

LINES_PER_RUN = 500
"""Continue as new long before the limits of a run (51,200 events, 50 MB); a line adds about 12 KB of history."""

MAX_CONCURRENCY = 500
"""Sagas at once; the server allows a workflow 2,000 pending children."""

MAX_PENDING = 1_000
"""The most lines that may wait for a provider without counting against the concurrency."""

MAX_ATTEMPTS = 300_000
"""The most attempts at a batch's lines, over all retries; their states have to fit into a payload of 2 MB."""

_WITHOUT_EFFECT = {state for state in Ending if not state.placed}
"""The endings after which no effect remains: the line was rolled back completely, or it never had an effect."""


# The attempts at a batch's lines that have ended.
#
# A swarm passes them from run to run, for up to 100,000 lines. As separate objects they would take seconds to read, and
# more space than a payload has. So they are kept in columns, and many of them are compressed.


class EndedAttempt(NamedTuple):
    """An attempt at a line that has ended. ``place`` is the line's position in the batch, from 0."""

    place: int
    attempt: int
    state: Ending


@dataclass
class EndedAttempts:
    """Attempts in the order in which they ended, in columns of equal length.

    Attributes:
        places: The lines' positions in the batch.
        numbers: Which attempt at its line each one was, from 1.
        states: How each attempt ended.
        last_states: How the last attempt at each line ended, by the line's place.
    """

    places: list[int] = field(default_factory=list)
    numbers: list[int] = field(default_factory=list)
    states: list[Ending] = field(default_factory=list)
    last_states: dict[int, Ending] = field(init=False)

    def __post_init__(self) -> None:
        self.last_states = dict(zip(self.places, self.states, strict=True))

    def __len__(self) -> int:
        return len(self.places)

    def __iter__(self) -> Iterator[EndedAttempt]:
        return map(EndedAttempt, self.places, self.numbers, self.states)

    def extend(self, attempts: Iterable[EndedAttempt]) -> None:
        """Add the attempts that ended last."""
        for attempt in attempts:
            self.places.append(attempt.place)
            self.numbers.append(attempt.attempt)
            self.states.append(attempt.state)
            self.last_states[attempt.place] = attempt.state

    def part(self, start: int, stop: int | None = None) -> tuple[EndedAttempt, ...]:
        """The attempts from ``start`` up to ``stop``, both counted from 0."""
        return tuple(map(EndedAttempt, self.places[start:stop], self.numbers[start:stop], self.states[start:stop]))

    def last(self) -> dict[int, EndedAttempt]:
        """The last attempt at each line that has ended, by the line's place."""
        return {attempt.place: attempt for attempt in self}

    def last_numbers(self) -> dict[int, int]:
        """How often each line was attempted, by the line's place."""
        return dict(zip(self.places, self.numbers, strict=True))


_LIST = TypeAdapter(tuple[EndedAttempt, ...])


def _compress(ended: EndedAttempts) -> str:
    letters = "".join([_LETTERS[state] for state in ended.states])
    columns = to_json([ended.places, ended.numbers, letters])
    return b64encode(zlib.compress(columns, level=1)).decode()


def _decompress(text: str) -> EndedAttempts:
    places, numbers, letters = from_json(zlib.decompress(b64decode(text)))
    return EndedAttempts(places, numbers, [_ENDINGS[letter] for letter in letters])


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


class StopAfter(Frozen):
    """After how many failed lines the swarm pauses itself: a number, or a percentage of all lines."""

    lines: int | None = Field(default=None, ge=1)
    percent: float | None = Field(default=None, gt=0, le=100)

    def reached(self, failed: int, lines: int) -> bool:
        """Whether ``failed`` of ``lines`` lines are enough to pause."""
        if self.percent is not None:
            return failed >= math.ceil(lines * self.percent / 100)
        return self.lines is not None and failed >= self.lines


class Streak(Frozen):
    """How many lines in a row have just failed for one ``reason``, such as a used-up quota. Many pause a swarm."""

    reason: str = ""
    lines: int = 0

    def after(self, reason: str) -> "Streak":
        """The streak after one more line. An empty ``reason`` means that the line has not failed."""
        if not reason:
            return Streak()
        if reason != self.reason:
            return Streak(reason=reason, lines=1)
        return Streak(reason=reason, lines=self.lines + 1)


class LateRollback(Frozen):
    """An attempt that was undone completely only after it had ended, and the money that this returned."""

    attempt: EndedAttempt
    returned: Amounts


class SwarmState(Frozen):
    """The settings and the progress of a swarm."""

    batch: BatchRef
    file: str = Field(default="", description="The name of the file that the lines came from, if it has one.")
    graph: ServedGraph
    model: str = ""
    principal: Principal = Principal()
    options: SagaOptions = SagaOptions()
    concurrency: int = Field(default=32, ge=1, le=MAX_CONCURRENCY)
    lines_per_run: int = Field(default=LINES_PER_RUN, ge=1)
    stop_after: StopAfter | None = None
    paused: str = Field(default="", description="Why no more lines are started; empty if lines are started.")
    stopped: bool = Field(default=False, description="Whether it paused itself after too many failures.")
    cancelled: bool = False
    next: int = Field(default=0, description="The place of the first line that was never started.")
    again: tuple[int, ...] = Field(default=(), description="Earlier places to start again, or to wait for.")
    pending: dict[str, LineWait] = Field(default={}, description="By saga, the lines that wait for a provider.")
    ended: EndedField = Field(default_factory=EndedAttempts)
    failed: int = Field(default=0, description="Lines that failed since the start or the last resume.")
    streak: Streak = Streak()
    taken: Amounts = Field(default={})
    returned: Amounts = Field(default={})
    withdrawn: tuple[int, ...] = Field(
        default=(), description="Places that a corrected file left out, and that have no effects."
    )

    @property
    def waiting(self) -> int:
        """How many lines are left to run."""
        return max(0, self.batch.lines - self.next) + len(self.again)

    def failures(self) -> list[int]:
        """The places of lines that can be tried again, because they have no effects."""
        withdrawn = {*self.withdrawn}
        last = self.ended.last_states.items()
        return [place for place, state in last if state in _WITHOUT_EFFECT and place not in withdrawn]

    def after(self, rollbacks: Iterable[LateRollback]) -> Self:
        """Return the state with these attempts marked as compensated and their refunds added, each at most once."""
        refunds = {rollback.attempt: rollback.returned for rollback in rollbacks}
        if not refunds:
            return self

        returned = Counter(self.returned)
        states = [*self.ended.states]
        for index, attempt in enumerate(self.ended):
            # A rollback may be reported twice. It names the attempt with its old state, so it matches only once.
            if attempt in refunds:
                states[index] = Ending.COMPENSATED
                returned.update(refunds[attempt])
        ended = EndedAttempts([*self.ended.places], [*self.ended.numbers], states)
        return self.model_copy(update={"ended": ended, "returned": dict(returned)})

    def resumed(self, *, retry: bool) -> Self:
        """The state to start the swarm with again; with ``retry`` its failed lines are tried again."""
        failures = self.failures() if retry else []
        return self.model_copy(
            update={
                "paused": "",
                "stopped": False,
                "cancelled": False,
                "failed": 0,
                "streak": Streak(),
                # A line may have ended its wait while no swarm ran to receive its signal.
                "pending": {},
                # If the swarm was cancelled during a retry, a failed line may be in ``again`` already.
                "again": tuple(dict.fromkeys((*self.again, *failures))),
            }
        )


class SwarmStatus(Frozen):
    """The status of a swarm; ``states`` counts lines by how their last attempt ended."""

    batch: BatchRef
    running: int
    pending: dict[str, LineWait] = Field(default={}, description="By saga, the running lines that wait for a provider.")
    states: dict[Ending, int]
    attempts: int = Field(description="How many attempts have ended.")
    paused: str
    stopped: bool
    cancelled: bool
    taken: Amounts
    returned: Amounts
    withdrawn: tuple[int, ...] = ()

    @property
    def lines(self) -> int:
        """The number of lines, without those that a corrected file left out."""
        return self.batch.lines - len(self.withdrawn)

    @property
    def ended(self) -> int:
        """The number of lines that have ended."""
        return sum(self.states.values())


def status_of(state: SwarmState, *, running: int = 0) -> SwarmStatus:
    """The status of a swarm, from its state."""
    last = state.ended.last_states
    states = Counter(last.values())
    # A withdrawn line keeps its attempts in ``ended``, but no longer counts as a line of the batch.
    states.subtract(last[place] for place in state.withdrawn if place in last)
    return SwarmStatus(
        batch=state.batch,
        running=running,
        pending=state.pending if running else {},
        states={ending: lines for ending, lines in states.items() if lines > 0},
        attempts=len(state.ended),
        paused=state.paused,
        stopped=state.stopped,
        cancelled=state.cancelled,
        taken=state.taken,
        returned=state.returned,
        withdrawn=state.withdrawn,
    )
