# LangGraph's checkpoints and configs have keys that are declared optional, but always set.
# pyright: reportTypedDictNotRequiredAccess=false
"""A LangGraph checkpointer on Countermand's SQL database, for the threads of served graphs.

LangGraph's savers for these databases would each add dependencies, and they leave metadata unencrypted.

Each checkpoint has a graph's whole state, so a conversation's storage would grow with the square of its length. To
prevent that, ``compact`` keeps one checkpoint for each turn, and only the newest in full. The others are reverse
deltas, which omit the messages that a newer checkpoint also contains::

    turn 1    a delta of about 300 bytes, whose base is turn 2    read only to edit the second message
    turn 2    a delta whose base is turn 3
    turn 3    the whole state                                     the next turn reads this one row

A worker can stall in the middle of a write, and finish it after another worker has taken its turn over. The database
rejects that write by its ``FencingToken``. If the thread was erased meanwhile, a tombstone rejects it, and no other
conversation gets that name until the tombstone expires.
"""

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from datetime import UTC, datetime
from itertools import batched, islice
from pathlib import Path
from typing import Any, NamedTuple, Self, override

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    PendingWrite,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol
from sqlalchemy import (
    Connection,
    Delete,
    Double,
    Index,
    Insert,
    LargeBinary,
    Select,
    Text,
    bindparam,
    delete,
    func,
    select,
    update,
)
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.orm import DeclarativeBase, Mapped, aliased, mapped_column

from countermand.cache.deltas import apply_delta, encode_delta
from countermand.cache.serializer import SafeCheckpointSerializer
from countermand.saga.model.errors import CountermandError
from countermand.saga.storage.database import open_database, reading, truncate_journal, writing
from countermand.saga.storage.envelope import Cipher, EnvelopeCodec, StorageLocation, UndecodableValue
from countermand.saga.storage.schema import VersionedSchema

_MAX_BYTES = 2**29
"""The maximum size of one checkpoint or write. Both databases hold values of up to 1 GB."""

_THREADS_AT_ONCE = 100

_TOMBSTONE = ""
"""The issuer of the fence that marks a thread as erased. Its number is the time of that, in minutes since 1970.

Each write uses this fence with the number 0, so it fails after an erasure, and an erasure waits for its commit.
"""

# Checkpoints are ordered by their ids, byte by byte.
_Key = Text().with_variant(Text(collation="C"), "postgresql")


class _CheckpointTables(DeclarativeBase):
    """The tables of the checkpoints. Only ids and times are stored as plain text."""


class _CheckpointRow(_CheckpointTables):
    __tablename__ = "thread_checkpoints"
    __table_args__ = (
        Index("thread_checkpoints_by_age", "thread", "written"),
        Index("thread_checkpoints_by_id", "namespace", "checkpoint"),
    )

    thread: Mapped[str] = mapped_column(_Key, primary_key=True)
    namespace: Mapped[str] = mapped_column(_Key, primary_key=True)
    checkpoint: Mapped[str] = mapped_column(_Key, primary_key=True)
    written: Mapped[float] = mapped_column(Double)
    body: Mapped[bytes] = mapped_column(LargeBinary)
    # If the body is a delta, the checkpoint of the same namespace to which it applies.
    base: Mapped[str | None] = mapped_column(_Key)


class _WriteRow(_CheckpointTables):
    __tablename__ = "thread_writes"

    thread: Mapped[str] = mapped_column(_Key, primary_key=True)
    namespace: Mapped[str] = mapped_column(_Key, primary_key=True)
    checkpoint: Mapped[str] = mapped_column(_Key, primary_key=True)
    task: Mapped[str] = mapped_column(_Key, primary_key=True)
    # The write's index within its task.
    position: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    path: Mapped[str] = mapped_column(_Key)
    body: Mapped[bytes] = mapped_column(LargeBinary)


