"""The tables of the audit log and the records, as of Countermand 0.4."""

import sqlalchemy as sa
from alembic import op

revision = "1"
down_revision = None


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "audit_entries",
        sa.Column("leaf", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("seq", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("body", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("leaf", "seq"),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "audit_heads",
        sa.Column("size", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("body", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("size"),
    )
    op.create_table(
        "audit_nodes",
        sa.Column("level", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("index", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("hash", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("level", "index"),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "audit_receipts",
        sa.Column("leaf", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("saga", sa.String(length=256), nullable=False),
        sa.Column("n", sa.Integer(), nullable=False),
        sa.Column("content", sa.String(length=64), nullable=False),
        sa.Column("body", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("leaf"),
        sa.UniqueConstraint("saga", "content"),
        sa.UniqueConstraint("saga", "n"),
    )
    op.create_table(
        "payload_key_rotations",
        sa.Column("key_id", sa.String(length=16), nullable=False),
        sa.Column("since", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("key_id"),
    )
    op.create_table(
        "saga_claims",
        sa.Column("action", sa.String(length=128), nullable=False),
        sa.Column("saga", sa.String(length=256), nullable=False),
        sa.Column("execution", sa.String(length=64), nullable=False),
        sa.Column("claimed", sa.BigInteger(), nullable=False),
        sa.Column("step", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("action"),
    )
    op.create_index(op.f("ix_saga_claims_saga"), "saga_claims", ["saga"], unique=False)
    op.create_table(
        "saga_closings",
        sa.Column("leaf", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("record", sa.BigInteger(), nullable=False),
        sa.Column("decided", sa.BigInteger(), nullable=False),
        sa.Column("state", sa.String(length=32), nullable=False),
        sa.Column("nonce", sa.LargeBinary(), nullable=False),
        sa.Column("indexed", sa.Text(), nullable=False),
        sa.Column("line", sa.LargeBinary(), nullable=False),
        sa.Column("body", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("leaf"),
    )
    op.create_index(op.f("ix_saga_closings_record"), "saga_closings", ["record"], unique=False)
    op.create_table(
        "saga_counts",
        sa.Column("tenant", sa.String(length=64), nullable=False),
        sa.Column("hour", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("state", sa.String(length=32), nullable=False),
        sa.Column("failed_tool", sa.String(length=256), nullable=False),
        sa.Column("sagas", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("tenant", "hour", "state", "failed_tool"),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "saga_records",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column(
            "saga",
            sa.String(length=256).with_variant(sa.String(length=256, collation="C"), "postgresql"),
            nullable=False,
        ),
        sa.Column("execution", sa.String(length=64), nullable=False),
        sa.Column("tenant", sa.String(length=64), nullable=False),
        sa.Column("account", sa.String(length=64), nullable=True),
        sa.Column("state", sa.String(length=32), nullable=False),
        sa.Column("failed_tool", sa.String(length=256), nullable=False),
        sa.Column("started", sa.BigInteger(), nullable=False),
        sa.Column("decided", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
        sa.UniqueConstraint("saga", "execution"),
    )
    op.create_index("saga_records_by_age", "saga_records", ["decided"], unique=False)
    op.create_index("saga_records_by_state", "saga_records", ["tenant", "state", "started"], unique=False)
    op.create_index("saga_records_by_time", "saga_records", ["tenant", "started"], unique=False)
    op.create_index("saga_records_by_user", "saga_records", ["tenant", "account", "started"], unique=False)
    op.create_index(
        "saga_records_by_user_and_state", "saga_records", ["tenant", "account", "state", "started"], unique=False
    )
    op.create_table(
        "web_sign_ins",
        sa.Column("digest", sa.String(length=64), nullable=False),
        sa.Column("expires", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("digest"),
    )
    op.create_index(op.f("ix_web_sign_ins_expires"), "web_sign_ins", ["expires"], unique=False)
    op.create_table(
        "saga_terms",
        sa.Column("record", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("term", sa.String(length=32), nullable=False),
        sa.Column("tenant", sa.String(length=64), nullable=False),
        sa.Column("started", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("record", "term"),
        sqlite_with_rowid=False,
    )
    op.create_index("saga_terms_by_time", "saga_terms", ["term", "tenant", "started"], unique=False)
