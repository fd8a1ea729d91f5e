"""The settings with which a process has reached Temporal before, the sagas' facts, and the list of revocations."""

import sqlalchemy as sa
from alembic import op

revision = "8"
down_revision = "7"


def upgrade() -> None:
    """Add the tables, and have all records indexed again. That gives them their facts, and more words."""
    op.create_table("countermand_servers", sa.Column("digest", sa.String(64), primary_key=True))
    op.create_table(
        "saga_facts",
        sa.Column(
            "record", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True, autoincrement=False
        ),
        sa.Column("leaf", sa.BigInteger(), nullable=False),
        sa.Column("ending", sa.String(32), nullable=False),
        sa.Column("lacks_tool", sa.String(256), nullable=True, index=True),
        sa.Column("facts", sa.LargeBinary(), nullable=False),
    )
    op.create_table(
        "saga_amounts",
        sa.Column("record", sa.BigInteger(), primary_key=True, autoincrement=False),
        sa.Column("kind", sa.String(16), primary_key=True),
        sa.Column("currency", sa.String(3), primary_key=True),
        sa.Column("amount", sa.BigInteger(), nullable=False),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "saga_failures",
        sa.Column("record", sa.BigInteger(), primary_key=True, autoincrement=False),
        sa.Column("failure", sa.String(12), primary_key=True),
        sa.Column("part", sa.String(4), nullable=False),
        sqlite_with_rowid=False,
    )
    op.create_table(
        "revocations",
        sa.Column("id", sa.String(64), primary_key=True),
        sa.Column("tenant", sa.String(64), nullable=False),
        sa.Column("confirmed", sa.BigInteger(), nullable=False, index=True),
    )
    op.add_column("word_index", sa.Column("next_version", sa.BigInteger(), nullable=False, server_default="0"))
