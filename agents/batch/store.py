"""Reads and writes a batch's rows: a job with its ``BatchState``, and an item for each line.

Writers are optimistic, because the database's write lock also holds up the audit log. They read, decide and encrypt
without that lock. The write is refused if a command, or a change of the same lines, has come in between.

For the same reason, no transaction writes many lines. A large change is made in a copy of the batch that has no name,
so that nobody finds it. One short transaction then gives the batch's name to that copy.
"""

import secrets
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial, wraps
from itertools import batched
from typing import Any, Self

from sqlalchemy import ColumnElement, Connection, Row, case, delete, exists, insert, select, true, union, update
from temporalio.client import Client

from countermand.agents.batch.lines import MAX_LINES
from countermand.agents.batch.state import BatchItem, BatchState, ItemChange
from countermand.saga.audit.database import JobItemRow, JobRow
from countermand.saga.model.errors import CountermandError
from countermand.saga.records import jobs
from countermand.saga.records.encryption import seal_all, unseal_all
from countermand.saga.records.shared_database import database_of
from countermand.saga.records.timestamps import microseconds
from countermand.saga.storage.envelope import StorageLocation

ALL = true()
MAY_BE_OUTDATED = JobItemRow.may_be_outdated == true()
IS_RUNNING = JobItemRow.state == jobs.RUNNING
HAS_STARTED = JobItemRow.saga.is_not(None)

ROWS_AT_ONCE = 5_000
"""Each commit rewrites most of the index of requests. But the audit log waits for it, at this size some 0.1 s."""


class BatchNotFound(CountermandError):
    """The database does not have the batch; its file can start it."""

    def __init__(self, batch_id: str) -> None:
        super().__init__(f"batch {batch_id!r} is unknown, or its lines are no longer stored: run its file")


class _WriteConflict(Exception):
    """A write was refused, because what its caller has read is out of date."""


