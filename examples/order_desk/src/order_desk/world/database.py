"""The simulator's SQLite database. Every transaction takes the write lock when it begins."""

from pathlib import Path

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column
from sqlalchemy.pool import ConnectionPoolEntry, StaticPool


class Base(MappedAsDataclass, DeclarativeBase, kw_only=True):
    """Base class of all tables."""


class ResourceRow(Base, kw_only=True):
    """A resource created by a call; ``key`` is the idempotency key of that call."""

    __abstract__ = True

    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    id: Mapped[str] = mapped_column(unique=True)
    key: Mapped[str] = mapped_column(unique=True)
    created_at: Mapped[float]


def open_database(path: Path | None) -> Engine:
    """Open the file, or an in-memory database for ``None``, and create missing tables.

    All requests share one connection. SQLite allows only one writer anyway, and transactions never await, so a
    request can neither see uncommitted data nor find the database locked. With a write-ahead log and
    ``synchronous=normal``, a killed process loses nothing that it has responded to.
    """
    engine = create_engine(
        "sqlite://" if path is None else f"sqlite:///{path}",
        poolclass=StaticPool,
        connect_args={"check_same_thread": False, "isolation_level": None},
    )
    event.listen(engine, "connect", _set_pragmas)
    event.listen(engine, "begin", _begin_as_writer)
    Base.metadata.create_all(engine)
    return engine


def _set_pragmas(connection: DBAPIConnection, _entry: ConnectionPoolEntry) -> None:
    cursor = connection.cursor()
    for pragma in ("journal_mode=wal", "synchronous=normal", "busy_timeout=5000", "foreign_keys=on"):
        cursor.execute(f"PRAGMA {pragma}")
    cursor.close()


def _begin_as_writer(connection: Connection) -> None:
    # A deferred transaction that starts writing later can fail with "database is locked".
    connection.exec_driver_sql("BEGIN IMMEDIATE")
