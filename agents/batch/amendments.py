"""Amends a batch from a corrected or extended file: which lines to run, and which may already have effects.

Lines start in the order of the latest file. A line counts as executed if its effects may remain::

    id    in the batch    in the new file    what happens
    a     executed        the same           it is not run again
    b     executed        another text       the file is refused
    c     rolled back     another text       it is run with the new text
    d     rolled back     missing            it is withdrawn
    e     running         missing            it is cancelled, and withdrawn once it has no effect
    f                     new                it is run
    g     executed        invalid            it stays as it has run
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

from sqlalchemy import Connection

from countermand.agents.batch.lines import DEFAULT_ID, MAX_LINES, BatchLine, InvalidBatchLine
from countermand.agents.batch.snapshot import lines_of_0_6, recorded_attempts, with_lost_attempts
from countermand.agents.batch.state import BatchItem, BatchSettings
from countermand.agents.batch.store import StoredBatch, load_erased_lines, no_check
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import counted
from countermand.saga.records import jobs
from countermand.saga.records.store import records_of

_MAX_LISTED = 5


class BatchConflict(CountermandError):
    """The batch's id is reserved, or the batch can't be run with these lines now."""


class LinesAlreadyExecuted(BatchConflict):
    """A corrected file changes lines that may already have effects; ``refused`` lists them."""

    def __init__(self, refused: tuple[InvalidBatchLine, ...]) -> None:
        super().__init__("; ".join(f"line {line.number}: {line.reason}" for line in refused))
        self.refused = refused


class DuplicateLines(BatchConflict):
    """A file has ``lines`` that another ``batch`` has run with effects, or may still run."""

    def __init__(self, batch: str, lines: Sequence[BatchLine]) -> None:
        ids = ", ".join(line.shown_id for line in lines[:_MAX_LISTED])
        more = ", …" if len(lines) > _MAX_LISTED else ""
        super().__init__(f"batch {batch} also has {counted(len(lines), 'line')} of this file ({ids}{more})")
        self.batch = batch
        self.lines = lines


def is_same_file(items: Sequence[BatchItem], file: Sequence[BatchLine]) -> bool:
    """Whether a file has just the valid lines that a batch was last given."""
    given = {item.line.id: item.line.content for item in items if not item.is_omitted and not item.line.problem}
    return given == {line.id: line.content for line in file if not line.problem}


async def amend(batch: StoredBatch, before: Sequence[BatchItem], file: Sequence[BatchLine]) -> list[BatchItem]:
    """Return all lines of a batch, as a file corrects and extends them. A new batch has no lines before.

    Raises:
        BatchConflict: The batch would have too many lines, or has lost one that the file may repeat.
        LinesAlreadyExecuted: The file changes lines that may have effects. It is unclear if the user wants both.
    """
    batch_id = batch.state.id
    known = {item.line.id for item in before}
    new_lines = [line for line in file if line.id not in known]
    if (total := len(before) + len(new_lines)) > MAX_LINES:
        raise BatchConflict(
            f"batch {batch_id!r} would have {total:,} lines, but the limit is {MAX_LINES:,}: choose another --batch"
        )
    added = await _new_items(batch, before, new_lines)

    lines = {line.id: line for line in file}
    refused: list[InvalidBatchLine] = []
    amended: list[BatchItem] = []
    for item in await with_lost_attempts(batch.client, batch_id, [*before, *added]):
        line = lines.get(item.line.id)
        if line is None:
            amended.append(item.omitted())
        elif item.may_have_effect and line.problem:
            as_run = item.line.model_copy(update={"number": line.number, "cells": line.cells})
            amended.append(item.model_copy(update={"line": as_run, "is_omitted": False}))
        elif item.may_have_effect and item.request != line.request_digest:
            refused.append(InvalidBatchLine(number=line.number, field="id", reason=_why_refused(item, line)))
        else:
            amended.append(_with_line(item, line))
    if refused:
        raise LinesAlreadyExecuted(tuple(refused))
    was_valid = {item.line.id for item in before if not item.line.problem}
    _check_lines_are_new([line for line in file if not line.problem and line.id not in was_valid], amended)
    return _in_file_order(amended, file)


async def _new_items(batch: StoredBatch, before: Sequence[BatchItem], lines: Sequence[BatchLine]) -> list[BatchItem]:
    """Make the items of added lines. Raises ``BatchConflict`` if one may have run under another pseudonym."""
    batch_id = batch.state.id
    key = await records_of(batch.client).word_key(batch.client)
    recorded = {line_id for line_id, _ in await recorded_attempts(batch.client, batch_id)}

    def pseudonym_of(line: BatchLine) -> str:
        # 0.6 had no pseudonyms. If a line's row was lost, only its id still leads to the record of its saga.
        if not line.has_default_id or line.id in recorded:
            return ""
        # With the batch's id in it, nobody can test a guess by running it in a batch of their own.
        return f"text-{key.pseudonym(f'{batch_id}/{line.id}')[:16]}"

    added = [
        BatchItem(batch=batch_id, position=at, line=line, request=line.request_digest, pseudonym=pseudonym_of(line))
        for at, line in enumerate(lines, start=len(before))
    ]
    # A database that was lost with its key gets its records back from Temporal.
    unknown = sorted(filter(DEFAULT_ID.fullmatch, recorded.difference(item.id for item in (*before, *added))))
    if unknown and any(item.pseudonym for item in added):
        raise BatchConflict(
            f"batch {batch_id!r} has lost the line of its saga {batch_id}/{unknown[0]}, which a line without an id may "
            "repeat: run only the lines that are left, as another batch"
        )
    return added


def _in_file_order(items: Sequence[BatchItem], file: Sequence[BatchLine]) -> list[BatchItem]:
    """Exchange the positions of a file's lines, so that they ascend. The lines that it omits keep theirs."""
    by_id = {item.line.id: item for item in items}
    positions = sorted(by_id[line.id].position for line in file)
    for line, position in zip(file, positions, strict=True):
        # For a large file, copying every item would take seconds.
        if by_id[line.id].position != position:
            by_id[line.id] = by_id[line.id].model_copy(update={"position": position})
    return [*by_id.values()]


