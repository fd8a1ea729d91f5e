"""The tables of the checkpoints, as of Countermand 0.6."""

from alembic import op

revision = "5"
down_revision = "3"


def upgrade() -> None:
    """Rename the column that orders a task's writes."""
    op.alter_column("thread_writes", "place", new_column_name="position")
