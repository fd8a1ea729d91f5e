"""Reads, searches and deletes the records of closed sagas.

Temporal deletes a history some days after its workflow has closed, but an operator may need to revoke the saga months
later. So a saga that closes is copied to SQL, with all that its undos need. ``sealing.py`` writes that record, and
``SagaRecordStore`` reads it. ``statements.py`` describes the rows.

Undos act on what a record says. So ``SagaRecordStore.find`` first checks the record against its signed audit receipts.

Each seal of a saga's ledger adds a version to its record: a list item, and a body for undos. A saga id may be
reused, and each execution has its own record.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched
from typing import NamedTuple, override

from cachetools import LRUCache
from sqlalchemy import Connection, Engine, Row, Select, bindparam, delete, select
from temporalio.client import Client

from countermand.saga.audit.chain import AuditReceipt
from countermand.saga.audit.database import ReceiptRow, RecordRow, RecordVersionRow, RevocationRow, SearchTermRow
from countermand.saga.audit.entries import digest
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.receipt_checks import StoredSagaRecord, record_fault, versions_of
from countermand.saga.audit.watermarks import NO_WATERMARKS, WatermarkStore
from countermand.saga.history.runs import ClosedSaga, ClosedSagaStore, closed_sagas_of
from countermand.saga.model.access import Ownership, Scope
from countermand.saga.model.errors import AuditError
from countermand.saga.model.idempotency_keys import saga_digest
from countermand.saga.model.ids import BATCH_QUEUE, SagaName, StepId
from countermand.saga.model.lock_names import ACTION
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Principal
from countermand.saga.records import claims, fact_rows, indexing, jobs, statements, words
from countermand.saga.records.database import RecordDatabase
from countermand.saga.records.encryption import BODY, LIST_ITEM, envelope_of, location_of, unseal
from countermand.saga.records.erased import erased_sagas
from countermand.saga.records.facts import merged
from countermand.saga.records.search import (
    HAS_EFFECT_TERMS,
    SagaFilters,
    SagaListItem,
    SagaQuery,
    effect_terms_of,
    term,
)
from countermand.saga.records.statements import owned_by
from countermand.saga.records.timestamps import EPOCH, microseconds
from countermand.saga.storage.database import reading, truncate_journal, writing

_READ_AT_ONCE = 10_000
_TERMS_PER_QUERY = 2_000
_CACHED_RECORDS = 100_000

_OLDEST_FIRST = select(RecordRow.id).filter_by(saga=bindparam("saga")).order_by(RecordRow.started)

_DELETED_AT_ONCE = 200
"""Records deleted per transaction. It is small because a deletion blocks appends, for which sagas wait."""

_EXPIRED_PER_SWEEP = 25 * _DELETED_AT_ONCE
_JOBS_PER_SWEEP = 20


class EndedSaga(NamedTuple):
    """An execution of a saga, and the time at which it ended."""

    saga: str
    execution: str
    ended: datetime


class SagaRecordStore(ClosedSagaStore):
    """The store of closed sagas, in the audit log's database. Methods raise ``AuditError`` if that is unavailable.

    Args:
        database: Returns the database, or None while there is none; called in a thread.
        keys: Returns the keys whose receipts are trusted; called in a thread.
        retention: How long a saga is kept after its state last changed.
        watermarks: Detect a database that has lost writes, as after a restore. Then no record or claim is read.
    """

    def __init__(
        self,
        database: Callable[[], Engine | None],
        keys: Callable[[], Keyring],
        retention: timedelta,
        watermarks: WatermarkStore = NO_WATERMARKS,
    ) -> None:
        self._keys = keys
        self.database = RecordDatabase(database)
        self._retention = retention
        self._watermarks = watermarks
        self._unindexed_terms = LRUCache[tuple[str, str], set[str]](_CACHED_RECORDS)
        self._unindexed_until = 0
        self._last_leaf = -1

    @override
    async def find(self, client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
        saga = await self.find_even_if_empty(client, saga_id, execution)
        return None if saga is None or saga.is_empty else saga

    async def find_even_if_empty(self, client: Client, saga_id: str, execution: str | None = None) -> ClosedSaga | None:
        """Like ``find``, for a page. A record that ``is_empty`` has nothing that any other reader needs."""
        stored = await self.database.read(partial(self._verified_versions, saga_id, execution), default=())
        versions: list[ClosedSaga] = []
        for version in stored:
            location = location_of(BODY, version.tenant, version.account, version.saga, version.execution)
            versions.append(await unseal(client, version.body, location, ClosedSaga))
        return merged(versions) if versions else None

    @override
    async def ids_with_execution(self, execution: str) -> set[str]:
        rows = await self.database.rows(select(RecordRow.saga).filter_by(execution=execution))
        return {row.saga for row in rows}

    @override
    async def ids_with_digests(self, digests: Collection[str]) -> set[str]:
        def read(connection: Connection) -> set[str]:
            saga_ids = connection.scalars(select(ReceiptRow.saga).execution_options(yield_per=_READ_AT_ONCE))
            return {saga_id for saga_id in saga_ids if saga_digest(saga_id) in digests}

        return await self.database.read(read, default=set[str]())

    @override
    async def revocable_ids(self, task_queues: Collection[str]) -> set[str]:
        terms = {term("queue", queue.removesuffix(BATCH_QUEUE)) for queue in task_queues}
        rows = await self.database.rows(statements.lasting_with_any(terms, since=self._expiry_cutoff()))
        return {row.saga for row in rows}

    @override
    async def why_gone(self, saga_id: str) -> str | None:
        # Audit receipts are never deleted, so they still show a saga whose record is gone.
        last_receipt = select(ReceiptRow.body).filter_by(saga=saga_id).order_by(ReceiptRow.n.desc()).limit(1)
        rows = await self.database.rows(last_receipt)
        if not rows:
            return None

        closed = AuditReceipt.model_validate_json(rows[0].body).time
        if microseconds(closed) >= self._expiry_cutoff():
            return (
                f"saga {saga_id!r} closed on {closed:%Y-%m-%d}, and has no record: it had no effect, or was erased. "
                "A chat turn that only answers has nothing but its entries in 'countermand audit show'"
            )
        return (
            f"saga {saga_id!r} closed on {closed:%Y-%m-%d}, and records are kept for "
            f"{self._retention / timedelta(days=1):g} days (COUNTERMAND_RECORD_DAYS): look it up at its providers"
        )

    @override
    async def delete_expired(self) -> None:
        # Jobs go first, since only a record may show that an item has ended.
        await self.database.write(
            partial(jobs.remove_jobs, jobs.expired_jobs(self._expiry_cutoff()).limit(_JOBS_PER_SWEEP))
        )
        expired = select(RecordRow.id).where(RecordRow.decided < self._expiry_cutoff())
        await self._delete(expired.limit(_EXPIRED_PER_SWEEP))
        await self.database.write(fact_rows.remove_orphans)
        old_revocations = delete(RevocationRow).where(RevocationRow.confirmed < self._expiry_cutoff())
        await self.database.write(lambda connection: connection.execute(old_revocations))
        await self.database.write(partial(claims.remove_erased_claims, self._expiry_cutoff()))

    async def erased_sagas(self, prefix: str) -> list[str]:
        """Return the erased sagas with this prefix whose requests must not run again. It scans the audit log."""
        return await self.database.read(partial(erased_sagas, prefix, self._expiry_cutoff()), default=[])

    async def check_current(self) -> None:
        """Raise ``AuditLogRewound`` if the database has lost writes, as after a restore from a backup."""
        await self.database.read(self._watermarks.check, default=None)

    async def claimant(self, client: Client, action: str) -> StepId | None:
        """Return the step that last claimed a business action of ``once_per``, if any has."""

        def read(name: str) -> tuple[StepId | None, bytes | None]:
            with reading(self._database_of_claims()) as connection:
                self._watermarks.check(connection)
                sealed_key = words.read_key(connection) if claims.has_erased_claims(connection) else None
                return claims.read_claimant(name, envelope_of(client), connection), sealed_key

        claimant, sealed_key = await asyncio.to_thread(read, action)
        if claimant is None and sealed_key:
            key = await unseal(client, sealed_key, words.KEY_LOCATION, words.WordKey)
            claimant, _ = await asyncio.to_thread(read, key.pseudonym(action))
        return claimant

    async def erase_claim(self, client: Client, action: str, saga_id: str) -> None:
        """Keep a recorded saga's action done, by a claim that shows neither the saga nor the action."""
        name = (await self.word_key(client)).pseudonym(action)
        anonymous = claims.sealed_claim(name, claims.ERASED, microseconds(datetime.now(UTC)), envelope_of(client))
        await self.database.write(partial(claims.erase_claim, action, saga_id, anonymous))

    async def original_of(self, client: Client, repeat: ClosedSaga) -> ClosedSaga | None:
        """Return the saga that last did what another has repeated; None if there are several, or it has no record."""
        actions = {lock for step in repeat.repeated for lock in step.call.locks if lock.startswith(ACTION)}
        claimants = [await self.claimant(client, action) for action in actions]
        sagas = {claimant and (claimant.saga_id, claimant.execution) for claimant in claimants}
        only = sagas.pop() if len(sagas) == 1 else None
        return await self.find(client, *only) if only else None

    async def claim(self, client: Client, action: str, key: StepId, *, replacing: StepId | None) -> bool:
        """Claim an action for the step ``key``, as a compare-and-swap.

        ``replacing`` is the claimant that the caller has seen. Returns False if the claimant has changed since.
        """
        envelope = envelope_of(client)

        def swap() -> bool:
            with writing(self._database_of_claims()) as connection:
                if claims.read_claimant(action, envelope, connection) != replacing:
                    return False
                now = microseconds(datetime.now(UTC))
                claims.write_claim(claims.sealed_claim(action, key, now, envelope), connection)
                return True

        return await asyncio.to_thread(swap)

    async def search(
        self, client: Client, scope: Scope | None, search: SagaQuery, without: Collection[SagaName] = ()
    ) -> list[SagaListItem]:
        """Return a page of the sagas of a user, a tenant or all tenants. Those in ``without`` are skipped."""
        digests = await self._digests_of(client, search.text)
        await indexing.index_newest_facts(client, self.database)
        return await self._list_items(client, statements.matching(scope, search, digests, without))

    async def with_text(self, client: Client, text: str, saga_ids: Collection[str]) -> set[SagaName]:
        """Return those of some sagas that have all words of a text."""
        if not saga_ids:
            return set()
        query = select(RecordRow.saga, RecordRow.execution).where(RecordRow.saga.in_(saga_ids))
        rows = await self.database.rows(query.where(*statements.has_words(await self._digests_of(client, text))))
        return {SagaName(*row) for row in rows}

    async def _digests_of(self, client: Client, text: str) -> list[int]:
        """Return the words of a search as the index has them, the rarest first, once that has all records."""
        if not text:
            return []
        # Without a record, nothing shows whether this process has the right payload key, so it creates no index.
        has_records = await self.database.rows(select(RecordRow.id).limit(1))
        key = await self.index_words(client) if has_records else words.WordKey.new()
        # A text of nothing but punctuation is a word that no saga has.
        return await self.database.read(
            partial(words.rarest_first, key.digests(words.words_in(text) or [text])), default=[]
        )

    async def word_key(self, client: Client) -> words.WordKey:
        """Return the key of the index and of pseudonyms."""
        return await indexing.word_key(client, self.database)

    @override
    async def index_words(self, client: Client) -> words.WordKey:
        return await indexing.index_all(client, self.database)

    async def index_facts(self, client: Client) -> None:
        """Give all records their facts. A reader that can't wait derives only those of the newest."""
        if await self.database.rows(fact_rows.outdated(fact_rows.IS_UNINDEXED).limit(1)):
            await self.index_words(client)
        await indexing.price_all(client, self.database)

    async def by_end(
        self,
        scope: Scope,
        filters: SagaFilters,
        ended: datetime,
        saga_id: str,
        *,
        states: Collection[SagaState],
        limit: int,
    ) -> list[EndedSaga]:
        """Return a page of the sagas in these states, the most recently ended first.

        ``ended`` and ``saga_id`` are those of the last saga on the previous page.
        """
        before = (microseconds(ended), saga_id)
        query = statements.by_end(scope, filters, before, states=states, since=self._expiry_cutoff())
        rows = await self.database.rows(query.limit(limit))
        return [EndedSaga(row.saga, row.execution, EPOCH + timedelta(microseconds=row.decided)) for row in rows]

    async def has_saga_of_user(self, scope: Scope, filters: SagaFilters) -> bool:
        """Whether any saga that matches these filters acts for a user, and was not undone."""
        return bool(await self.database.rows(statements.of_users(scope, filters, since=self._expiry_cutoff()).limit(1)))

    async def ended_after(self, client: Client, saga: ClosedSaga, effects: Collection[str]) -> list[Row[str, str]]:
        """Find the sagas that have ended after a saga, were not undone, and have one of these ``effect_terms``.

        Returns the id and the execution of each.
        """
        if not effects:
            return []
        key = statements.key_of(saga)
        found = [*await self.database.rows(statements.ENDED_AFTER_WITH_TERMS, terms=[*effects], **key)]

        # The search for records that lack a term reads all later ones, so it runs only if there may be any.
        if await self._last_unindexed_end() >= microseconds(saga.started):
            unindexed = await self.database.rows(
                statements.ENDED_AFTER.where(statements.lacks(HAS_EFFECT_TERMS)), **key
            )
            found += [row for row in unindexed if (await self._read_effect_terms(client, *row)).intersection(effects)]
        return found

    async def ended_since_start(self, saga: ClosedSaga, terms: Collection[str]) -> Sequence[Row[str, str]]:
        """Like ``ended_after``, for other search terms, and with the sagas that ended while this one was running."""
        query = statements.ENDED_SINCE_START_WITH_TERMS
        return await self.database.rows(query, terms=[*terms], **statements.key_of(saga)) if terms else ()

    async def is_locked_by_open_saga(self, client: Client, locks: Collection[str]) -> bool:
        """Whether a saga holds one of these locks, and has no record yet."""
        digests = [digest([client.namespace, name]) for name in locks]
        return bool(digests and await self.database.rows(statements.open_holders_of(digests)))

    async def _last_unindexed_end(self) -> int:
        """When the last saga ended whose record lacks its ``effect_terms``. Each version is read only once."""
        for leaf, ended in await self.database.rows(statements.LAST_UNINDEXED, after_leaf=self._last_leaf):
            self._last_leaf = max(self._last_leaf, leaf or 0)
            self._unindexed_until = max(self._unindexed_until, ended or 0)
        return self._unindexed_until

    async def _read_effect_terms(self, client: Client, saga_id: str, execution: str) -> set[str]:
        """Read a record's ``effect_terms`` from its body. They are cached, since a job asks for each of its steps."""
        if (saga_id, execution) not in self._unindexed_terms and (saga := await self.find(client, saga_id, execution)):
            self._unindexed_terms[saga_id, execution] = effect_terms_of(saga)
        return self._unindexed_terms.get((saga_id, execution), set[str]())

    async def list_items_of(self, client: Client, scope: Scope | None, saga_ids: Collection[str]) -> list[SagaListItem]:
        """Return the list items of the sagas with these ids that belong to ``scope``, the newest first."""
        if not saga_ids:
            return []

        # Filter by owner in Python: in SQL, the database would use the owner index instead of the id index.
        query = select(RecordRow.id, RecordRow.tenant, RecordRow.account).where(RecordRow.saga.in_(saga_ids))
        rows = await self.database.rows(query)
        owned = [
            record
            for record, tenant, user in rows
            if scope is None or Ownership.of(Principal.from_stored(user, tenant)).may_read(scope)
        ]
        await indexing.index_newest_facts(client, self.database)
        return await self._list_items(client, owned)

    async def ids_in_batch(self, batch_id: str) -> set[str]:
        """Return the ids of a batch's recorded sagas."""
        # "0" is the character that follows "/". Unlike LIKE, a range uses the index.
        is_in_batch = (RecordRow.saga > f"{batch_id}/") & (RecordRow.saga < f"{batch_id}0")
        query = select(RecordRow.saga).where(
            is_in_batch, statements.HAS_STEPS, RecordRow.decided >= self._expiry_cutoff()
        )
        await self.check_current()
        return {row.saga for row in await self.database.rows(query)}

    async def with_effects_for(self, requests: Sequence[str], tenant: str) -> dict[str, str]:
        """Find the sagas that have run with one of these request digests, and may have left effects.

        Returns each saga's request digest, by the saga's id.
        """
        await self.check_current()
        found: dict[str, str] = {}
        for first in range(0, len(requests), _TERMS_PER_QUERY):
            by_term = {term("request", request): request for request in requests[first : first + _TERMS_PER_QUERY]}
            rows = await self.database.rows(statements.not_compensated(by_term, tenant, since=self._expiry_cutoff()))
            found |= {saga_id: by_term[matched] for saga_id, matched in rows}
        return found

    async def inner_keys_among(self, keys: Iterable[str]) -> set[str]:
        """Return those keys with which the undo of a recorded saga has called a declared tool."""
        found: set[str] = set()
        for part in batched(keys, _TERMS_PER_QUERY, strict=False):
            by_term = {term("inner key", key): key for key in part}
            rows = await self.database.rows(select(SearchTermRow.term).where(SearchTermRow.term.in_(by_term)))
            found |= {by_term[row.term] for row in rows}
        return found

    async def ids_of(self, owner: Principal) -> set[str]:
        """Return the ids of a user's recorded sagas."""
        rows = await self.database.rows(select(RecordRow.saga).where(*owned_by(owner)))
        return {row.saga for row in rows}

    async def erase(self, owner: Principal) -> None:
        """Delete the records of a user."""
        await self._delete(select(RecordRow.id).where(*owned_by(owner)))
        if engine := await asyncio.to_thread(self.database.engine):
            # SQLite's write-ahead log would still hold the deleted rows.
            await asyncio.to_thread(truncate_journal, engine)

    def _database_of_claims(self) -> Engine:
        if (engine := self.database.engine()) is None:
            raise AuditError("there is no database for the claims of once_per")
        return engine

    def _verified_versions(self, saga_id: str, execution: str | None, connection: Connection) -> list[StoredSagaRecord]:
        """Return the versions of one execution of a saga; by default, of the newest execution that has not expired.

        The records of all its executions are verified, because a changed row could otherwise steer that choice.
        """
        self._watermarks.check(connection)

        chosen: list[StoredSagaRecord] = []
        for record in connection.scalars(_OLDEST_FIRST, {"saga": saga_id}).all():
            versions = versions_of(connection, record)
            if fault := record_fault(connection, record, versions, self._keys()):
                raise AuditError(f"saga {saga_id!r}: {fault}, so it is not used: run `countermand audit verify`")

            latest = versions[-1]
            if execution:
                if latest.execution == execution:
                    chosen = versions
            elif latest.decided >= self._expiry_cutoff():
                chosen = versions
        return chosen

    async def _list_items(self, client: Client, records: Select[int] | list[int]) -> list[SagaListItem]:
        """Return one list item for each record, the newest first. ``records`` is their ids, or a query for the ids.

        A saga that closed several times has the text of its run's end, and the state and cause of its last version.
        """
        rows = await self.database.rows(
            select(RecordRow.id, RecordRow.started, statements.IS_SUPERSEDED, RecordVersionRow.line, *indexing.LOCATION)
            .join(RecordVersionRow, RecordVersionRow.record == RecordRow.id)
            .where(RecordRow.id.in_(records))
            .order_by(RecordRow.started.desc(), RecordRow.saga.desc(), RecordVersionRow.decided, RecordVersionRow.leaf)
        )

        items: dict[int, SagaListItem] = {}
        for record, started, is_superseded, sealed, tenant, account, saga, execution in rows:
            item = await unseal(client, sealed, location_of(LIST_ITEM, tenant, account, saga, execution), SagaListItem)
            of_run = item if item.is_resumed else items.get(record, item)
            latest = {"state": item.state, "cause": item.cause, "started": EPOCH + timedelta(microseconds=started)}
            of_row = {"tenant": tenant, "execution": execution, "is_superseded": is_superseded}
            items[record] = of_run.model_copy(update=latest | of_row)
        facts = await indexing.read_facts(client, self.database, items) if items else {}
        return [item.model_copy(update={"facts": facts.get(record)}) for record, item in items.items()]

    async def _delete(self, query: Select[int]) -> None:
        """Delete the records whose ids a query selects, in several short transactions."""
        records = [row.id for row in await self.database.rows(query)]
        for first in range(0, len(records), _DELETED_AT_ONCE):
            await self.database.write(partial(statements.remove, records[first : first + _DELETED_AT_ONCE]))

    def _expiry_cutoff(self) -> int:
        """The time before which a saga must have ended for its record to be expired, in microseconds since 1970."""
        return microseconds(datetime.now(UTC) - self._retention)


def records_of(client: Client) -> SagaRecordStore:
    """Return a client's store of closed sagas, or an empty store if it has no audit log."""
    records = closed_sagas_of(client)
    if isinstance(records, SagaRecordStore):
        return records
    return SagaRecordStore(database=lambda: None, keys=Keyring, retention=timedelta())
