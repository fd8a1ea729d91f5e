"""Keeps what is derived from the records current: their facts, and the index of their words.

A saga's facts are written with its record. That fails for a record of an earlier release, and if two workflows seal a
saga at the same moment. So each reader first derives the facts that are outdated, and the janitor does too.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial

from sqlalchemy import Connection, Row, Select, bindparam, select
from sqlalchemy.orm import InstrumentedAttribute
from temporalio.client import Client

from countermand.saga.audit.database import FactsRow, RecordRow, RecordVersionRow
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.errors import AuditError
from countermand.saga.model.masked_logs import masking_logger
from countermand.saga.model.toolset import tools_of
from countermand.saga.records import fact_rows, words
from countermand.saga.records.database import RecordDatabase
from countermand.saga.records.encryption import BODY, FACTS, LIST_ITEM, location_of, seal, unseal
from countermand.saga.records.fact_rows import SealedFacts
from countermand.saga.records.facts import SagaFacts, facts_of
from countermand.saga.records.search import SagaListItem

_log = masking_logger(__name__)

LOCATION = (RecordRow.tenant, RecordRow.account, RecordRow.saga, RecordRow.execution)
"""The columns to which the envelopes of a record are bound."""

_AT_ONCE = 200
"""Records per transaction, which blocks appends too."""

type _VersionRow = Row[int, int, bytes, str, str | None, str, str]
"""A record's id, the leaf of one of its versions, an envelope of that version, and the ``LOCATION``."""


def _of_versions(envelope: InstrumentedAttribute[bytes]) -> Select[int, int, bytes, str, str | None, str, str]:
    columns = (RecordRow.id, RecordVersionRow.leaf, envelope, *LOCATION)
    return select(*columns).join(RecordVersionRow, RecordVersionRow.record == RecordRow.id)


_BODIES = _of_versions(RecordVersionRow.body)
_BODIES_OF_SAGA = _BODIES.where(RecordRow.saga == bindparam("saga"), RecordRow.execution == bindparam("execution"))


async def word_key(client: Client, database: RecordDatabase) -> words.WordKey:
    """Return the key of the index and of pseudonyms. The first caller creates it."""
    return await _opened_key(client, database, await database.read(words.read_key, default=None))


async def _opened_key(client: Client, database: RecordDatabase, stored: bytes | None) -> words.WordKey:
    """Decrypt the key that was read, or create one if there was none."""
    if stored is None:
        # This raises in a process with a wrong payload key, which would create a key that no other can read.
        newest = _of_versions(RecordVersionRow.line).order_by(RecordVersionRow.leaf.desc()).limit(1)
        for _, _, line, tenant, user, saga_id, execution in await database.rows(newest):
            await unseal(client, line, location_of(LIST_ITEM, tenant, user, saga_id, execution), SagaListItem)
        new_key = await seal(client, words.WordKey.new(), words.KEY_LOCATION)
        await database.write(partial(words.create, new_key))
        stored = await database.read(words.read_key, default=None) or new_key
    return await unseal(client, stored, words.KEY_LOCATION, words.WordKey)


async def index_all(client: Client, database: RecordDatabase) -> words.WordKey:
    """Add the facts and the words of all new records, and return the key. A cancellation loses little."""
    key = await word_key(client, database)
    first_leaf = 0
    while backlog := await database.read(partial(words.read_backlog, first_leaf, _AT_ONCE), default=()):
        by_leaf = {version.leaf: await _index_entries(client, key, version) for version in backlog}
        await _derive_facts(client, database, fact_rows.outdated(RecordVersionRow.leaf.in_(by_leaf)))
        await database.write(partial(words.add, by_leaf))
        first_leaf = max(by_leaf) + 1
    await price_all(client, database)
    return key


async def price_all(client: Client, database: RecordDatabase) -> None:
    """Read the money of all old records that a process without their tools has left unknown."""
    while await _price_with_own_tools(client, database):
        pass


async def index_newest_facts(client: Client, database: RecordDatabase) -> None:
    """Derive the outdated facts of as many records as a page can wait for. Only an upgrade leaves more."""
    await _derive_facts(client, database, fact_rows.outdated(fact_rows.IS_UNINDEXED).limit(_AT_ONCE))
    await _price_with_own_tools(client, database)