class _FenceRow(_CheckpointTables):
    """The highest ``FencingToken`` that has been used, whose ``issuer`` is its thread; or a tombstone."""

    __tablename__ = "thread_fences"

    thread: Mapped[str] = mapped_column(_Key, primary_key=True)
    issuer: Mapped[str] = mapped_column(_Key, primary_key=True)
    number: Mapped[int]


CHECKPOINT_SCHEMA = VersionedSchema("checkpoints", _CheckpointTables.metadata, version=8)

SEALED_CHECKPOINTS = (_CheckpointRow.body, _WriteRow.body)
"""The columns whose values are envelopes: compressed, and encrypted if there is a cipher."""

_IS_TOMBSTONE = (_FenceRow.issuer == _TOMBSTONE) & (_FenceRow.number > 0)

# These are built once: each turn runs them, and building a statement takes as long as running it.
_IN_NAMESPACE = {"thread": bindparam("thread", type_=_Key), "namespace": bindparam("namespace", type_=_Key)}
_AT_CHECKPOINT = {**_IN_NAMESPACE, "checkpoint": bindparam("checkpoint", type_=_Key)}
_NEWEST = select(func.max(_CheckpointRow.checkpoint)).filter_by(**_IN_NAMESPACE)
_BODY = select(_CheckpointRow.body, _CheckpointRow.base).filter_by(**_AT_CHECKPOINT)
_WRITES = (
    select(_WriteRow.task, _WriteRow.position, _WriteRow.path, _WriteRow.body)
    .filter_by(**_AT_CHECKPOINT)
    .order_by(_WriteRow.path, _WriteRow.task, _WriteRow.position)
)


class ThreadErased(CountermandError):
    """A write was rejected, because its thread has been erased."""


class ThreadTakenOver(CountermandError):
    """A write was rejected, because a later run has its thread."""

    def __init__(self, thread: str) -> None:
        super().__init__(f"another run has taken over the thread {thread}")


class FencingToken(NamedTuple):
    """A writer's right to a thread, which ends when a higher number is used.

    See Kleppmann, *Designing Data-Intensive Applications*, chapter 8, "Fencing tokens".
    """

    thread: str
    number: int


class SerializedRow(NamedTuple):
    """A checkpoint or a task's write that is not stored yet. It is serialized, so the graph can't change it any more.

    Attributes:
        table: The table.
        key: The values of the columns that identify the row, and for which its body is encrypted.
        plain: The body, before its compression and encryption.
        replaces: Whether it overwrites a row with the same key, which is otherwise kept.
        base: If the body is a delta, the id of the checkpoint to which it applies.
    """

    table: type[_CheckpointRow | _WriteRow]
    key: dict[str, Any]
    plain: bytes
    replaces: bool
    base: str | None = None

    @property
    def checkpoint_id(self) -> str:
        """The id of the checkpoint, or of the one after which the write was made."""
        return self.key["checkpoint"]

    @property
    def location(self) -> StorageLocation:
        """The location that the encrypted body is bound to."""
        return _location_of(self.table, self.key, self.base)

    def as_delta_of(self, newer: SerializedRow) -> SerializedRow:
        """This checkpoint in a form that needs a newer one, which must then be neither changed nor deleted."""
        return self._replace(plain=encode_delta(self.plain, newer.plain), base=newer.checkpoint_id)


def checkpoint_row(config: RunnableConfig, plain: bytes) -> SerializedRow:
    """The row of the checkpoint that a config names. ``plain`` is its serialized form."""
    return SerializedRow(_CheckpointRow, _key_of(config), plain, replaces=True)


def dump_checkpoint(serde: SerializerProtocol, saved: CheckpointTuple) -> SerializedRow:
    """Serialize a checkpoint that any checkpointer has returned, without its pending writes."""
    parent_id = get_checkpoint_id(saved.parent_config) if saved.parent_config else None
    return checkpoint_row(saved.config, _serialize(serde, [saved.checkpoint, saved.metadata, parent_id]))


