"""Writes, reads, searches and deletes the records of closed sagas."""

import asyncio
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple, TypeVarTuple

from sqlalchemy import Connection, Engine, Row, Select, select
from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import ApplicationError
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput
from typing_extensions import override

from countermand.saga.audit.chain import Receipt
from countermand.saga.audit.checks import StoredClosing, closings_of, record_fault
from countermand.saga.audit.database import ClosingRow, ReceiptRow, RecordRow
from countermand.saga.audit.entries import HAS_LOG, RestoreEntry, SagaEntries
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.log import AuditLog
from countermand.saga.audit.watermarks import Watermarks
from countermand.saga.history.runs import ClosedSaga, ClosedSagas, closed_sagas_of, read_left_out
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import AuditError
from countermand.saga.model.ids import SWARM_QUEUE, StepKey
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.retries import APPEND
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import Principal
from countermand.saga.records import claims, statements
from countermand.saga.records.lines import Filters, SagaLine, Search, contents_of
from countermand.saga.records.sealing import envelope_of, place_of, seal, unseal
from countermand.saga.records.statements import EPOCH, Closing, microseconds, owned_by, write
from countermand.saga.storage.database import reading, truncate_journal, writing

ColumnsT = TypeVarTuple("ColumnsT")

_BODY = "record of a saga"
_LINE = "summary of a saga"

_DELETED_AT_ONCE = 200
"""Records deleted per transaction. It is small because a deletion blocks appends, for which sagas wait."""


class Count(NamedTuple):
    """The number of sagas with the same start hour, state and failed tool."""

    hour: datetime
    state: SagaState
    failed_tool: str
    sagas: int


class Place(NamedTuple):
    """An execution of a saga, and when it has ended."""

    saga: str
    execution: str
    ended: datetime


