"""Amends a batch from a corrected or extended file: which lines to run, and which may already have effects.

A line never changes its index in the batch, so the ids of its sagas don't change either. Lines that a file leaves out
keep their indexes; lines that it adds come last. A line counts as executed if its effects may remain::

    id    in the batch    in the new file    what happens
    a     executed        the same           it is not run again
    b     executed        another text       the file is refused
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

from temporalio.client import Client, WorkflowExecutionStatus

from countermand.agents.batch.batch_file import InvalidBatchLine
from countermand.agents.batch.lines import BatchLine, saga_id
from countermand.agents.batch.snapshot import AttemptUpdate, BatchNotFound, BatchSnapshot, read_snapshot
from countermand.agents.batch.state import CANCELLED, BatchState, EndedAttempt
from countermand.agents.batch.workflow import PAUSED_MEMO
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.history.temporal_queries import owner_query
from countermand.saga.model.access import TenantScope
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.ids import BATCH, BATCH_TYPE

_OTHER_OPTIONS = "has run with another user or configuration: pass the same options as before"

_MAX_LISTED = 5

STANDARD_INPUT = "-"
"""The name of standard input on the command line."""


@dataclass(frozen=True)
class BatchAmendment:
    """The difference between a batch and the file that amends it.

    Attributes:
        lines: All lines of the batch, with the file's corrections and additions.
        present: The indexes of the lines that the file contains.
        corrected: The indexes of existing lines whose content has changed.
        reworded: The indexes of corrected lines that have become different requests.
        before: The lines that the batch had.
    """

    lines: tuple[BatchLine, ...]
    present: frozenset[int]
    corrected: frozenset[int]
    reworded: frozenset[int]
    before: Sequence[BatchLine]

    @property
    def adds_lines(self) -> bool:
        """Whether the file has lines that the batch lacks."""
        return len(self.lines) > len(self.before)

    @property
    def omitted(self) -> tuple[int, ...]:
        """The indexes of the lines that the file does not have."""
        return tuple(index for index in range(len(self.lines)) if index not in self.present)

    def changes(self, state: BatchState) -> bool:
        """Whether the file differs from the one that a batch is running."""
        return self.adds_lines or bool(self.corrected) or self.omitted != state.omitted

    def compared_with(self, changes: Sequence[AttemptUpdate]) -> Self:
        """Mark an added line as reworded if the record of its last attempt is for a different request."""
        last_changes = {change.attempt.place: change for change in changes}
        reworded = set(self.reworded)
        for index, change in last_changes.items():
            if index < len(self.before) or change.request == self.lines[index].request_digest:
                continue
            # A recovery's record may lack the digest. Its line is refused if it has effects, and else not run again.
            if change.request or change.attempt.state.executed:
                reworded.add(index)
        return replace(self, corrected=self.corrected | reworded, reworded=frozenset(reworded))

    def refused(self, state: BatchState) -> tuple[InvalidBatchLine, ...]:
        """Return an error for each reworded line whose earlier version may have effects.

        Such a line is refused because it is unclear whether the user wants both versions.
        """
        last_attempts = state.ended.last()
        refused = [*self._added_with_other_options(state)]
        for index in sorted(self.reworded):
            line = self.lines[index]
            if not state.may_have_effect(index):
                continue
            if saga := state.running.get(index):
                reason = f"saga {saga} is still running: wait for its end, or cancel the batch"
            elif index < len(self.before) and self.before[index].text == line.text:
                # The operator has probably forgotten an option, and a new id would repeat the effect.
                reason = f"{line.id!r} {_OTHER_OPTIONS}"
            else:
                reason = _already_executed_error(state.batch.id, line, last_attempts[index])
            refused.append(InvalidBatchLine(number=line.number, field="id", reason=reason))
        return tuple(refused)

    def _added_with_other_options(self, state: BatchState) -> Iterator[InvalidBatchLine]:
        """Find lines that only look new, because an option was forgotten: a default id includes a line's user."""
        executed = {line.text: line for index, line in enumerate(self.before) if state.may_have_effect(index)}
        for line in self.lines[len(self.before) :]:
            if line.text in executed and executed[line.text].configured != line.configured:
                yield InvalidBatchLine(number=line.number, field="id", reason=f"this line {_OTHER_OPTIONS}")

    def apply(self, state: BatchState) -> BatchState:
        """Return a state that queues the file's corrected lines, and those that never ran."""
        never_run = {index for index in state.omitted if index not in state.ended.last_states}
        wanted = {*state.queue, *never_run, *self.corrected} & self.present
        queued = state.with_queue([index for index in wanted if not state.may_have_effect(index)])
        return queued.model_copy(update={"omitted": self.omitted})