def _with_line(item: BatchItem, line: BatchLine) -> BatchItem:
    """Give an item its line in the file, and queue it if that is a correction."""
    if item.line is line and not item.attempt:
        # It was just added. For a large file, the copy would take seconds.
        return item
    amended = item.model_copy(update={"line": line, "request": line.request_digest, "is_omitted": False})
    # The digest stands for the request, which may have been erased.
    before = (item.request, item.line.model, item.line.max_attempts, item.line.problem)
    is_corrected = before != (amended.request, line.model, line.max_attempts, line.problem)
    return amended.requeued() if is_corrected else amended


def _check_lines_are_new(added: Sequence[BatchLine], items: Sequence[BatchItem]) -> None:
    """Raise ``LinesAlreadyExecuted`` if an added line may be an executed one under another id.

    Say a file has no ids, and its prompt is reworded. Each line then looks as if it was removed, and another added.
    """
    missing = [item for item in items if item.is_omitted and item.may_have_effect]
    if not added or not missing:
        return
    if any(line.has_default_id for line in (*added, *(item.line for item in missing))):
        reason = (
            f"without ids, this may repeat the former line {missing[0].line.number}, which has run: restore that line "
            "with its prompt and options, or run only the remaining lines as another batch"
        )
        raise LinesAlreadyExecuted((InvalidBatchLine(number=added[0].number, field="id", reason=reason),))


def _why_refused(item: BatchItem, line: BatchLine) -> str:
    """The error for a line whose request was changed although it may have effects."""
    saga = item.saga
    if item.is_running:
        return f"saga {saga} is still running: wait for its end, or cancel the batch"
    if item.line.text == line.text and item.line.request != line.request:
        # The operator has probably forgotten an option, and a new id would repeat the effect.
        return f"{line.shown_id!r} has run with another user or configuration: pass the same options as before"
    if item.state in {TurnOutcome.UNDECLARED, TurnOutcome.COMPENSATED, TurnOutcome.REVOKED}:
        advice = "check its effect, and give the line a new id"
        return f"{line.shown_id!r} may have called an undeclared tool in saga {saga}: {advice}"
    statuses = {
        TurnOutcome.COMMITTED: "was already executed",
        TurnOutcome.KEPT: "was partly executed",
        TurnOutcome.COMPENSATING: "was left rolling back",
        TurnOutcome.PARTLY_COMPENSATED: "was only partly undone",
    }
    status = statuses.get(TurnOutcome(item.state), "needs attention")
    return (
        f"{line.shown_id!r} {status} with different content, as saga {saga}: give this line a new id, "
        f"or revoke an executed one first ('countermand saga revoke {saga}')"
    )


async def duplicate_check(
    batch: StoredBatch, items: Sequence[BatchItem], settings: BatchSettings
) -> Callable[[Connection], None]:
    """Return a check that raises ``DuplicateLines`` if another batch of the tenant has a line that is being queued.

    Say a user corrects one line, saves the file as ``orders-fixed.csv``, and runs that. This makes a new batch, which
    would execute all the other lines a second time. The check belongs in the transaction that queues them, so that
    of two batches that start at once, the second finds the first.
    """
    if not settings.refuse_duplicates:
        return no_check
    # A line that was queued all along has kept other batches from running it, unless its own was cancelled.
    stayed_queued = _queued(() if batch.state.is_cancelled else batch.items)
    queued = [item for identity, item in _queued(items).items() if identity not in stayed_queued]
    added = {item.identity: item.line for item in queued}
    # Records also cover the batches whose rows were erased, or lost in a restore. They have a line's own digest.
    added |= {item.request: item.line for item in queued}
    sagas = await records_of(batch.client).with_effects_for([*added], settings.principal.tenant)
    recorded = [(saga.partition("/")[0], request) for saga, request in sagas.items()]
    tenant = settings.principal.stored.tenant
    unlisted = [*await lines_of_0_6(batch.client, tenant, added), *await load_erased_lines(batch.client, tenant)]
    recorded += [(item.batch, item.identity) for item in unlisted]
    executed = [outcome for outcome in TurnOutcome if outcome.executed]

    def check(connection: Connection) -> None:
        stored = connection.execute(jobs.repeated_items(batch.client.namespace, batch.state.id, executed))
        by_batch = defaultdict[str, dict[str, BatchLine]](dict)
        for other, request in (*recorded, *stored):
            if request in added and other != batch.state.id:
                by_batch[other][added[request].id] = added[request]
        if by_batch:
            other = min(by_batch)
            raise DuplicateLines(other, sorted(by_batch[other].values(), key=lambda line: line.number))

    return check


def _queued(items: Sequence[BatchItem]) -> dict[str, BatchItem]:
    return {item.identity: item for item in items if item.state == jobs.QUEUED}
