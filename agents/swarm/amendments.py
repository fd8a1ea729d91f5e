"""Amends a batch from a corrected or extended file: which lines to run, and which may already have effects.

A line never changes its place in the batch, so the ids of its sagas don't change either. Lines that a file leaves out
keep their places; lines that it adds come last. A line counts as *placed*, like an order, if its effects may remain::

    id    in the batch    in the new file    what happens
    a     placed          the same           it is not run again
    b     placed          another text       the file is refused
    c     rolled back     another text       it is run with the new text
    d     rolled back     missing            it is withdrawn
    e                     new                it is run
"""

import hashlib
import re
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import PurePath
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.swarm.batch_file import BadLine
from countermand.agents.swarm.lines import BatchRef, Line, load_lines, saga_id
from countermand.agents.swarm.report import FILE_MEMO, read_start_state, read_swarm_with_retries
from countermand.agents.swarm.state import EndedAttempt, SwarmState
from countermand.agents.turn.ending import Ending
from countermand.saga.history.requests import if_found
from countermand.saga.model.ids import SWARM

Last = Mapping[int, EndedAttempt]
"""The last attempt at each line that has ended, by the line's place."""

MAX_BATCHES = 20
"""How many batches with the same file name are compared, newest first."""

STANDARD_INPUT = "-"
"""The name of standard input on the command line."""


@dataclass(frozen=True)
class Amendment:
    """The difference between a batch and the file that amends it. A line's *place* is its index in the batch, from 0.

    Attributes:
        lines: All lines of the batch, with the file's corrections and additions.
        present: The places of the lines that the file contains.
        corrected: The places of existing lines whose text, model or ``max_attempts`` changed.
        reworded: The places of corrected lines whose text changed, which makes them different requests.
        known_lines: How many lines the batch had before.
    """

    lines: tuple[Line, ...]
    present: frozenset[int]
    corrected: tuple[int, ...]
    reworded: tuple[int, ...]
    known_lines: int

    def withdrawn(self, last: Last) -> tuple[int, ...]:
        """Return the places of the lines that the file omits and that have no effects; these lines will not run."""
        omitted = [place for place in range(len(self.lines)) if place not in self.present]
        return tuple(place for place in omitted if not _is_placed(place, last))

    def changes(self, last: Last, withdrawn: Iterable[int]) -> bool:
        """Whether the file changes what the batch has to run. ``withdrawn`` has the places withdrawn so far."""
        adds_lines = len(self.lines) > self.known_lines
        withdraws_or_restores_lines = set(self.withdrawn(last)) != set(withdrawn)
        return adds_lines or withdraws_or_restores_lines or bool(self._to_correct(last))

    def refused(self, batch: str, last: Last) -> tuple[BadLine, ...]:
        """Return an error for each reworded line whose earlier version may have left effects.

        Such a line is refused because it is unclear whether the user wants both versions.
        """
        return tuple(
            _refusal(batch, self.lines[place], last[place]) for place in self.reworded if _is_placed(place, last)
        )

    def state(self, known: SwarmState, settings: SwarmState, ref: BatchRef) -> SwarmState:
        """Return the initial state of a swarm that runs the added, corrected and not yet started lines.

        Args:
            known: The batch's previous state, from which the progress is copied.
            settings: The state that supplies all other fields, such as the model and the concurrency.
            ref: The reference to the stored batch that contains the amended ``lines``.
        """
        last = known.ended.last()
        never_started = range(known.next, len(self.lines))
        # An earlier file has left these out before they ran. They run if this file has them again.
        withdrawn_unrun = {place for place in known.withdrawn if place not in last}
        waiting = {*known.again, *never_started, *withdrawn_unrun, *self._to_correct(last)}
        return settings.model_copy(
            update={
                "batch": ref,
                # Withdrawn lines leave gaps, so all lines to run are listed in ``again``.
                "next": len(self.lines),
                "again": tuple(sorted(waiting & self.present)),
                "ended": known.ended,
                "taken": known.taken,
                "returned": known.returned,
                "withdrawn": self.withdrawn(last),
            }
        )

    def _to_correct(self, last: Last) -> set[int]:
        """The places of the corrected lines that can run, because no earlier version of them is in effect."""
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
        lines[place] = line
    return Amendment(tuple(lines), frozenset(present), tuple(corrected), tuple(reworded), len(before))


def find_places(before: Sequence[Line], file: Iterable[Line]) -> list[int | None]:
    """Return, for each line of ``file``, the index of the line with the same id in ``before``, or None if it is new."""
    by_id = {line.id: place for place, line in enumerate(before)}
    return [by_id.get(line.id) for line in file]


def _is_placed(place: int, last: Last) -> bool:
    """Whether the last attempt at a line may have left effects."""
    return place in last and last[place].state.placed


