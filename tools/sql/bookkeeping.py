"""The tables that the SQL kit adds to a database."""

from sqlalchemy import (
    JSON,
    BigInteger,
    Boolean,
    Column,
    DateTime,
    Double,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    func,
)
from sqlalchemy.dialects.mysql import LONGTEXT

BOOKKEEPING = MetaData()

# MySQL limits an index to 3,072 bytes, and would ignore case and trailing spaces.
_KEY = String(400).with_variant(String(400, collation="utf8mb4_bin"), "mysql", "mariadb")
_LONG = Text().with_variant(LONGTEXT(), "mysql", "mariadb")
_SERIAL = BigInteger().with_variant(Integer(), "sqlite")

JOURNAL = Table(
    "countermand_journal",
    BOOKKEEPING,
    Column("no", _SERIAL, primary_key=True),
    Column("key", _KEY, nullable=False, unique=True),
    Column("direction", String(4), nullable=False),
    Column("effective", Boolean, nullable=False),
    Column("args", _LONG),
    Column("result", _LONG),
    Column("images", _LONG),
    Column("written_at", DateTime, nullable=False, server_default=func.now()),
)
"""All calls and undos, in order. An entry is needed for as long as its saga can be undone or revoked."""

MARKS = Table(
    "countermand_marks",
    BOOKKEEPING,
    Column("no", _SERIAL, primary_key=True),
    Column("resource", String(64), nullable=False),
    Column("shared", Boolean, nullable=False),
    Column("written", JSON, nullable=False),
    Column("amounts", JSON, nullable=False),
    Column("saga_id", _KEY, nullable=False),
    Column("step_key", _KEY, nullable=False, index=True),
    Column("held", Boolean, nullable=False),
    Index("countermand_marks_held", "held", "resource"),
    Index("countermand_marks_order", "resource", "no"),
)
"""What each step in effect has written. ``held`` is cleared when its saga is found to have ended."""

WAITS = Table(
    "countermand_waits",
    BOOKKEEPING,
    Column("step_key", _KEY, primary_key=True),
    Column("saga_id", _KEY, nullable=False),
    Column("resource", String(64), nullable=False),
    Column("shared", Boolean, nullable=False),
    Column("waits_for", JSON, nullable=False),
    Column("since", Double, nullable=False),
    Column("until", Double, nullable=False),
)
"""The calls that wait for other sagas now. Times are Unix seconds; a wrong clock only changes who is served first."""