def load_checkpoint(serde: SerializerProtocol, row: SerializedRow, writes: list[PendingWrite]) -> CheckpointTuple:
    """Rebuild a checkpoint from its row, which must not be a delta."""
    checkpoint, metadata, parent_id = _deserialize(serde, row.plain)
    parent = _config_of(**row.key | {"checkpoint": parent_id}) if parent_id else None
    return CheckpointTuple(_config_of(**row.key), checkpoint, metadata, parent, writes)


class ThreadedCheckpointer(BaseCheckpointSaver[Any]):
    """A checkpointer whose async methods run its sync ones in a thread."""

    @override
    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await asyncio.to_thread(self.get_tuple, config)

    @override
    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        # ``list`` reads lazily, so it is also consumed in the thread.
        found = await asyncio.to_thread(lambda: [*self.list(config, **options)])
        for saved in found:
            yield saved

    @override
    async def aput(self, *args: Any, **kwargs: Any) -> RunnableConfig:
        return await asyncio.to_thread(self.put, *args, **kwargs)

    @override
    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    @override
    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)

    @override
    async def aget_delta_channel_history(self, **kwargs: Any) -> Mapping[str, DeltaChannelHistory]:
        return await asyncio.to_thread(self.get_delta_channel_history, **kwargs)


class SqlCheckpointer(ThreadedCheckpointer):
    """Keeps checkpoints in SQLite or PostgreSQL, compressed and encrypted.

    Args:
        database: A file or an SQLAlchemy URL. Its tables are created or migrated.
        cipher: None stores values that anyone can read and forge.
        accept_plain: Despite a cipher, also read the checkpoints from before it was set.

    Raises:
        AuditError: The database can't be opened.
    """

    def __init__(self, database: str | Path, cipher: Cipher | None, *, accept_plain: bool = False) -> None:
        super().__init__(serde=SafeCheckpointSerializer())
        self._engine = open_database(database, CHECKPOINT_SCHEMA, create=True)
        self._envelope = EnvelopeCodec(cipher, accept_plain, max_bytes=_MAX_BYTES, compress_above=1024)
        is_sqlite = self._engine.dialect.name == "sqlite"
        insert: Any = sqlite.insert if is_sqlite else postgresql.insert
        # The statements are built once, because building one takes as long as running it.
        self._inserts = {
            (table, replace): _on_conflict(insert(table.__table__), replace=replace)
            for table in (_CheckpointRow, _WriteRow)
            for replace in (False, True)
        }
        self._raise_fence = _unless_higher(insert(_FenceRow.__table__))
        self._token: FencingToken | None = None
        self._sources: tuple[str, ...] = ()
        # SQLite allows one writer. Without this lock the others would poll, with pauses of up to 100 ms.
        self._one_writer = threading.Lock() if is_sqlite else nullcontext()

    def close(self) -> None:
        """Close the connections to the database."""
        self._engine.dispose()

    def with_token(self, token: FencingToken) -> Self:
        """Return a copy whose writes raise ``ThreadTakenOver`` once a higher token is used. It shares connections."""
        fenced = copy(self)
        fenced._token = token  # noqa: SLF001 - a copy of this object
        return fenced

    def derived_from(self, thread: str) -> Self:
        """Return a copy for what other threads keep of this one. Its writes raise ``ThreadErased`` once that is."""
        derived = copy(self)
        derived._sources = (thread,)  # noqa: SLF001 - a copy of this object
        return derived

    def highest_token(self, thread: str) -> int:
        """Return the number of the highest token that was used for a thread; 0 if none was."""
        with reading(self._engine) as connection:
            return connection.scalar(select(_FenceRow.number).filter_by(thread=thread, issuer=thread)) or 0

    def take_over(self, token: FencingToken, *, replacing: int) -> bool:
        """Use a token now if ``replacing`` is still the highest, and return whether it was.

        Afterwards, each write with a lower token is either readable, or will never be stored.
        """
        with self._writing() as connection:
            return self._use(token._replace(number=replacing), connection) and self._use(token, connection)

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        settings = config["configurable"]
        return self._read(str(settings["thread_id"]), settings.get("checkpoint_ns", ""), get_checkpoint_id(config))

    @override
    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        query = _select_keys(config, before)
        # Metadata is encrypted, so only this process can filter by it. The database can then apply no limit either.
        if not filter:
            query = query.limit(limit)
        with reading(self._engine) as connection:
            keys = connection.execute(query).all()

        def read_matching() -> Iterator[CheckpointTuple]:
            for thread, namespace, checkpoint in keys:
                # The thread may have been deleted since its keys were read.
                saved = self._read(thread, namespace, checkpoint)
                if saved and _matches(saved.metadata, filter or {}):
                    yield saved

        return islice(read_matching(), limit)

    @override
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        row = self.serialize_checkpoint(config, checkpoint, metadata)
        self.store([row])
        return _config_of(**row.key)

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self.store(self.serialize_writes(config, writes, task_id, task_path))

    def serialize_checkpoint(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata
    ) -> SerializedRow:
        """The row that ``put`` stores."""
        # The config names the checkpoint from which this one continues.
        contents = [checkpoint, get_checkpoint_metadata(config, metadata), get_checkpoint_id(config)]
        key = _key_of(config) | {"checkpoint": checkpoint["id"]}
        return SerializedRow(_CheckpointRow, key, _serialize(self.serde, contents), replaces=True)

    def serialize_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
    ) -> Sequence[SerializedRow]:
        """The rows that ``put_writes`` stores."""
        # As in LangGraph's savers, a task's first result is kept, and only its errors and interrupts are replaced.
        are_all_special = all(channel in WRITES_IDX_MAP for channel, _ in writes)
        rows: list[SerializedRow] = []
        for number, (channel, value) in enumerate(writes):
            # LangGraph gives its special channels, such as errors and interrupts, fixed indexes.
            key = _key_of(config) | {
                "task": task_id,
                "position": WRITES_IDX_MAP.get(channel, number),
                "path": task_path,
            }
            plain = _serialize(self.serde, [channel, value])
            rows.append(SerializedRow(_WriteRow, key, plain, replaces=are_all_special))
        return rows

    def store(self, rows: Sequence[SerializedRow]) -> None:
        """Store rows in one transaction, with the result of storing them one by one. Raises ``ThreadErased``."""
        by_statement = self._sealed(rows)
        threads = {*self._sources, *(row.key["thread"] for row in rows)}
        if by_statement:
            with self._writing() as connection:
                # All writers lock in the same order, so they can't deadlock.
                for thread in sorted(threads):
                    if not self._raise(connection, thread, _TOMBSTONE, 0):
                        raise ThreadErased(f"the thread {thread} was erased")
                for statement, parameters in by_statement.items():
                    connection.execute(statement, parameters)

    def _sealed(self, rows: Sequence[SerializedRow]) -> dict[Insert, Sequence[dict[str, object]]]:
        """Encrypt rows, and group their columns by the statement that stores them."""
        written = datetime.now(UTC).timestamp()
        by_statement: dict[Insert, dict[StorageLocation, dict[str, object]]] = {}
        for row in rows:
            columns: dict[str, object] = {**row.key, "body": self._envelope.seal(row.plain, row.location)}
            if row.table is _CheckpointRow:
                columns |= {"written": written, "base": row.base}
            # PostgreSQL refuses a statement that changes one row twice.
            by_location = by_statement.setdefault(self._inserts[row.table, row.replaces], {})
            if row.replaces or row.location not in by_location:
                by_location[row.location] = columns
        return {statement: [*by_location.values()] for statement, by_location in by_statement.items()}

    def threads_with(self, namespace: str, checkpoint_id: str) -> set[str]:
        """Return the threads that have this checkpoint. Nothing is decrypted, so a damaged row is found too."""
        query = select(_CheckpointRow.thread).filter_by(namespace=namespace, checkpoint=checkpoint_id)
        with reading(self._engine) as connection:
            return set(connection.scalars(query))

    def last_writes(self, threads: Iterable[str]) -> dict[str, datetime]:
        """Return when each of these threads has got its last checkpoint."""
        written = select(_CheckpointRow.thread, func.max(_CheckpointRow.written)).group_by(_CheckpointRow.thread)
        times: dict[str, datetime] = {}
        with reading(self._engine) as connection:
            for some in batched(threads, _THREADS_AT_ONCE, strict=False):
                rows = connection.execute(written.where(_CheckpointRow.thread.in_(some)))
                times |= {thread: datetime.fromtimestamp(seconds, UTC) for thread, seconds in rows}
        return times

    def newest_threads_with(self, namespace: str, prefix: str, limit: int) -> Sequence[str]:
        """Return the threads that have a checkpoint whose id has a prefix, the most recently written first."""
        # SQLite's LIKE ignores case.
        has_prefix = func.substr(_CheckpointRow.checkpoint, 1, len(prefix)) == prefix
        query = select(_CheckpointRow.thread).filter_by(namespace=namespace).where(has_prefix)
        with reading(self._engine) as connection:
            return connection.scalars(query.order_by(_CheckpointRow.written.desc()).limit(limit)).all()

    def read_row(self, config: RunnableConfig) -> SerializedRow | None:
        """Read the checkpoint that a config names, without deserializing it; None if there is none."""
        with reading(self._engine) as connection:
            return self._read_row(_key_of(config), connection)

    def compact(self, newest: SerializedRow, previous: SerializedRow | None) -> None:
        """Delete what a thread has stored on the way to a checkpoint, and turn the one it began from into a delta.

        Deltas and their bases stay, and so do the namespaces that outlive a task. Don't use this for a graph with a
        ``DeltaChannel``, whose checkpoints need their ancestors.

        Args:
            newest: A checkpoint of the outermost graph, exactly as it is stored. If it is no longer stored in full,
                the caller is late, and nothing is changed.
            previous: The checkpoint from which the run has started, if any.
        """
        deltas = self._sealed([previous.as_delta_of(newest)] if previous else [])
        thread = newest.key["thread"]
        other = aliased(_CheckpointRow)
        bases = select(other.base).where(other.thread == thread, other.namespace == "", other.base.is_not(None))
        is_needed = _CheckpointRow.base.is_not(None) | _CheckpointRow.checkpoint.in_(bases)
        # An update, because it locks the row on PostgreSQL.
        lock_newest = update(_CheckpointRow).filter_by(**newest.key, base=None).values(base=None)

        with self._writing() as connection:
            if not connection.execute(lock_newest).rowcount:
                return
            for statement, parameters in deltas.items():
                connection.execute(statement, parameters)
            connection.execute(_delete_before(_CheckpointRow, thread, newest.checkpoint_id).where(~is_needed))
            connection.execute(_delete_before(_WriteRow, thread, newest.checkpoint_id))

    @override
    def delete_thread(self, thread_id: str) -> None:
        self.delete_threads([str(thread_id)])

    def delete_threads(self, threads: Sequence[str]) -> None:
        """Erase threads, also from SQLite's write-ahead log."""
        for batch in batched(threads, _THREADS_AT_ONCE, strict=False):
            with self._writing() as connection:
                # The fences come first: on PostgreSQL that waits for a write under way, whose rows are then found.
                connection.execute(delete(_FenceRow).where(_FenceRow.thread.in_(batch), ~_IS_TOMBSTONE))
                for table in (_WriteRow, _CheckpointRow):
                    connection.execute(delete(table).where(table.thread.in_(batch)))
        if threads:
            truncate_journal(self._engine)

    def add_tombstones(self, threads: Iterable[str]) -> None:
        """Reject all further checkpoints of threads that are about to be erased, until ``delete_idle`` allows them."""
        tombstone = {"issuer": _TOMBSTONE, "number": math.ceil(datetime.now(UTC).timestamp() / 60)}
        for batch in batched(sorted(threads), _THREADS_AT_ONCE, strict=False):
            with self._writing() as connection:
                connection.execute(self._raise_fence, [{**tombstone, "thread": thread} for thread in batch])

    def remove_tombstone(self, thread: str) -> None:
        """Accept checkpoints again, for a new thread with the name of an erased one."""
        with self._writing() as connection:
            connection.execute(delete(_FenceRow).filter_by(thread=thread, issuer=_TOMBSTONE))

    def has_tombstone(self, thread: str) -> bool:
        """Whether a thread was erased, and still rejects all checkpoints."""
        with reading(self._engine) as connection:
            return connection.scalar(select(_FenceRow.thread).filter_by(thread=thread).where(_IS_TOMBSTONE)) is not None

    def retire(self, thread: str) -> None:
        """Mark a thread that no turn will continue as idle, so that the next ``delete_idle`` erases it."""
        with self._writing() as connection:
            connection.execute(update(_CheckpointRow).filter_by(thread=thread).values(written=0))

    def delete_idle(self, since: datetime) -> None:
        """Erase threads with no checkpoint since ``since``, and older tombstones.

        Only whole threads are erased, because a checkpoint may need its ancestors.
        """
        last_written = func.max(_CheckpointRow.written)
        idle = select(_CheckpointRow.thread).group_by(_CheckpointRow.thread).having(last_written < since.timestamp())
        with reading(self._engine) as connection:
            threads = connection.scalars(idle).all()
        self.delete_threads(threads)
        expired = delete(_FenceRow).filter_by(issuer=_TOMBSTONE).where(_FenceRow.number < since.timestamp() / 60)
        with self._writing() as connection:
            connection.execute(expired)

    def _read(self, thread: str, namespace: str, checkpoint: str | None) -> CheckpointTuple | None:
        """Read and decrypt a checkpoint, by default the newest, with the writes of the tasks that have run after it."""
        within = {"thread": thread, "namespace": namespace}
        with reading(self._engine) as connection:
            key = within | {"checkpoint": checkpoint or connection.scalar(_NEWEST, within) or ""}
            row = self._read_row(key, connection) if key["checkpoint"] else None
            if row is None:
                return None
            stored_writes = connection.execute(_WRITES, key).all()

        writes: list[PendingWrite] = []
        for task, position, path, body in stored_writes:
            write_key = key | {"task": task, "position": position, "path": path}
            plain = self._envelope.open(body, _location_of(_WriteRow, write_key))
            channel, value = _deserialize(self.serde, plain)
            writes.append((task, channel, value))
        return load_checkpoint(self.serde, row, writes)

    def _read_row(self, key: dict[str, Any], connection: Connection) -> SerializedRow | None:
        """Read and decrypt a checkpoint. If it is a delta, follow its bases to a whole checkpoint, and rebuild it."""
        chain: list[bytes] = []
        checkpoint_id: str | None = key["checkpoint"]
        while checkpoint_id is not None:
            link = key | {"checkpoint": checkpoint_id}
            stored = connection.execute(_BODY, link).first()
            if stored is None:
                if not chain:
                    return None
                raise UndecodableValue(f"checkpoint {key['checkpoint']} depends on {checkpoint_id}, which was deleted")
            chain.append(self._envelope.open(stored.body, _location_of(_CheckpointRow, link, stored.base)))
            checkpoint_id = stored.base

        plain = chain.pop()
        for delta in reversed(chain):
            plain = apply_delta(delta, plain)
        return SerializedRow(_CheckpointRow, key, plain, replaces=True)

    @contextmanager
    def _writing(self) -> Generator[Connection]:
        # On PostgreSQL, an exclusive transaction would wait for all others that are exclusive, as the audit log's are.
        with self._one_writer, writing(self._engine, exclusive=False) as connection:
            # No takeover can come between this check and the commit.
            if self._token is not None and not self._use(self._token, connection):
                raise ThreadTakenOver(self._token.thread)
            yield connection

    def _use(self, token: FencingToken, connection: Connection) -> bool:
        """Store a token, and return whether no higher one was stored."""
        return self._raise(connection, token.thread, token.thread, token.number)

    def _raise(self, connection: Connection, thread: str, issuer: str, number: int) -> bool:
        """Raise a fence to a number, and return whether it was no higher. Its row stays locked until the commit."""
        fence = {"thread": thread, "issuer": issuer, "number": number}
        return connection.execute(self._raise_fence, fence).first() is not None