def amend(before: Sequence[BatchLine], file: Sequence[BatchLine]) -> BatchAmendment:
    """Compare a batch's lines with a file that corrects or extends them. A new batch has no lines before."""
    lines = list(before)
    indexes = {line.id: index for index, line in enumerate(before)}
    present: set[int] = set()
    corrected: set[int] = set()
    reworded: set[int] = set()
    for line in file:
        index = indexes.get(line.id)
        if index is None:
            present.add(len(lines))
            lines.append(line)
            continue
        present.add(index)
        if before[index].content != line.content:
            corrected.add(index)
        if before[index].request != line.request:
            reworded.add(index)
        lines[index] = line
    return BatchAmendment(tuple(lines), frozenset(present), frozenset(corrected), frozenset(reworded), before)


def _already_executed_error(batch: str, line: BatchLine, ended: EndedAttempt) -> str:
    """The error for a line whose text was changed after it had effects."""
    saga = saga_id(batch, line, ended.attempt)
    statuses = {
        TurnOutcome.COMMITTED: "was already executed",
        TurnOutcome.KEPT: "was partly executed",
        TurnOutcome.COMPENSATING: "was left rolling back",
        TurnOutcome.PARTLY_COMPENSATED: "was only partly undone",
    }
    status = statuses.get(ended.state, "needs attention")
    return (
        f"{line.id!r} {status} with different content, as saga {saga}: give this line a new id, "
        f"or revoke an executed one first ('countermand saga revoke {saga}')"
    )


# Finds the lines of a file that another batch has already executed.


class DuplicateLines(NamedTuple):
    """Lines that another batch has run with effects, or may still run."""

    batch: str
    lines: tuple[BatchLine, ...]

    def __str__(self) -> str:
        ids = ", ".join(line.id for line in self.lines[:_MAX_LISTED])
        more = ", …" if len(self.lines) > _MAX_LISTED else ""
        return f"batch {self.batch} also has {counted(len(self.lines), 'line')} of this file ({ids}{more})"


def default_batch_id(file: str, lines: Sequence[BatchLine]) -> str:
    """Derive a batch id from a file's name and content, so that running the same file again resumes the same batch."""
    content = "\n".join(line.model_dump_json() for line in lines)
    return f"{_stem(file)}-{hashlib.sha256(content.encode()).hexdigest()[:12]}"


async def find_duplicates(
    client: Client, batch_id: str, lines: Sequence[BatchLine], *, tenant: str
) -> DuplicateLines | None:
    """Find lines with the same id and request that another batch of the tenant has executed, or may still execute.

    Say a user corrects one line, saves the file as ``orders-fixed.csv``, and runs that. This makes a new batch, which
    would execute all the other lines a second time.

    Returns the matches in one such batch, or None. Lines that ``batch_id`` already has are not compared. Temporal's
    visibility store lags a little, so two batches that start at the same moment may not find each other.
    """
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    own_ids: set[str] = set()
    with suppress(BatchNotFound):
        own_ids = {line.id for line in (await read_snapshot(client, batch_id)).lines}
    new = {line.request_digest: line for line in lines if line.id not in own_ids}
    if not new:
        return None

    # Batches are read before records, so that a batch which finishes meanwhile is found in either.
    records = records_of(client)
    others = await _batches_to_compare(client, tenant, has_records=await records.has_database())
    for other_id in sorted(others - {batch_id}):
        with suppress(BatchNotFound):
            executed = _executed_or_queued_requests(await read_snapshot(client, other_id))
            if same := tuple(line for request, line in new.items() if request in executed):
                return DuplicateLines(other_id, same)

    by_batch = defaultdict[str, list[BatchLine]](list)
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
    of_tenant = owner_query(TenantScope(tenant=tenant))
    query = f"WorkflowType = '{BATCH_TYPE}' AND ExecutionStatus != 'ContinuedAsNew' AND {of_tenant}"
    # Temporal lists each run of a batch workflow, the newest first.
    async for run in client.list_workflows(query):
        batch = run.id.removeprefix(BATCH)
        if batch in batches or batch in finished:
            continue
        is_finished = run.status is WorkflowExecutionStatus.COMPLETED and not await run.memo_value(PAUSED_MEMO, "")
        if is_finished and has_records:
            finished.add(batch)
        else:
            batches.add(batch)
    return batches


def _executed_or_queued_requests(batch: BatchSnapshot) -> set[str]:
    """The request digests of the lines that have effects, or may yet get them."""
    state = batch.state
    # A batch that is only paused is likely to be resumed.
    queued = set[int]() if state.paused.startswith(CANCELLED) else set(state.queue)
    lines = enumerate(batch.lines)
    return {line.request_digest for index, line in lines if index in queued or state.may_have_effect(index)}


def _stem(file: str) -> str:
    """A file's name without its extension, in a form that is valid as the beginning of a batch id."""
    stem = "stdin" if file == STANDARD_INPUT else PurePath(file).stem
    return re.sub(r"[^A-Za-z0-9._-]+", "-", stem)[:48]
