"""A machine that notices the loss of its writes tells the others."""

import sqlalchemy as sa
from alembic import op

revision = "7"
down_revision = "6"


def upgrade() -> None:
    """Add the column for the time of the last write that was lost."""
    op.add_column("countermand_namespaces", sa.Column("lost_until", sa.BigInteger(), nullable=True))
