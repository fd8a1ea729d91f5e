"""Amends a batch from a corrected or extended file: which lines to run, and which may already have effects.

A line never changes its place in the batch, so the ids of its sagas don't change either. Lines that a file leaves out
keep their places; lines that it adds come last. A line counts as *placed*, like an order, if its effects may remain::

    id    in the batch    in the new file    what happens
    a     placed          the same           it is not run again
    b     placed          another text       the file is refused
    c     rolled back     another text       it is run with the new text
    d     rolled back     missing            it is withdrawn
    e     running         missing            it is cancelled, and withdrawn once it has no effect
    f                     new                it is run
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import NamedTuple, Self

from pydantic import ValidationError
from temporalio.client import Client, WorkflowExecutionStatus

from countermand.agents.chat.ending import Ending
from countermand.agents.swarm.batch_file import BadLine
from countermand.agents.swarm.lines import Line, saga_id
from countermand.agents.swarm.snapshot import AttemptUpdate, BatchSnapshot, NoSuchSwarm, read_snapshot
from countermand.agents.swarm.state import CANCELLED, EndedAttempt, SwarmState
from countermand.agents.swarm.workflow import PAUSED_MEMO
from countermand.saga.history.requests import owner_query
from countermand.saga.model.ids import SWARM
from countermand.saga.model.types import Principal
from countermand.saga.model.wording import counted

_OTHER_OPTIONS = "has run with another user or configuration: pass the same options as before"

_MAX_LISTED = 5

STANDARD_INPUT = "-"
"""The name of standard input on the command line."""


@dataclass(frozen=True)
class Amendment:
    """The difference between a batch and the file that amends it. A line's *place* is its index in the batch, from 0.

    Attributes:
        lines: All lines of the batch, with the file's corrections and additions.
        present: The places of the lines that the file contains.
        corrected: The places of existing lines whose content has changed.
        reworded: The places of corrected lines that have become different requests.
        before: The lines that the batch had.
    """

    lines: tuple[Line, ...]
    present: frozenset[int]
    corrected: frozenset[int]
    reworded: frozenset[int]
    before: Sequence[Line]

    @property
    def adds_lines(self) -> bool:
        """Whether the file has lines that the batch lacks."""
        return len(self.lines) > len(self.before)

    @property
    def omitted(self) -> tuple[int, ...]:
        """The places of the lines that the file does not have."""
        return tuple(place for place in range(len(self.lines)) if place not in self.present)

    def changes(self, state: SwarmState) -> bool:
        """Whether the file differs from the one that a batch is running."""
        return self.adds_lines or bool(self.corrected) or self.omitted != state.omitted

    def compared_with(self, changes: Sequence[AttemptUpdate]) -> Self:
        """Count the added lines as reworded whose last attempt, as its record shows, was for another request."""
        last_changes = {change.attempt.place: change for change in changes}
        reworded = set(self.reworded)
        for place, change in last_changes.items():
            if place < len(self.before) or change.request == self.lines[place].request_digest:
                continue
            # A record of 0.4 has no digest. Such a line is refused if it has effects, and otherwise not run again.
            if change.request or change.attempt.state.placed:
                reworded.add(place)
        return replace(self, corrected=self.corrected | reworded, reworded=frozenset(reworded))

    def refused(self, state: SwarmState) -> tuple[BadLine, ...]:
        """Return an error for each reworded line whose earlier version may have effects.

        Such a line is refused because it is unclear whether the user wants both versions.
        """
        last_attempts = state.ended.last()
        refused = [*self._added_with_other_options(state)]
        for place in sorted(self.reworded):
            line = self.lines[place]
            if not state.may_have_effect(place):
                continue
            if saga := state.running.get(place):
                reason = f"saga {saga} is still running: wait for its end, or cancel the batch"
            elif place < len(self.before) and self.before[place].text == line.text:
                # The operator has probably forgotten an option, and a new id would repeat the effect.
                reason = f"{line.id!r} {_OTHER_OPTIONS}"
            else:
                reason = _why_placed(state.batch.id, line, last_attempts[place])
            refused.append(BadLine(number=line.number, field="id", reason=reason))
        return tuple(refused)

    def _added_with_other_options(self, state: SwarmState) -> Iterator[BadLine]:
        """Find lines that only look new, because an option was forgotten: a default id includes a line's user."""
        placed = {line.text: line for place, line in enumerate(self.before) if state.may_have_effect(place)}
        for line in self.lines[len(self.before) :]:
            if line.text in placed and placed[line.text].configured != line.configured:
                yield BadLine(number=line.number, field="id", reason=f"this line {_OTHER_OPTIONS}")

    def apply(self, state: SwarmState) -> SwarmState:
        """The state in which the file's lines are queued that are corrected, or have never run."""
        never_run = {place for place in state.omitted if place not in state.ended.last_states}
        wanted = {*state.queue, *never_run, *self.corrected} & self.present
        queued = state.with_queue([place for place in wanted if not state.may_have_effect(place)])
        return queued.model_copy(update={"omitted": self.omitted})


