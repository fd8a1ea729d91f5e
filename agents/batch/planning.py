"""Reads what the plan of a command depends on: the batch's lines, their sagas, and the other batches."""

from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

from temporalio.client import Client, WorkflowExecutionStatus

from countermand.agents.batch.conflicts import BatchConflict
from countermand.agents.batch.duplicates import DuplicateSearch
from countermand.agents.batch.lines import DEFAULT_ID, MAX_LINES, BatchLine
from countermand.agents.batch.plans import Amendment, BatchPlan, Choices, KnownBatch, plan_file
from countermand.agents.batch.snapshot import (
    BatchSnapshot,
    read_snapshot,
    recorded_attempts,
    with_causes,
    with_lost_attempts,
)
from countermand.agents.batch.state import CANCELLED, HELD, BatchItem, BatchSettings, BatchState
from countermand.agents.batch.store import ALL, BatchNotFound, StoredBatch
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.audit.database import JobItemRow
from countermand.saga.history.owners import ownership_of_session
from countermand.saga.history.restore_markers import was_stopped
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.ids import BATCH
from countermand.saga.records.jobs import QUEUED
from countermand.saga.records.store import records_of

_NOT_ABORTED = {WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.COMPLETED}


class PreparedFile(NamedTuple):
    """All that is needed to carry out the plan of a file."""

    stored: StoredBatch
    known: KnownBatch
    amendment: Amendment
    duplicates: DuplicateSearch

    @property
    def plan(self) -> BatchPlan:
        """What would happen."""
        return self.amendment.plan


async def prepare_file(
    client: Client,
    batch_id: str,
    lines: Sequence[BatchLine],
    settings: BatchSettings,
    *,
    task_queue: str,
    choices: Choices,
) -> PreparedFile:
    """Plan to run a file as a batch, which need not exist yet. This changes nothing.

    Raises:
        BatchConflict: The batch is another tenant's, is running with other lines, would have too many, was stopped by
            a restore, or was erased after its effects.
    """
    if await ownership_of_session(client, batch_id):
        # The sagas of both are found by this name.
        raise BatchConflict(f"batch id {batch_id!r} is the name of a conversation: choose another one")
    try:
        snapshot = await read_snapshot(client, batch_id, ALL)
    except BatchNotFound:
        if erased := await records_of(client).erased_sagas(f"{batch_id}/"):
            raise BatchConflict(
                f"batch {batch_id!r} has run, as in saga {erased[0]}, and was erased with its user's data: "
                "run only the lines that are left, as another batch"
            ) from None
        empty = StoredBatch.new(client, BatchState(id=batch_id, settings=settings, task_queue=task_queue))
        snapshot = BatchSnapshot(empty, empty.state, items=(), waits={}, working=())
    stored = snapshot.stored
    if settings.principal.stored.tenant != stored.state.settings.principal.stored.tenant:
        raise BatchConflict(f"batch {batch_id!r} belongs to another tenant: resume it, or choose another batch")

    known = await _known(snapshot)
    unknown: Sequence[BatchItem] = ()
    if not known.is_active:
        items = await with_lost_attempts(client, batch_id, [*known.items, *await _new_items(client, known, lines)])
        unknown = items[len(known.items) :]
        known = known._replace(items=items[: len(known.items)])
    amendment = plan_file(known, unknown, lines, settings.columns, choices)
    duplicates = await DuplicateSearch.of(stored, amendment.items, settings)
    return PreparedFile(stored, known, amendment._replace(plan=await duplicates.added_to(amendment.plan)), duplicates)


async def read_resumable(client: Client, batch_id: str, retry: Collection[str]) -> tuple[StoredBatch, KnownBatch]:
    """Read a batch for ``plan_resume``, with the lines that have not ended or that may have one of these endings.

    Raises:
        BatchNotFound: There is none.
        BatchConflict: A restore has stopped it.
    """
    states = {QUEUED, HELD, *(TurnOutcome.COMPENSATED if ending == CANCELLED else ending for ending in retry)}
    snapshot = await read_snapshot(client, batch_id, JobItemRow.state.in_(states))
    known = await _known(snapshot)
    # Without a workflow, the queued lines would start only through this command, so its plan has to name them.
    return snapshot.stored, known._replace(is_active=snapshot.state.is_active)


async def _known(snapshot: BatchSnapshot) -> KnownBatch:
    """Raises ``BatchConflict`` if a restore has stopped the batch."""
    stored = snapshot.stored
    run = await describe_workflow(stored.client, f"{BATCH}{stored.state.id}")
    # Either the database or Temporal may be from before the batch began.
    if stored.state.is_restored or await was_stopped(stored.client, run):
        raise BatchConflict(
            f"batch {stored.state.id!r} was unfinished when a backup was restored, so any of its lines may have run: "
            "find them with 'countermand saga reconcile', cancel this batch, and run the others as another batch"
        )
    items = await with_causes(stored.client, snapshot)
    # A batch without a running workflow still counts as active if another client is just about to start that.
    is_aborted = run is not None and run.status not in _NOT_ABORTED
    return KnownBatch(snapshot.state, items, not is_aborted and stored.state.after(stored.changes(items)).is_active)


async def _new_items(client: Client, batch: KnownBatch, file: Sequence[BatchLine]) -> list[BatchItem]:
    """Make the items of the lines that a file adds.

    Raises:
        BatchConflict: There would be too many, or one may have run under another pseudonym.
    """
    batch_id = batch.state.id
    before = batch.items
    known = {item.line.id for item in before}
    lines = [line for line in file if line.id not in known]
    if (total := len(before) + len(lines)) > MAX_LINES:
        raise BatchConflict(
            f"batch {batch_id!r} would have {total:,} lines, but the limit is {MAX_LINES:,}: choose another batch"
        )
    key = await records_of(client).word_key(client)
    recorded = {line_id for line_id, _ in await recorded_attempts(client, batch_id)}

    def item_of(position: int, line: BatchLine) -> BatchItem:
        item = partial(BatchItem, batch=batch_id, position=position, line=line, request=line.request_digest)
        # 0.6 had no pseudonyms. If a line's row was lost, only its id still leads to the record of its saga.
        if not line.has_default_id or line.id in recorded:
            return item()
        # With the batch's id in it, nobody can test a guess by running it in a batch of their own.
        return item(pseudonym=f"text-{key.pseudonym(f'{batch_id}/{line.id}')[:16]}")

    added = [item_of(position, line) for position, line in enumerate(lines, start=len(before))]
    # A database that was lost with its key gets its records back from Temporal.
    unknown = sorted(filter(DEFAULT_ID.fullmatch, recorded.difference(item.id for item in (*before, *added))))
    if unknown and any(item.pseudonym for item in added):
        raise BatchConflict(
            f"batch {batch_id!r} has lost the line of its saga {batch_id}/{unknown[0]}, which a line without an id may "
            "repeat: run only the lines that are left, as another batch"
        )
    return added
