"""The tables of the checkpoints, as of Countermand 0.4."""

import sqlalchemy as sa
from alembic import op

revision = "1"
down_revision = None

_KEY = sa.Text().with_variant(sa.Text(collation="C"), "postgresql")


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "thread_checkpoints",
        sa.Column("thread", _KEY, nullable=False),
        sa.Column("namespace", _KEY, nullable=False),
        sa.Column("checkpoint", _KEY, nullable=False),
        sa.Column("written", sa.Double[float](), nullable=False),
        sa.Column("body", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("thread", "namespace", "checkpoint"),
    )
    op.create_index("thread_checkpoints_by_age", "thread_checkpoints", ["thread", "written"], unique=False)
    op.create_table(
        "thread_writes",
        sa.Column("thread", _KEY, nullable=False),
        sa.Column("namespace", _KEY, nullable=False),
        sa.Column("checkpoint", _KEY, nullable=False),
        sa.Column("task", _KEY, nullable=False),
        sa.Column("place", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("path", _KEY, nullable=False),
        sa.Column("body", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("thread", "namespace", "checkpoint", "task", "place"),
    )