def amend(before: Sequence[Line], file: Sequence[Line]) -> Amendment:
    """Compare a batch's lines with a file that corrects or extends them. A new batch has no lines before."""
    lines = list(before)
    places = {line.id: place for place, line in enumerate(before)}
    present: set[int] = set()
    corrected: set[int] = set()
    reworded: set[int] = set()
    for line in file:
        place = places.get(line.id)
        if place is None:
            present.add(len(lines))
            lines.append(line)
            continue
        present.add(place)
        if before[place].content != line.content:
            corrected.add(place)
        if before[place].request != line.request:
            reworded.add(place)
        lines[place] = line
    return Amendment(tuple(lines), frozenset(present), frozenset(corrected), frozenset(reworded), before)


def _why_placed(batch: str, line: Line, ended: EndedAttempt) -> str:
    """The error for a line whose text was changed after it had effects."""
    saga = saga_id(batch, line, ended.attempt)
    statuses = {
        Ending.COMMITTED: "was already placed",
        Ending.KEPT: "was partly placed",
        Ending.COMPENSATING: "was left rolling back",
        Ending.PARTLY_COMPENSATED: "was only partly undone",
    }
    status = statuses.get(ended.state, "needs attention")
    return (
        f"{line.id!r} {status} with different content, as saga {saga}: give this line a new id, "
        f"or undo a placed one first ('countermand saga revoke {saga}')"
    )


# Finds the lines of a file that another batch has already placed.


class DuplicateLines(NamedTuple):
    """Lines that another batch has run with effects, or may still run."""

    batch: str
    lines: tuple[Line, ...]

    def __str__(self) -> str:
        ids = ", ".join(line.id for line in self.lines[:_MAX_LISTED])
        more = ", …" if len(self.lines) > _MAX_LISTED else ""
        return f"batch {self.batch} also has {counted(len(self.lines), 'line')} of this file ({ids}{more})"


def default_batch_id(file: str, lines: Sequence[Line]) -> str:
    """Derive a batch id from a file's name and content, so that running the same file again resumes the same batch."""
    content = "\n".join(line.model_dump_json() for line in lines)
    return f"{_stem(file)}-{hashlib.sha256(content.encode()).hexdigest()[:12]}"


async def find_duplicates(
    client: Client, batch_id: str, lines: Sequence[Line], *, tenant: str
) -> DuplicateLines | None:
    """Find lines with the same id and request that another batch of the tenant has placed, or may still place.

    Say a user corrects one line, saves the file as ``orders-fixed.csv``, and runs that. This makes a new batch, which
    would place all the other lines a second time.

    Returns the matches in one such batch, or None. Lines that ``batch_id`` already has are not compared. Temporal's
    visibility store lags a little, so two batches that start at the same moment may not find each other.
    """
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    own_ids: set[str] = set()
    with suppress(NoSuchSwarm):
        own_ids = {line.id for line in (await read_snapshot(client, batch_id)).lines}
    new = {line.request_digest: line for line in lines if line.id not in own_ids}
    if not new:
        return None

    # Batches are read before records, so that a batch which finishes meanwhile is found in either.
    records = records_of(client)
    others = await _batches_to_compare(client, tenant, has_records=await records.has_database())
    for other_id in sorted(others - {batch_id}):
        # A batch of 0.4 can't be read. It starts no more lines either.
        with suppress(NoSuchSwarm, ValidationError):
            placed = _requests_that_may_be_placed(await read_snapshot(client, other_id))
            if same := tuple(line for request, line in new.items() if request in placed):
                return DuplicateLines(other_id, same)

    by_batch = defaultdict[str, list[Line]](list)
    for saga, request in (await records.with_effects_for([*new], tenant)).items():
        by_batch[saga.partition("/")[0]].append(new[request])
    by_batch.pop(batch_id, None)
    if not by_batch:
        return None
    other_id, same_lines = by_batch.popitem()
    return DuplicateLines(other_id, tuple(sorted(same_lines, key=lambda line: line.number)))


async def _batches_to_compare(client: Client, tenant: str, *, has_records: bool) -> set[str]:
    """The ids of a tenant's batches, without finished ones if their records have all that they have done."""
    batches: set[str] = set()
    finished: set[str] = set()
    query = (
        f"WorkflowType = 'Swarm' AND ExecutionStatus != 'ContinuedAsNew' AND {owner_query(Principal(tenant=tenant))}"
    )
    # Temporal lists each run of a swarm, the newest first.
    async for run in client.list_workflows(query):
        batch = run.id.removeprefix(SWARM)
        if batch in batches or batch in finished:
            continue
        is_finished = run.status is WorkflowExecutionStatus.COMPLETED and not await run.memo_value(PAUSED_MEMO, "")
        if is_finished and has_records:
            finished.add(batch)
        else:
            batches.add(batch)
    return batches


def _requests_that_may_be_placed(batch: BatchSnapshot) -> set[str]:
    """The request digests of the lines that have effects, or may yet get them."""
    state = batch.state
    # A batch that is only paused is likely to be resumed.
    queued = set[int]() if state.paused.startswith(CANCELLED) else set(state.queue)
    lines = enumerate(batch.lines)
    return {line.request_digest for place, line in lines if place in queued or state.may_have_effect(place)}


def _stem(file: str) -> str:
    """A file's name without its extension, in a form that is valid as the beginning of a batch id."""
    stem = "stdin" if file == STANDARD_INPUT else PurePath(file).stem
    return re.sub(r"[^A-Za-z0-9._-]+", "-", stem)[:48]