def _serialize(serde: SerializerProtocol, value: object) -> bytes:
    """Serialize a value. Its first line names the format, which ``_deserialize`` needs."""
    kind, data = serde.dumps_typed(value)
    return kind.encode() + b"\n" + data


def _deserialize(serde: SerializerProtocol, plain: bytes) -> Any:  # noqa: ANN401 - whatever a graph has stored
    """Read what ``_serialize`` has written."""
    kind, _, data = plain.partition(b"\n")
    return serde.loads_typed((kind.decode(), data))


def _delete_before(table: type[_CheckpointRow | _WriteRow], thread: str, checkpoint_id: str) -> Delete:
    """Build the statement that deletes a thread's older rows, in the outermost graph and in those of single tasks."""
    # LangGraph ends a subgraph's namespace with a colon and its task's id, unless the subgraph has a memory of its own.
    is_temporary = (table.namespace == "") | table.namespace.contains(":")
    return delete(table).where(table.thread == thread, is_temporary, table.checkpoint < checkpoint_id)


def _select_keys(config: RunnableConfig | None, before: RunnableConfig | None) -> Select[str, str, str]:
    """Build the query for the keys of the checkpoints that match ``config`` and precede ``before``, newest first."""
    columns = {
        "thread_id": _CheckpointRow.thread,
        "checkpoint_ns": _CheckpointRow.namespace,
        "checkpoint_id": _CheckpointRow.checkpoint,
    }
    query = select(_CheckpointRow.thread, _CheckpointRow.namespace, _CheckpointRow.checkpoint)

    wanted = config["configurable"] if config else {}
    for name, column in columns.items():
        if wanted.get(name) is not None:
            query = query.where(column == str(wanted[name]))

    # LangGraph's checkpoint ids increase with time.
    before_id = get_checkpoint_id(before) if before else None
    if before_id:
        query = query.where(_CheckpointRow.checkpoint < before_id)
    return query.order_by(_CheckpointRow.checkpoint.desc())