def _refusal(batch: str, line: Line, ended: EndedAttempt) -> BadLine:
    """The error for a line whose text was changed after it had effects."""
    saga = saga_id(batch, line, ended.attempt)
    statuses = {
        Ending.COMMITTED: "was already placed",
        Ending.KEPT: "was partly placed",
        Ending.COMPENSATING: "was left rolling back",
    }
    status = statuses.get(ended.state, "needs attention")
    return BadLine(
        number=line.number,
        field="id",
        reason=f"{line.id!r} {status} with different content, as saga {saga}: give this line a new id "
        f"('countermand saga revoke {saga}' undoes a placed one)",
    )


# Finds the lines of a file that another batch with the same file name has already placed.


class Duplicates(NamedTuple):
    """Lines that another batch has run with effects, or may still run."""

    batch: str
    lines: tuple[Line, ...]


def default_batch_id(file: str, lines: Sequence[Line]) -> str:
    """Derive a batch id from a file's name and content, so that running the same file again resumes the same batch."""
    content = "\n".join(line.model_dump_json() for line in lines)
    return f"{_stem(file)}-{hashlib.sha256(content.encode()).hexdigest()[:12]}"


async def find_duplicates(client: Client, file: str, batch_id: str, lines: Sequence[Line]) -> Duplicates | None:
    """Find lines of a file that another batch with the same file name has placed, or may still place.

    Say a user corrects one line and runs the file again without ``--batch``. That makes a new batch, which would place
    all the other lines a second time.

    Returns the matches in the newest batch that has any, or None. Lines that ``batch_id`` already has are not compared.
    Temporal's visibility store lags a little, so two batches that start at the same moment may not find each other.

    Args:
        client: A client that was connected with ``CountermandPlugin``.
        file: The file's name, without its folder.
        batch_id: The batch to run.
        lines: The file's lines.
    """
    own = await _read_batch(client, batch_id)
    own_ids = {line.id for line in own.lines} if own else set[str]()
    new = [line for line in lines if line.id not in own_ids]
    if not new:
        return None

    async with aclosing(_batches(client, file)) as batches:
        async for other_id in batches:
            other = await _read_batch(client, other_id) if other_id != batch_id else None
            if other is None:
                continue
            placed_texts = {line.id: line.text for line in other.lines_that_may_be_placed()}
            same = tuple(line for line in new if placed_texts.get(line.id) == line.text)
            if same:
                return Duplicates(other_id, same)
    return None


async def _batches(client: Client, file: str) -> AsyncGenerator[str]:
    """Yield the ids of up to ``MAX_BATCHES`` batches that were started from a file of this name, newest first."""
    batches: set[str] = set()
    async for execution in client.list_workflows("WorkflowType = 'Swarm'"):
        batch = execution.id.removeprefix(SWARM)
        # Temporal lists each run of a swarm, so one batch can appear many times.
        if batch not in batches and await execution.memo_value(FILE_MEMO, None) == file:
            batches.add(batch)
            yield batch
        if len(batches) == MAX_BATCHES:
            return


@dataclass(frozen=True)
class _StoredBatch:
    """A batch as Temporal has it.

    Attributes:
        lines: All lines, by place.
        withdrawn: The places of the lines that a corrected file left out.
        final_state: The state that the swarm has returned; None if it is running, or was terminated.
    """

    lines: list[Line]
    withdrawn: frozenset[int]
    final_state: SwarmState | None

    def lines_that_may_be_placed(self) -> list[Line]:
        if self.final_state is not None:
            last_attempts = self.final_state.ended.last().values()
            return [self.lines[attempt.place] for attempt in last_attempts if attempt.state.placed]
        # Until the swarm has completed, any of its lines may still be placed.
        return [line for place, line in enumerate(self.lines) if place not in self.withdrawn]


async def _read_batch(client: Client, batch_id: str) -> _StoredBatch | None:
    """Read a batch's lines and progress; None if the batch is unknown, or its lines have expired."""
    known = await read_swarm_with_retries(client, batch_id)
    # A terminated swarm has neither a status nor a result, but the input of its last run names its lines.
    state = known or await read_start_state(client, batch_id)
    if state is None:
        return None
    lines = await if_found(load_lines(client, state.batch))
    if lines is None:
        return None
    final_state = known if isinstance(known, SwarmState) else None
    return _StoredBatch(lines, frozenset(state.withdrawn), final_state)


def _stem(file: str) -> str:
    """A file's name without its extension, in a form that is valid as the beginning of a batch id."""
    stem = "stdin" if file == STANDARD_INPUT else PurePath(file).stem
    return re.sub(r"[^A-Za-z0-9._-]+", "-", stem)[:48]
