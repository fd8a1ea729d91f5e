# LangGraph's checkpoints and configs have keys that are declared optional, but always set.
# pyright: reportTypedDictNotRequiredAccess=false
"""A LangGraph checkpointer on Countermand's SQL database, for the threads of served graphs.

LangGraph's savers for these databases would each add dependencies, and they leave metadata unencrypted.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from sqlalchemy import Connection, Double, Index, Insert, LargeBinary, Text, delete, func, select, update
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from typing_extensions import override

from countermand.cache.serializer import DataSerializer
from countermand.saga.storage.database import open_database, reading, truncate_journal, writing
from countermand.saga.storage.envelope import Cipher, Envelope, Place
from countermand.saga.storage.schema import Schema

_MAX_BYTES = 2**29
"""The maximum size of one checkpoint or write. Both databases hold values of up to 1 GB."""

_DELETED_AT_ONCE = 100

# Checkpoints are ordered by their ids, byte by byte.
_Key = Text().with_variant(Text(collation="C"), "postgresql")


class _Tables(DeclarativeBase):
    """The tables of the checkpoints. Only ids and times are stored as plain text."""


class _CheckpointRow(_Tables):
    __tablename__ = "thread_checkpoints"
    __table_args__ = (Index("thread_checkpoints_by_age", "thread", "written"),)

    thread: Mapped[str] = mapped_column(_Key, primary_key=True)
    namespace: Mapped[str] = mapped_column(_Key, primary_key=True)
    checkpoint: Mapped[str] = mapped_column(_Key, primary_key=True)
    written: Mapped[float] = mapped_column(Double)
    body: Mapped[bytes] = mapped_column(LargeBinary)


class _WriteRow(_Tables):
    __tablename__ = "thread_writes"

    thread: Mapped[str] = mapped_column(_Key, primary_key=True)
    namespace: Mapped[str] = mapped_column(_Key, primary_key=True)
    checkpoint: Mapped[str] = mapped_column(_Key, primary_key=True)
    task: Mapped[str] = mapped_column(_Key, primary_key=True)
    place: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    path: Mapped[str] = mapped_column(_Key)
    body: Mapped[bytes] = mapped_column(LargeBinary)


CHECKPOINT_SCHEMA = Schema("checkpoints", _Tables.metadata, version=1)

SEALED_CHECKPOINTS = (_CheckpointRow.body, _WriteRow.body)
"""The columns whose values are envelopes."""


class BlockingSaver(BaseCheckpointSaver[Any]):
    """A checkpointer whose async methods run its sync ones in a thread."""

    @override
    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await asyncio.to_thread(self.get_tuple, config)

    @override
    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        for saved in await asyncio.to_thread(lambda: [*self.list(config, **options)]):
            yield saved

    @override
    async def aput(self, *given: Any, **named: Any) -> RunnableConfig:
        return await asyncio.to_thread(self.put, *given, **named)

    @override
    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    @override
    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)

    @override
    async def aget_delta_channel_history(self, **named: Any) -> Mapping[str, DeltaChannelHistory]:
        return await asyncio.to_thread(self.get_delta_channel_history, **named)


class SqlSaver(BlockingSaver):
    """Keeps checkpoints in SQLite or PostgreSQL, compressed and encrypted.

    Args:
        database: A file or an SQLAlchemy URL. Its tables are created or migrated.
        cipher: None stores values that anyone can read and forge.
        accept_plain: Despite a cipher, also read the checkpoints from before it was set.

    Raises:
        AuditError: The database can't be opened.
    """

    def __init__(self, database: str | Path, cipher: Cipher | None, *, accept_plain: bool = False) -> None:
        super().__init__(serde=DataSerializer())
        self._engine = open_database(database, CHECKPOINT_SCHEMA, create=True)
        self._envelope = Envelope(cipher, accept_plain, max_bytes=_MAX_BYTES, compress_above=1024)
        is_sqlite = self._engine.dialect.name == "sqlite"
        insert: Any = sqlite.insert if is_sqlite else postgresql.insert
        # Building a statement takes as long as running it.
        self._inserts = {
            (row, replace): _insert(insert(row.__table__), replace=replace)
            for row in (_CheckpointRow, _WriteRow)
            for replace in (False, True)
        }
        # SQLite's own wait for its single writer polls, with pauses of up to 100 ms.
        self._one_writer = threading.Lock() if is_sqlite else nullcontext()

    def close(self) -> None:
        """Close its connections."""
        self._engine.dispose()

    @override
    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return next(self.list({"configurable": {"checkpoint_ns": "", **config["configurable"]}}, limit=1), None)

    @override
    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        given, row = config["configurable"] if config else {}, _CheckpointRow
        query = select(row.thread, row.namespace, row.checkpoint).order_by(row.checkpoint.desc())
        for column, name in zip(query.selected_columns, ("thread_id", "checkpoint_ns", "checkpoint_id"), strict=True):
            query = query if given.get(name) is None else query.where(column == str(given[name]))
        if before and (newer := get_checkpoint_id(before)):
            query = query.where(row.checkpoint < newer)
        with reading(self._engine) as connection:
            keys = connection.execute(query.limit(None if filter else limit)).all()
        # Metadata is encrypted, so only this process can filter by it.
        found = (saved for key in keys if (saved := self._read(*key)) and _matches(saved.metadata, filter or {}))
        return islice(found, limit)

    @override
    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        key = _key_of(config) | {"checkpoint": checkpoint["id"]}
        saved = [checkpoint, get_checkpoint_metadata(config, metadata), get_checkpoint_id(config)]
        body = self._seal(saved, _place_of("checkpoint", key))
        self._store(_CheckpointRow, [key | {"written": datetime.now(UTC).timestamp(), "body": body}], replace=True)
        return _config_of(**key)

    @override
    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        key = _key_of(config)
        rows: list[dict[str, Any]] = []
        for number, (channel, value) in enumerate(writes):
            row = key | {"task": task_id, "place": WRITES_IDX_MAP.get(channel, number), "path": task_path}
            rows.append(row | {"body": self._seal([channel, value], _place_of("task's write", row))})
        # As in LangGraph's savers, a task's first result stands, and only its errors and interrupts are replaced.
        self._store(_WriteRow, rows, replace=all(channel in WRITES_IDX_MAP for channel, _ in writes))

    @override
    def delete_thread(self, thread_id: str) -> None:
        self.delete_threads([str(thread_id)])

    def delete_threads(self, threads: Sequence[str]) -> None:
        """Erase threads, also from SQLite's write-ahead log."""
        for first in range(0, len(threads), _DELETED_AT_ONCE):
            with self._writing() as connection:
                for row in (_WriteRow, _CheckpointRow):
                    connection.execute(delete(row).where(row.thread.in_(threads[first : first + _DELETED_AT_ONCE])))
        if threads:
            truncate_journal(self._engine)

    def retire(self, thread: str) -> None:
        """Mark a thread that no turn will continue as idle, so that the next ``delete_idle`` erases it."""
        with self._writing() as connection:
            connection.execute(update(_CheckpointRow).filter_by(thread=thread).values(written=0))

    def delete_idle(self, since: datetime) -> None:
        """Erase threads with no checkpoint since ``since``. Only whole threads: a checkpoint may need its ancestors."""
        row = _CheckpointRow
        idle = select(row.thread).group_by(row.thread).having(func.max(row.written) < since.timestamp())
        with reading(self._engine) as connection:
            threads = connection.scalars(idle).all()
        self.delete_threads(threads)

    def _read(self, thread: str, namespace: str, checkpoint: str) -> CheckpointTuple | None:
        key = {"thread": thread, "namespace": namespace, "checkpoint": checkpoint}
        order = (_WriteRow.path, _WriteRow.task, _WriteRow.place)
        of_writes = select(_WriteRow.task, _WriteRow.place, _WriteRow.path, _WriteRow.body)
        with reading(self._engine) as connection:
            body = connection.scalar(select(_CheckpointRow.body).filter_by(**key))
            rows = connection.execute(of_writes.filter_by(**key).order_by(*order)).all()
        if body is None:
            return None
        state, metadata, parent = self._open(body, _place_of("checkpoint", key))
        writes: list[tuple[str, str, Any]] = []
        for task, place, path, write in rows:
            row = key | {"task": task, "place": place, "path": path}
            channel, value = self._open(write, _place_of("task's write", row))
            writes.append((task, channel, value))
        return CheckpointTuple(
            _config_of(**key), state, metadata, parent and _config_of(thread, namespace, parent), writes
        )

    def _store(
        self, row: type[_CheckpointRow | _WriteRow], rows: Sequence[Mapping[str, object]], *, replace: bool
    ) -> None:
        if rows:
            with self._writing() as connection:
                connection.execute(self._inserts[row, replace], rows)

    @contextmanager
    def _writing(self) -> Generator[Connection]:
        with self._one_writer, writing(self._engine, exclusive=False) as connection:
            yield connection

    def _seal(self, value: object, place: Place) -> bytes:
        kind, data = self.serde.dumps_typed(value)
        return self._envelope.seal(kind.encode() + b"\n" + data, place)

    def _open(self, body: bytes, place: Place) -> Any:  # noqa: ANN401 - whatever a graph has stored
        kind, _, data = self._envelope.open(body, place).partition(b"\n")
        return self.serde.loads_typed((kind.decode(), data))


def _place_of(kind: str, columns: Mapping[str, str | int]) -> Place:
    """The place of a row's body. It needs no tenant, since a thread's id is that of a workflow, and so unique."""
    return Place("", kind, tuple(columns[name] for name in sorted(columns)))


def _insert(insert: sqlite.Insert | postgresql.Insert, *, replace: bool) -> Insert:
    if not replace:
        return insert.on_conflict_do_nothing()
    others = {column.name: insert.excluded[column.name] for column in insert.table.columns if not column.primary_key}
    return insert.on_conflict_do_update(index_elements=[*insert.table.primary_key], set_=others)


def _matches(metadata: Mapping[str, object], wanted: Mapping[str, object]) -> bool:
    return all(metadata.get(name) == value for name, value in wanted.items())


def _key_of(config: RunnableConfig) -> dict[str, Any]:
    given = config["configurable"]
    thread, namespace = str(given["thread_id"]), given.get("checkpoint_ns", "")
    return {"thread": thread, "namespace": namespace, "checkpoint": get_checkpoint_id(config)}


def _config_of(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint}}