class Records(ClosedSagas):
    """The store of closed sagas, in the audit log's database. Methods raise ``AuditError`` if that is unavailable.

    Args:
        database: Returns the database, or None while there is none; called in a thread.
        keys: Returns the keys whose receipts are trusted; called in a thread.
        retention: How long a saga is kept after its state last changed.
        watermarks: Reveal a database that has gone back in time. Then no record or claim is read from it.
    """

    def __init__(
        self,
        database: Callable[[], Engine | None],
        keys: Callable[[], Keyring],
        retention: timedelta,
        watermarks: Watermarks | None = None,
    ) -> None:
        self._keys = keys
        self._database = database
        self._retention = retention
        self._watermarks = watermarks

    @override
    async def find(self, client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
        stored = await asyncio.to_thread(self._verified, saga_id, execution)
        closings: list[ClosedSaga] = []
        for closing in stored:
            place = place_of(_BODY, closing.tenant, closing.account, closing.saga, closing.execution)
            closings.append(await unseal(client, closing.body, place, ClosedSaga))
        if not closings:
            return None
        # A later workflow may have taken over only some of the steps.
        steps = {(step.no, step.tool): step for closing in closings for step in closing.steps}
        of_first = ("started", "task_queue", "options", "request", "answer", "repeated", "thread", "build", "four_eyes")
        own = {name: getattr(closings[0], name) for name in of_first}
        return closings[-1].model_copy(update={**own, "steps": tuple(steps[name] for name in sorted(steps))})

    @override
    async def why_gone(self, saga_id: str) -> str | None:
        rows = await self._rows(select(ReceiptRow.body).filter_by(saga=saga_id).order_by(ReceiptRow.n.desc()).limit(1))
        if not rows:
            return None
        closed = Receipt.model_validate_json(rows[0].body).time
        if microseconds(closed) >= self._horizon():
            return f"saga {saga_id!r} closed on {closed:%Y-%m-%d}, and has no record: it had no effect, or was erased"
        return (
            f"saga {saga_id!r} closed on {closed:%Y-%m-%d}, and records are kept for "
            f"{self._retention / timedelta(days=1):g} days (COUNTERMAND_RECORD_DAYS): look it up at its providers"
        )

    @override
    async def delete_expired(self) -> None:
        await self._delete(select(RecordRow.id).where(RecordRow.decided < self._horizon()).limit(25 * _DELETED_AT_ONCE))

    async def check_current(self) -> None:
        """Raise ``LogBehind`` if the database has gone back in time."""

        def check() -> None:
            if (engine := self._database()) is not None:
                with self._reading_current(engine):
                    return

        await asyncio.to_thread(check)

    async def claimant(self, client: Client, action: str) -> StepKey | None:
        """The step that has last claimed a business action."""

        def read() -> StepKey | None:
            with self._reading_current(self._database_of_claims()) as connection:
                return claims.read_claimant(action, envelope_of(client), connection)

        return await asyncio.to_thread(read)

    async def claim(self, client: Client, action: str, key: StepKey, *, replacing: StepKey | None) -> bool:
        """Claim an action for the step ``key``. Returns False if its current claimant is not ``replacing``."""
        envelope = envelope_of(client)

        def write() -> bool:
            with writing(self._database_of_claims()) as connection:
                if claims.read_claimant(action, envelope, connection) != replacing:
                    return False
                now = microseconds(datetime.now(UTC))
                claims.write_claim(claims.sealed_claim(action, key, now, envelope), connection)
                return True

        return await asyncio.to_thread(write)

    async def search(
        self, client: Client, scope: Principal, search: Search, without: Collection[str] = ()
    ) -> list[SagaLine]:
        """A page of a user's or a tenant's sagas, ``without`` those of some ids."""
        return await self._lines(client, statements.matching(scope, search, without))

    async def lasting(
        self, scope: Principal, filters: Filters, ended: datetime, saga_id: str, *, limit: int
    ) -> list[Place]:
        """The committed and kept sagas that have ended before this one, the last one first."""
        query = statements.lasting(scope, filters, (microseconds(ended), saga_id), since=self._horizon()).limit(limit)
        rows = await self._rows(query)
        return [Place(saga, execution, EPOCH + timedelta(microseconds=decided)) for saga, execution, decided in rows]

    async def lines_of(self, client: Client, scope: Principal, saga_ids: Collection[str]) -> list[SagaLine]:
        """The sagas of these ids, the newest first."""
        # Filter by owner in Python: in SQL, the database would use the owner index instead of the id index.
        named = select(RecordRow.id, RecordRow.tenant, RecordRow.account).where(RecordRow.saga.in_(saga_ids))
        rows = await self._rows(named) if saga_ids else ()
        owned = [id_ for id_, tenant, user in rows if tenant == scope.tenant and scope.user in {None, user}]
        return await self._lines(client, owned) if owned else []

    async def counts(self, scope: Principal) -> list[Count]:
        """Count a user's or a tenant's closed sagas by start hour, state and failed tool."""
        rows = await self._rows(statements.counted(scope))
        return [
            Count(EPOCH + timedelta(hours=hour), SagaState(state), tool, sagas) for hour, state, tool, sagas in rows
        ]

    async def ids_of(self, owner: Principal) -> set[str]:
        """The sagas of a user."""
        return {saga for (saga,) in await self._rows(select(RecordRow.saga).where(*owned_by(owner)))}

    async def erase(self, owner: Principal) -> None:
        """Delete the records of a user."""
        await self._delete(select(RecordRow.id).where(*owned_by(owner)))
        if engine := await asyncio.to_thread(self._database):
            await asyncio.to_thread(truncate_journal, engine)

    def _database_of_claims(self) -> Engine:
        if (engine := self._database()) is None:
            raise AuditError("there is no database for the claims of once_per")
        return engine

    @contextmanager
    def _reading_current(self, engine: Engine) -> Generator[Connection]:
        """A read transaction in which a missing row is evidence. Raises ``LogBehind`` if it would be none."""
        with reading(engine) as connection:
            if self._watermarks is not None:
                self._watermarks.check(connection)
            yield connection

    def _verified(self, saga_id: str, execution: str | None) -> list[StoredClosing]:
        """Verify all of a saga's records, and return the closings of ``execution``, or of the newest unexpired one."""
        if (engine := self._database()) is None:
            return []
        newest: list[StoredClosing] = []
        with self._reading_current(engine) as connection:
            executions = select(RecordRow.id).filter_by(saga=saga_id).order_by(RecordRow.started)
            for record in connection.scalars(executions).all():
                closings = closings_of(connection, record)
                if fault := record_fault(connection, record, closings, self._keys()):
                    raise AuditError(f"saga {saga_id!r}: {fault}, so it is not used: run `countermand audit verify`")
                if closings[-1].execution == execution if execution else closings[-1].decided >= self._horizon():
                    newest = closings
        return newest

    async def _lines(self, client: Client, records: Select[int] | list[int]) -> list[SagaLine]:
        where_stored = (RecordRow.tenant, RecordRow.account, RecordRow.saga, RecordRow.execution)
        rows = await self._rows(
            select(RecordRow.id, RecordRow.started, ClosingRow.line, *where_stored)
            .join(ClosingRow, ClosingRow.record == RecordRow.id)
            .where(RecordRow.id.in_(records))
            .order_by(RecordRow.started.desc(), RecordRow.saga.desc(), ClosingRow.decided, ClosingRow.leaf)
        )
        lines: dict[int, SagaLine] = {}
        for record, started, sealed, tenant, account, saga, execution in rows:
            line = await unseal(client, sealed, place_of(_LINE, tenant, account, saga, execution), SagaLine)
            latest = {"state": line.state, "cause": line.cause, "started": EPOCH + timedelta(microseconds=started)}
            lines[record] = lines.get(record, line).model_copy(update=latest)
        return [*lines.values()]

    async def _rows(self, query: Select[*ColumnsT]) -> Sequence[Row[*ColumnsT]]:
        def read() -> Sequence[Row[*ColumnsT]]:
            if (engine := self._database()) is None:
                return ()
            with reading(engine) as connection:
                return connection.execute(query).all()

        return await asyncio.to_thread(read)

    async def _delete(self, query: Select[int]) -> None:
        def delete(records: list[int]) -> None:
            if engine := self._database():
                with writing(engine) as connection:
                    statements.remove(records, connection)

        records = [record for (record,) in await self._rows(query)]
        for first in range(0, len(records), _DELETED_AT_ONCE):
            await asyncio.to_thread(delete, records[first : first + _DELETED_AT_ONCE])

    def _horizon(self) -> int:
        return microseconds(datetime.now(UTC) - self._retention)


def records_of(client: Client) -> Records:
    """Return a client's store of closed sagas, or an empty store if it has no audit log."""
    records = closed_sagas_of(client)
    return records if isinstance(records, Records) else Records(lambda: None, Keyring, timedelta())


async def prepare(client: Client, saga: ClosedSaga) -> Closing:
    """Build a closed saga's ``Closing``: its search terms, and its line, body and claims in envelopes."""
    labels = {"thread": saga.thread, "build": saga.build, "queue": saga.task_queue.removesuffix(SWARM_QUEUE)}
    contents = contents_of(saga.id, saga.state, saga.steps, tools_of(client), labels=labels)
    line = SagaLine(
        **contents.model_dump(),
        id=saga.id,
        user=saga.principal.user,
        state=saga.state,
        cause=saga.cause,
        started=saga.started,
    )
    where_stored = (saga.principal.tenant, saga.principal.user, saga.id, saga.steps[0].call.execution)
    return Closing(
        saga,
        contents.terms,
        line=await seal(client, line, place_of(_LINE, *where_stored)),
        body=await seal(client, saga, place_of(_BODY, *where_stored)),
        claims=claims.claims_of(saga, microseconds(saga.decided), envelope_of(client)),
    )


# The activity that appends a saga's entries to the audit log, and writes its record in the same transaction.


class AuditWriter(Interceptor):
    """Provides the activity that appends to the audit log, and turns on auditing for the worker's sagas.

    Attributes:
        build: The build id of this process's workers, if they have one.
    """

    def __init__(self, log: AuditLog) -> None:
        self._log = log
        self.build = ""

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        input.unsafe_extern_functions[HAS_LOG] = lambda: True

    @activity.defn(name=APPEND)
    async def append(self, entries: SagaEntries, closed: ClosedSaga | None) -> Receipt:
        """Append the entries. Repeating the call returns the receipt of the first."""
        if any(isinstance(entry, RestoreEntry) for entry in entries.entries):
            # Otherwise anyone who can write to Temporal could pass off a truncated log as a restore, without the key.
            raise ApplicationError("only 'countermand admin restore' declares a restore", non_retryable=True)
        return await append_closed(
            activity.client(), self._log, entries, closed, task_queue=activity.info().task_queue, build=self.build
        )


async def append_closed(
    client: Client, log: AuditLog, entries: SagaEntries, closed: ClosedSaga | None, *, task_queue: str, build: str
) -> Receipt:
    """Append a saga's entries with its record, if it has one. The saga has run on this task queue and build."""
    record = None
    if closed is not None:
        steps = tuple([await _in_full(client, step) for step in closed.steps])
        # The build of a later revocation says nothing about the saga's calls.
        of_worker = {"task_queue": task_queue, "build": build if closed.state in LASTING else ""}
        closed = closed.model_copy(update={"steps": steps, **of_worker})
        record = partial(write, await prepare(client, closed))
    return await asyncio.to_thread(log.append, entries.saga_id, entries.entries, record)


async def _in_full(client: Client, step: RecordedStep) -> RecordedStep:
    """Fill in a step's ``left_out`` arguments and result from its history, which the record will outlive."""
    if step.left_out is not None:
        # If they are lost, the log still gets its entries, and an undo of this step reports the loss.
        with suppress(ApplicationError):
            payloads = await read_left_out(client, step.call, step.tool, step.left_out)
            return step.model_copy(update={**payloads._asdict(), "left_out": None})
    return step
