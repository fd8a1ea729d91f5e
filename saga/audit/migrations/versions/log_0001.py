"""The audit log."""

from alembic import op
from sqlalchemy import BigInteger, Column, Integer, LargeBinary, String, Text, UniqueConstraint

revision = "log_0001"
down_revision = None
branch_labels = ("log",)


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "audit_receipts",
        Column("leaf", BigInteger, primary_key=True, autoincrement=False),
        Column("saga", String(256), nullable=False),
        Column("n", Integer, nullable=False),
        Column("content", String(64), nullable=False),
        Column("body", Text, nullable=False),
        UniqueConstraint("saga", "n"),
        UniqueConstraint("saga", "content"),
        if_not_exists=True,
    )
    op.create_table(
        "audit_entries",
        Column("leaf", BigInteger, primary_key=True, autoincrement=False),
        Column("seq", Integer, primary_key=True, autoincrement=False),
        Column("body", Text, nullable=False),
        sqlite_with_rowid=False,
        if_not_exists=True,
    )
    op.create_table(
        "audit_nodes",
        Column("level", Integer, primary_key=True, autoincrement=False),
        Column("index", BigInteger, primary_key=True, autoincrement=False),
        Column("hash", LargeBinary, nullable=False),
        sqlite_with_rowid=False,
        if_not_exists=True,
    )
    op.create_table(
        "audit_heads",
        Column("size", BigInteger, primary_key=True, autoincrement=False),
        Column("body", Text, nullable=False),
        if_not_exists=True,
    )
