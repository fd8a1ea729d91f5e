"""The index by which sagas are found by their words. It starts empty, and is filled from the records."""

import sqlalchemy as sa
from alembic import op

revision = "6"
down_revision = "5"


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "saga_words",
        sa.Column("record", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("word", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("started", sa.BigInteger(), nullable=False),
        sa.PrimaryKeyConstraint("record", "word"),
        sqlite_with_rowid=False,
    )
    op.create_index("saga_words_by_time", "saga_words", ["word", "started"], unique=False)
    op.create_table(
        "word_index",
        sa.Column("next_leaf", sa.BigInteger(), autoincrement=False, nullable=False),
        sa.Column("key", sa.LargeBinary(), nullable=False),
        sa.PrimaryKeyConstraint("next_leaf"),
    )
