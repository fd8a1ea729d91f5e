"""A checkpoint can be stored as its difference from a newer one."""

import sqlalchemy as sa
from alembic import op

revision = "2"
down_revision = "1"

_KEY = sa.Text().with_variant(sa.Text(collation="C"), "postgresql")


def upgrade() -> None:
    """Add the column that names the newer checkpoint."""
    op.add_column("thread_checkpoints", sa.Column("base", _KEY, nullable=True))