def retried_on_conflict[**P, T](function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Repeat a function that reads and saves a batch, until no other writer has come in between."""

    @wraps(function)
    async def retrying(*args: P.args, **kwargs: P.kwargs) -> T:
        while True:
            with suppress(_WriteConflict):
                return await function(*args, **kwargs)

    return retrying


def _no_command(state: BatchState) -> BatchState:
    return state


def no_check(_connection: Connection) -> None:
    """Accept any write."""


@dataclass(frozen=True)
class StoredBatch:
    """A batch as it was read.

    Attributes:
        client: Has the database and the keys.
        key: The id of its job's row; 0 if it has none yet, like the ``version``.
        version: That of its job's row.
        state: Its settings and totals.
        items: The lines that the reader has asked for, in their order.
        outdated: Those of them whose sagas may be ahead of their rows.
    """

    client: Client
    key: int
    version: int
    state: BatchState
    items: Sequence[BatchItem] = ()
    outdated: Sequence[BatchItem] = ()

    @classmethod
    def new(cls, client: Client, state: BatchState) -> Self:
        """A batch that ``save`` will create."""
        return cls(client, key=0, version=0, state=state.model_copy(update={"created": datetime.now(UTC)}))

    @property
    def written_later(self) -> ColumnElement[bool]:
        """The condition for the lines that were written after this reading; all, if a copy has replaced the batch."""
        is_same_job = exists().where(JobRow.id == self.key, JobRow.name.is_not(None))
        return JobItemRow.version > case((is_same_job, self.version), else_=0)

    def changes(self, items: Iterable[BatchItem]) -> list[ItemChange]:
        """Pair the items that are new or changed with what was read."""
        before = {item.line.id: item for item in self.items}
        return [ItemChange(before.get(item.line.id), item) for item in items if item != before.get(item.line.id)]

    async def next_queued(self, count: int, ended: Collection[int]) -> list[BatchItem]:
        """Read the lines that are to start next, now that those at the places ``ended`` no longer run."""
        rows = await database_of(self.client).read(partial(jobs.next_items, self.key, count, ended))
        return await self.unseal_items(rows)

    async def unseal_items(self, rows: Iterable[jobs.StoredItem]) -> list[BatchItem]:
        """Decrypt rows of this batch."""
        return await unseal_all(self.client, {self._location_of(row.position): row.body for row in rows}, BatchItem)

    async def save(
        self,
        changes: Sequence[ItemChange] = (),
        command: Callable[[BatchState], BatchState] = _no_command,
        check: Callable[[Connection], None] = no_check,
    ) -> BatchState:
        """Change the batch atomically, and return its new state. Callers need ``retried_on_conflict``.

        Args:
            changes: The lines to write.
            command: Changes the state, after its totals were updated. Without one, any concurrent write is a conflict.
            check: Runs last in the transaction, and may raise to undo it.
        """
        if self.version and len(changes) <= ROWS_AT_ONCE:
            return await self._commit(self, changes, command, check)

        has_all_lines = len(self.items) == self.state.counts.total()
        before = self if has_all_lines else await load_batch(self.client, self.state.id, ALL)
        lines = {item.position: item for item in (*before.items, *(change.new for change in changes))}
        copy = replace(self, key=secrets.randbits(63))
        try:
            await copy._insert_unnamed([*lines.values()])  # noqa: SLF001 - a copy of this object
            return await self._commit(copy, changes, command, check)
        finally:
            # If this process dies, the unnamed job expires or is erased like any other.
            await self._remove_unnamed([self.key, copy.key])

    async def _commit(
        self,
        target: StoredBatch,
        changes: Sequence[ItemChange],
        command: Callable[[BatchState], BatchState],
        check: Callable[[Connection], None],
    ) -> BatchState:
        """Write the next version to this batch's own rows, or to a copy that already has the changed lines."""
        is_copy = target is not self

        def swap(version: int, job: jobs.Columns, items: Sequence[jobs.Columns], connection: Connection) -> bool:
            if version and not connection.execute(update(JobRow).filter_by(id=self.key, version=version), job).rowcount:
                return False
            if is_copy:
                self._pass_name_to(target.key, job, connection)
            jobs.replace_items(target.key, items, version + 1, connection)
            check(connection)
            return True

        rows = await self._item_rows([] if is_copy else [change.new for change in changes])
        # Lines end all the time, so a slow command that began again each time would never finish.
        latest = self
        while (latest.key, latest.state.commands) == (self.key, self.state.commands):
            state = command(latest.state.after(changes))
            job = await target._job_row(state, latest.version + 1)
            # An item and its saga's record that were written at once would miss each other: see ``mark_outdated``.
            if await database_of(self.client).write_between_appends(
                partial(swap, latest.version, job, [*rows.values()])
            ):
                return state
            if command is _no_command:
                break
            latest = await load_batch(self.client, state.id, JobItemRow.version > latest.version)
            changes = _not_yet_made(changes, latest.items)
            # What the other writer has stored stays, so a copy needs it too.
            rows |= await target._item_rows(latest.items)
        raise _WriteConflict

    def _pass_name_to(self, copy: int, job: jobs.Columns, connection: Connection) -> None:
        connection.execute(update(JobRow).filter_by(id=self.key).values(name=None))
        # Another client may have created the batch first, or an erasure may have deleted the copy.
        is_taken = jobs.find_job(self.client.namespace, self.state.id, connection)
        if (
            is_taken
            or not connection.execute(update(JobRow).filter_by(id=copy), {**job, "name": self.state.id}).rowcount
        ):
            raise _WriteConflict

    async def _insert_unnamed(self, items: Sequence[BatchItem]) -> None:
        database = database_of(self.client)
        job = {"id": self.key, "namespace": self.client.namespace, **await self._job_row(self.state, 0)}
        await database.write(lambda connection: connection.execute(insert(JobRow), job))
        for part in batched(items, ROWS_AT_ONCE, strict=False):
            rows = await self._item_rows(part)
            await database.write_between_appends(partial(jobs.insert_items, [*rows.values()]))

    async def _remove_unnamed(self, keys: Sequence[int]) -> None:
        database = database_of(self.client)
        unnamed = select(JobRow.id).where(JobRow.id.in_(keys), JobRow.name.is_(None))
        for end in range(ROWS_AT_ONCE, MAX_LINES, ROWS_AT_ONCE):
            first_rows = delete(JobItemRow).where(JobItemRow.job.in_(unnamed), JobItemRow.position < end)
            if not await database.write(lambda connection, part=first_rows: connection.execute(part).rowcount):
                break
        await database.write(partial(jobs.remove_jobs, unnamed))

    async def _job_row(self, state: BatchState, version: int) -> jobs.Columns:
        owner = state.settings.principal.stored
        location = _location_of_state(self.client, state.id, self.key, owner.tenant, owner.user)
        (body,) = await seal_all(self.client, {location: state})
        return {
            "tenant": owner.tenant,
            "account": owner.user,
            "version": version,
            "updated": microseconds(datetime.now(UTC)),
            "is_cancelled": state.is_cancelled,
            "body": body,
        }

    async def _item_rows(self, items: Sequence[BatchItem]) -> dict[int, jobs.Columns]:
        """Encrypt lines, and return their rows by their positions."""
        bodies = await seal_all(self.client, {self._location_of(item.position): item for item in items})
        return {item.position: self._item_row(item, body) for item, body in zip(items, bodies, strict=True)}

    def _item_row(self, item: BatchItem, body: bytes) -> jobs.Columns:
        return {
            "job": self.key,
            "position": item.position,
            "state": item.state,
            "account": item.line.user or "",
            # The envelope has this digest too, and without its key nobody can test a guess of an erased line.
            "request": jobs.ERASED if item.is_erased else item.identity,
            "saga": item.saga if item.attempt else None,
            "saga_state": item.saga_state,
            "may_be_outdated": item.is_running,
            "body": body,
        }

    def _location_of(self, position: int) -> StorageLocation:
        return StorageLocation("", "line of a batch", (self.key, position))


def _not_yet_made(changes: Sequence[ItemChange], written: Sequence[BatchItem]) -> list[ItemChange]:
    """Leave out the changes that another writer has made too, as when both have seen a line end.

    Raises ``_WriteConflict`` if that writer has changed one of the lines in another way.
    """
    remaining = {change.new.position: change for change in changes}
    for item in written:
        if change := remaining.pop(item.position, None):
            # A client that lacks the application's tools sees the same outcome without its money.
            own = change.new.model_copy(update={"outcomes": item.outcomes})
            if (own, change.new.state) != (item, item.state):
                raise _WriteConflict
    return [*remaining.values()]


def _location_of_state(client: Client, batch_id: str, key: int, tenant: str, user: str | None) -> StorageLocation:
    return StorageLocation(tenant, "batch", (client.namespace, batch_id, key, user))


async def load_batch(
    client: Client, batch_id: str, *lines: ColumnElement[bool], limit: int | None = None
) -> StoredBatch:
    """Read a batch, with the lines that meet any of some conditions.

    Raises:
        BatchNotFound: There is none.
        AuditError: The database is unavailable, or a row was edited.
    """

    def read(connection: Connection) -> tuple[Row[Any], list[jobs.StoredItem]]:
        job = jobs.find_job(client.namespace, batch_id, connection)
        if job is None:
            raise BatchNotFound(batch_id)
        if not lines:
            return job, []
        # With OR or ORDER BY, SQLite would scan all lines of the batch.
        of_job = select(*jobs.STORED_ITEM).filter_by(job=job.id)
        return job, sorted(connection.execute(union(*map(of_job.where, lines)).limit(limit)))

    job, rows = await database_of(client).read(read)
    location = _location_of_state(client, batch_id, job.id, job.tenant, job.account)
    (state,) = await unseal_all(client, {location: job.body}, BatchState)
    batch = StoredBatch(client, job.id, job.version, state)
    items = await batch.unseal_items(rows)
    outdated = [item for item, row in zip(items, rows, strict=True) if row.may_be_outdated]
    return replace(batch, items=items, outdated=outdated)


async def load_states(client: Client, stored_tenant: str | None) -> list[BatchState]:
    """Read the states of all batches of a tenant, or of all tenants. Raises ``AuditError`` as ``load_batch`` does."""
    query = select(JobRow).filter_by(namespace=client.namespace).where(JobRow.name.is_not(None))
    if stored_tenant is not None:
        query = query.filter_by(tenant=stored_tenant)
    rows = await database_of(client).read(lambda connection: connection.execute(query).all())
    bodies = {_location_of_state(client, job.name, job.id, job.tenant, job.account): job.body for job in rows}
    return await unseal_all(client, bodies, BatchState)


async def load_erased_lines(client: Client, stored_tenant: str) -> list[BatchItem]:
    """Read the erased lines of a tenant's batches that may have effects. No query finds these by their requests."""
    is_erased = JobItemRow.request == jobs.ERASED
    has_one = (JobRow.tenant == stored_tenant) & JobRow.id.in_(select(JobItemRow.job).where(is_erased))
    batches = [await load_batch(client, batch_id, is_erased) for batch_id in await list_batches(client, has_one)]
    return [item for batch in batches for item in batch.items if item.may_have_effect]


async def list_batches(client: Client, condition: ColumnElement[bool] = ALL) -> list[str]:
    """Return the ids of the batches that meet a condition."""
    query = select(JobRow.name).filter_by(namespace=client.namespace).where(JobRow.name.is_not(None), condition)
    return await database_of(client).read(lambda connection: [*map(str, connection.scalars(query))])