async def _price_with_own_tools(client: Client, database: RecordDatabase) -> bool:
    """Derive some facts again whose money a process without their tools could not read. Returns whether any changed."""
    # With IS NOT NULL, SQLite would scan the whole index.
    lacking = await database.rows(select(FactsRow.lacks_tool).where(FactsRow.lacks_tool > "").distinct())
    known = [tool for (tool,) in lacking if tool and tools_of(client).find(tool)]
    records = select(FactsRow.record).where(FactsRow.lacks_tool.in_(known)).limit(_AT_ONCE)
    return bool(known) and await _derive_facts(client, database, records)


async def facts_after(client: Client, database: RecordDatabase, version: ClosedSaga) -> SealedFacts | None:
    """Derive the facts that a saga has with a new version; None if that is left to a reader."""

    def read(connection: Connection) -> tuple[bytes | None, Sequence[_VersionRow]]:
        its_record = {"saga": version.id, "execution": version.first_call.execution}
        return words.read_key(connection), connection.execute(_BODIES_OF_SAGA, its_record).all()

    try:
        stored_key, rows = await database.read(read, default=(None, ()))
        key = await _opened_key(client, database, stored_key)
    except AuditError:
        return None
    earlier = [saga for of_record in await _opened_versions(client, rows) for _, saga in of_record]
    return await _sealed(client, key, sorted([*earlier, version], key=lambda each: each.decided))


async def read_facts(client: Client, database: RecordDatabase, records: Collection[int]) -> dict[int, SagaFacts]:
    """Decrypt the facts of those records that have any."""
    query = select(RecordRow.id, FactsRow.facts, *LOCATION).join(FactsRow, FactsRow.record == RecordRow.id)
    return {
        record: await unseal(client, sealed, location_of(FACTS, tenant, user, saga, execution), SagaFacts)
        for record, sealed, tenant, user, saga, execution in await database.rows(query.where(RecordRow.id.in_(records)))
    }


async def _derive_facts(client: Client, database: RecordDatabase, query: Select[int]) -> bool:
    """Derive and store the facts of the records that a query selects. Returns whether there were any."""
    records = {record for (record,) in await database.rows(query)}
    if not records:
        return False
    key = await word_key(client, database)
    by_leaf: dict[int, SealedFacts] = {}
    rows = await database.rows(_BODIES.where(RecordRow.id.in_(records)))
    for versions in await _opened_versions(client, rows):
        by_leaf[max(leaf for leaf, _ in versions)] = await _sealed(client, key, [saga for _, saga in versions])
    if by_leaf:
        await database.write(partial(fact_rows.put, by_leaf))
    return bool(by_leaf)


async def _opened_versions(client: Client, rows: Sequence[_VersionRow]) -> list[list[tuple[int, ClosedSaga]]]:
    """Return each record's versions with their leaves, the oldest first. One that can't be decrypted is left out."""
    versions = defaultdict[int, list[tuple[int, ClosedSaga]]](list)
    unreadable: set[int] = set()
    for record, leaf, body, tenant, user, saga_id, execution in rows:
        try:
            saga = await unseal(client, body, location_of(BODY, tenant, user, saga_id, execution), ClosedSaga)
        except AuditError:
            unreadable.add(record)
        else:
            versions[record].append((leaf, saga))
    readable = (of_record for record, of_record in versions.items() if record not in unreadable)
    return [sorted(of_record, key=lambda each: (each[1].decided, each[0])) for of_record in readable]


async def _sealed(client: Client, key: words.WordKey, versions: Sequence[ClosedSaga]) -> SealedFacts:
    facts = facts_of(versions, tools_of(client), key.pseudonym)
    first = versions[0]
    owner = first.principal.stored
    location = location_of(FACTS, owner.tenant, owner.user, first.id, first.first_call.execution)
    return SealedFacts(facts, await seal(client, facts, location), len(versions))


async def _index_entries(client: Client, key: words.WordKey, version: words.UnindexedVersion) -> set[int]:
    """Return the digests of a version's words; or if it can't be decrypted, its leaf, which marks it as skipped."""
    leaf, line, body, tenant, user, saga_id, execution = version
    try:
        item = await unseal(client, line, location_of(LIST_ITEM, tenant, user, saga_id, execution), SagaListItem)
        saga = await unseal(client, body, location_of(BODY, tenant, user, saga_id, execution), ClosedSaga)
    except AuditError as error:
        _log.warning("a search by text can't find saga %s: %s", saga_id, error)
        return {leaf}
    causes = [*(each.message for each in (*saga.failed_calls, *saga.residuals)), saga.cause and saga.cause.message]
    names = (user, saga.thread, item.summary)
    return key.digests(words.words_of(saga_id, names, (*saga.steps, *saga.repeated), texts=(saga.said, *causes)))
