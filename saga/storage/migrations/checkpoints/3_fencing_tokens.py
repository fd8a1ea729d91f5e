"""The database rejects the writes of a run that another has replaced."""

import sqlalchemy as sa
from alembic import op

revision = "3"
down_revision = "2"

_KEY = sa.Text().with_variant(sa.Text(collation="C"), "postgresql")


def upgrade() -> None:
    """Create the table of the highest fencing tokens."""
    op.create_table(
        "thread_fences",
        sa.Column("thread", _KEY, nullable=False),
        sa.Column("issuer", _KEY, nullable=False),
        sa.Column("number", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("thread", "issuer"),
    )
