"""A batch whose file was corrected or extended: which lines to run, and which are already placed.

A line never changes its place in the batch, so the ids of its sagas don't change either. Lines that a file leaves out
keep their places; lines that it adds come last.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from countermand.agents.swarm.batch_file import BadLine
from countermand.agents.swarm.batch_pages import BatchRef
from countermand.agents.swarm.ended_attempts import EndedAttempt
from countermand.agents.swarm.line import Line, saga_id
from countermand.agents.swarm.state import SwarmState
from countermand.agents.turn.ending import Ending

Last = Mapping[int, EndedAttempt]
"""The last attempt at each line that has ended, by the line's place."""


@dataclass(frozen=True)
class Amendment:
    """The difference between a batch and the file that amends it. All places count from 0.

    Attributes:
        lines: The batch's lines, as the file has them now.
        present: The places of the file's lines.
        corrected: The places of earlier lines whose content changed.
        reworded: Those of them with another text, which is another request, not only another model or more attempts.
        known_lines: How many lines the batch had before.
    """

    lines: tuple[Line, ...]
    present: frozenset[int]
    corrected: tuple[int, ...]
    reworded: tuple[int, ...]
    known_lines: int

    def withdrawn(self, last: Last) -> tuple[int, ...]:
        """The places that the file leaves out and that have no effects; they are not started or retried."""
        return tuple(
            place for place in range(len(self.lines)) if place not in self.present and not _is_placed(place, last)
        )

    def changes(self, last: Last, withdrawn: Iterable[int]) -> bool:
        """Whether the file changes what the batch has to run."""
        extended = len(self.lines) > self.known_lines
        return extended or bool(self._to_correct(last)) or {*self.withdrawn(last)} != {*withdrawn}

    def refused(self, batch: str, last: Last) -> tuple[BadLine, ...]:
        """The reworded lines that already had their effects: it is unclear whether both versions are intended."""
        return tuple(
            _refusal(batch, self.lines[place], last[place]) for place in self.reworded if _is_placed(place, last)
        )

    def state(self, known: SwarmState, settings: SwarmState, ref: BatchRef) -> SwarmState:
        """The start of a swarm that runs the lines that were added, corrected, or never started.

        Args:
            known: The batch's progress.
            settings: Model, concurrency and so on.
            ref: The batch with ``lines``.
        """
        last = known.ended.last()
        rejoined = {place for place in known.withdrawn if place not in last}
        waiting = {*known.again, *range(known.next, len(self.lines)), *rejoined, *self._to_correct(last)}
        return settings.model_copy(
            update={
                "batch": ref,
                "next": len(self.lines),
                "again": tuple(sorted(waiting & self.present)),
                "ended": known.ended,
                "taken": known.taken,
                "returned": known.returned,
                "withdrawn": self.withdrawn(last),
            }
        )

    def _to_correct(self, last: Last) -> set[int]:
        return {place for place in self.corrected if not _is_placed(place, last)}


def amend(before: Sequence[Line], file: Sequence[Line]) -> Amendment:
    """Compare a batch's lines with a file that corrects or extends them."""
    lines = list(before)
    present: set[int] = set()
    corrected: list[int] = []
    reworded: list[int] = []
    for line, place in zip(file, find_places(before, file), strict=True):
        if place is None:
            present.add(len(lines))
            lines.append(line)
            continue
        present.add(place)
        if before[place].content != line.content:
            corrected.append(place)
        if before[place].text != line.text:
            reworded.append(place)
        lines[place] = line.model_copy(update={"id": before[place].id})
    return Amendment(tuple(lines), frozenset(present), tuple(corrected), tuple(reworded), len(before))


def find_places(before: Sequence[Line], file: Iterable[Line]) -> list[int | None]:
    """The place in ``before`` of each line of a file, by its id; None for a new line."""
    by_id = {line.id: place for place, line in enumerate(before)}
    return [by_id.get(line.id) for line in file]


def _is_placed(place: int, last: Last) -> bool:
    return place in last and last[place].state.placed


def _refusal(batch: str, line: Line, ended: EndedAttempt) -> BadLine:
    saga = saga_id(batch, line, ended.attempt)
    status = {Ending.COMMITTED: "was already placed", Ending.COMPENSATING: "was left rolling back"}.get(
        ended.state, "needs attention"
    )
    return BadLine(
        number=line.number,
        field="id",
        reason=f"{line.id!r} {status} with different content, as saga {saga}: give this line a new id "
        f"('countermand saga revoke {saga}' undoes a placed one)",
    )
