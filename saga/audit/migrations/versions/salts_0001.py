"""The sagas' salts."""

from alembic import op
from sqlalchemy import Column, LargeBinary, String

revision = "salts_0001"
down_revision = None
branch_labels = ("salts",)


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "audit_salts",
        Column("saga", String(256), primary_key=True),
        Column("salt", LargeBinary, nullable=False),
        if_not_exists=True,
    )
