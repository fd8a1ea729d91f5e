"""The record of closed sagas."""

from alembic import op
from sqlalchemy import BigInteger, Column, Integer, LargeBinary, String, UniqueConstraint

revision = "log_0002"
down_revision = "log_0001"


def upgrade() -> None:
    """Create the tables."""
    serial = BigInteger().with_variant(Integer, "sqlite")
    op.create_table(
        "saga_records",
        Column("id", serial, primary_key=True),
        Column("saga", String(256).with_variant(String(256, collation="C"), "postgresql"), nullable=False),
        Column("execution", String(64), nullable=False),
        Column("tenant", String(64), nullable=False),
        Column("account", String(64), nullable=True),
        Column("state", String(32), nullable=False),
        Column("failed_tool", String(256), nullable=False),
        Column("started", BigInteger, nullable=False),
        Column("decided", BigInteger, nullable=False),
        UniqueConstraint("saga", "execution"),
    )
    op.create_index("saga_records_by_time", "saga_records", ["tenant", "started"])
    op.create_index("saga_records_by_user", "saga_records", ["tenant", "account", "started"])
    op.create_index("saga_records_by_state", "saga_records", ["tenant", "state", "started"])
    op.create_index("saga_records_by_user_and_state", "saga_records", ["tenant", "account", "state", "started"])
    op.create_index("saga_records_by_age", "saga_records", ["decided"])
    op.create_table(
        "saga_closings",
        Column("id", serial, primary_key=True),
        Column("record", BigInteger, nullable=False),
        Column("decided", BigInteger, nullable=False),
        Column("line", LargeBinary, nullable=False),
        Column("body", LargeBinary, nullable=False),
    )
    op.create_index("ix_saga_closings_record", "saga_closings", ["record"])
    op.create_table(
        "saga_terms",
        Column("record", BigInteger, primary_key=True, autoincrement=False),
        Column("term", String(32), primary_key=True),
        Column("tenant", String(64), nullable=False),
        Column("started", BigInteger, nullable=False),
        sqlite_with_rowid=False,
    )
    op.create_index("saga_terms_by_time", "saga_terms", ["term", "tenant", "started"])
    op.create_table(
        "saga_counts",
        Column("tenant", String(64), primary_key=True),
        Column("hour", Integer, primary_key=True, autoincrement=False),
        Column("state", String(32), primary_key=True),
        Column("failed_tool", String(256), primary_key=True),
        Column("sagas", Integer, nullable=False),
        sqlite_with_rowid=False,
    )