def _location_of(
    table: type[_CheckpointRow | _WriteRow], key: Mapping[str, str | int], base: str | None = None
) -> StorageLocation:
    """The location that a row's encrypted body is bound to, so that a copy in another row is rejected.

    It needs no tenant, because a thread id is a workflow id and therefore unique.
    """
    kind = "checkpoint" if table is _CheckpointRow else "task's write"
    columns = key if base is None else {**key, "base": base}
    return StorageLocation("", kind, tuple(columns[name] for name in sorted(columns)))


def _on_conflict(insert: sqlite.Insert | postgresql.Insert, *, replace: bool) -> Insert:
    """Make an INSERT overwrite a row with the same key if ``replace`` is set, and otherwise keep that row."""
    if not replace:
        return insert.on_conflict_do_nothing()
    others = {column.name: insert.excluded[column.name] for column in insert.table.columns if not column.primary_key}
    return insert.on_conflict_do_update(index_elements=[*insert.table.primary_key], set_=others)


def _unless_higher(insert: sqlite.Insert | postgresql.Insert) -> Insert:
    """Make an INSERT store a fencing token and return a row, unless a higher token is stored."""
    return insert.on_conflict_do_update(
        index_elements=[*insert.table.primary_key],
        set_={"number": insert.excluded.number},
        where=insert.table.c.number <= insert.excluded.number,
    ).returning(insert.table.c.number)


def _matches(metadata: Mapping[str, object], wanted: Mapping[str, object]) -> bool:
    return all(metadata.get(name) == value for name, value in wanted.items())


def _key_of(config: RunnableConfig) -> dict[str, Any]:
    """The values of the key columns for the checkpoint that a config names."""
    configurable = config["configurable"]
    return {
        "thread": str(configurable["thread_id"]),
        "namespace": configurable.get("checkpoint_ns", ""),
        "checkpoint": get_checkpoint_id(config),
    }


def _config_of(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint}}
