"""The record's tables, in the audit log's database. Times are microseconds since 1970.

Only what the audit log shows too is in plain text: ids of sagas and users, states, times and tools' names.
"""

from sqlalchemy import BigInteger, Index, Integer, LargeBinary, String, UniqueConstraint
from sqlalchemy.orm import Mapped, mapped_column

from countermand.saga.audit.database import LogTables

_SERIAL = BigInteger().with_variant(Integer, "sqlite")


class RecordRow(LogTables):
    """One execution of a saga, in its latest state. ``failed_tool`` is empty unless a step caused a rollback."""

    __tablename__ = "saga_records"
    __table_args__ = (
        UniqueConstraint("saga", "execution"),
        Index("saga_records_by_time", "tenant", "started"),
        Index("saga_records_by_user", "tenant", "account", "started"),
        Index("saga_records_by_state", "tenant", "state", "started"),
        Index("saga_records_by_user_and_state", "tenant", "account", "state", "started"),
        Index("saga_records_by_age", "decided"),
    )

    id: Mapped[int] = mapped_column(_SERIAL, primary_key=True)
    # Pages are ordered by it, here as in Python.
    saga: Mapped[str] = mapped_column(String(256).with_variant(String(256, collation="C"), "postgresql"))
    execution: Mapped[str] = mapped_column(String(64))
    tenant: Mapped[str] = mapped_column(String(64))
    account: Mapped[str | None] = mapped_column(String(64))
    state: Mapped[str] = mapped_column(String(32))
    failed_tool: Mapped[str] = mapped_column(String(256))
    started: Mapped[int] = mapped_column(BigInteger)
    decided: Mapped[int] = mapped_column(BigInteger)


class ClosingRow(LogTables):
    """How one workflow left a saga: a ``SagaLine`` and a ``ClosedSaga``, each encrypted like a payload."""

    __tablename__ = "saga_closings"

    id: Mapped[int] = mapped_column(_SERIAL, primary_key=True)
    record: Mapped[int] = mapped_column(BigInteger, index=True)
    decided: Mapped[int] = mapped_column(BigInteger)
    line: Mapped[bytes] = mapped_column(LargeBinary)
    body: Mapped[bytes] = mapped_column(LargeBinary)


class TermRow(LogTables):
    """The index of tools and ids."""

    __tablename__ = "saga_terms"
    __table_args__ = (Index("saga_terms_by_time", "term", "tenant", "started"), {"sqlite_with_rowid": False})

    record: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    term: Mapped[str] = mapped_column(String(32), primary_key=True)
    tenant: Mapped[str] = mapped_column(String(64))
    started: Mapped[int] = mapped_column(BigInteger)


class CountRow(LogTables):
    """How many records started in an hour since 1970, so that an overview need not count them."""

    __tablename__ = "saga_counts"
    __table_args__ = ({"sqlite_with_rowid": False},)

    tenant: Mapped[str] = mapped_column(String(64), primary_key=True)
    hour: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    state: Mapped[str] = mapped_column(String(32), primary_key=True)
    failed_tool: Mapped[str] = mapped_column(String(256), primary_key=True)
    sagas: Mapped[int]
