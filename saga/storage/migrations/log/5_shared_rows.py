"""Locks, daily limits and batches are rows since Countermand 0.6."""

import sqlalchemy as sa
from alembic import op

revision = "5"
down_revision = "1"


def upgrade() -> None:
    """Create their tables."""
    op.create_table(
        "saga_locks",
        sa.Column("request", sa.Text(), nullable=False),
        sa.Column("step", sa.Text(), nullable=False),
        sa.Column("lock", sa.String(length=128), nullable=False),
        sa.Column("position", sa.BigInteger(), nullable=False),
        sa.Column("owner", sa.Text(), nullable=False),
        sa.Column("workflow", sa.Text(), nullable=False),
        sa.Column("account", sa.String(length=128), nullable=False),
        sa.Column("requested", sa.BigInteger(), nullable=False),
        sa.Column("first_since", sa.BigInteger(), nullable=False),
        sa.Column("waits_until", sa.BigInteger(), nullable=True),
        sa.Column("hidden_for", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("request", "step", "lock"),
    )
    op.create_index(op.f("ix_saga_locks_owner"), "saga_locks", ["owner"], unique=False)
    op.create_index(op.f("ix_saga_locks_step"), "saga_locks", ["step"], unique=False)
    op.create_index("saga_locks_by_position", "saga_locks", ["lock", "position"], unique=False)
    op.create_table(
        "saga_hidden_effects",
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column("lock", sa.String(length=128), nullable=False),
        sa.Column("until", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_index(op.f("ix_saga_hidden_effects_lock"), "saga_hidden_effects", ["lock"], unique=False)
    op.create_index(op.f("ix_saga_hidden_effects_until"), "saga_hidden_effects", ["until"], unique=False)
    op.create_table(
        "daily_totals",
        sa.Column("day", sa.Date(), nullable=False),
        sa.Column("scope", sa.String(length=128), nullable=False),
        sa.Column("total", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("day", "scope"),
    )
    op.create_table(
        "daily_reservations",
        sa.Column("day", sa.Date(), nullable=False),
        sa.Column("key", sa.String(length=128), nullable=False),
        sa.Column("counted", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("day", "key"),
    )
    op.create_table(
        "countermand_namespaces",
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("epoch", sa.String(length=32), nullable=False),
        sa.PrimaryKeyConstraint("name"),
    )
    op.create_table(
        "countermand_writers",
        sa.Column("id", sa.String(length=32), nullable=False),
        sa.Column("writes", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
    )
    op.create_table(
        "jobs",
        sa.Column("id", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("namespace", sa.String(length=256), nullable=False),
        sa.Column("name", sa.String(length=256), nullable=True),
        sa.Column("tenant", sa.String(length=64), nullable=False),
        sa.Column("account", sa.String(length=64), nullable=True),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("updated", sa.BigInteger(), nullable=False),
        sa.Column("is_cancelled", sa.Boolean(), nullable=False),
        sa.Column("body", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("id"),
        sa.UniqueConstraint("namespace", "name"),
    )
    op.create_index(op.f("ix_jobs_updated"), "jobs", ["updated"], unique=False)
    op.create_table(
        "job_items",
        sa.Column("job", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("position", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("version", sa.Integer(), nullable=False),
        sa.Column("state", sa.String(length=32), nullable=False),
        sa.Column("account", sa.String(length=64), nullable=False),
        sa.Column("request", sa.String(length=64), nullable=False),
        sa.Column("saga", sa.String(length=256), nullable=True),
        sa.Column("saga_state", sa.String(length=32), nullable=True),
        sa.Column("may_be_outdated", sa.Boolean(), nullable=False),
        sa.Column("body", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("job", "position"),
    )
    op.create_index(op.f("ix_job_items_request"), "job_items", ["request"], unique=False)
    op.create_index(op.f("ix_job_items_saga"), "job_items", ["saga"], unique=False)
    op.create_index("job_items_by_state", "job_items", ["job", "state", "position", "account"], unique=False)
    op.create_index("job_items_by_version", "job_items", ["job", "version"], unique=False)
    op.create_index("job_items_outdated", "job_items", ["job", "may_be_outdated"], unique=False)
