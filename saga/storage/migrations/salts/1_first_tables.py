"""The tables of the salts, as of Countermand 0.4."""

import sqlalchemy as sa
from alembic import op

revision = "1"
down_revision = None


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "audit_salts",
        sa.Column("saga", sa.String(length=256), nullable=False),
        sa.Column("salt", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("saga"),
    )
