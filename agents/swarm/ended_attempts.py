"""The attempts at a batch's lines that have ended.

A swarm passes them from run to run, for up to 100,000 lines. As separate objects they would take seconds to read, and
more space than a payload has. So they are kept in columns, and many of them are compressed.
"""

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from pydantic import PlainSerializer, PlainValidator, TypeAdapter
from pydantic_core import from_json, to_json

from countermand.agents.turn.ending import Ending

LISTED = 1_000
"""How many attempts are written as a plain list, which is readable in Temporal's web UI."""

_LETTERS = {
    Ending.COMMITTED: "c",
    Ending.NO_EFFECT: "n",
    Ending.OPEN: "o",
    Ending.COMPENSATING: "r",
    Ending.COMPENSATED: "u",
    Ending.NEEDS_ATTENTION: "a",
}
"""How endings are written. They are part of the histories of running swarms: never change them."""

_ENDINGS = {letter: ending for ending, letter in _LETTERS.items()}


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
    columns = [ended.places, ended.numbers, "".join(map(_LETTERS.__getitem__, ended.states))]
    return b64encode(zlib.compress(to_json(columns), 1)).decode()


def _decompress(text: str) -> EndedAttempts:
    places, numbers, letters = from_json(zlib.decompress(b64decode(text)))
    return EndedAttempts(places, numbers, [*map(_ENDINGS.__getitem__, letters)])


def _read(value: object) -> EndedAttempts:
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
