"""The tables of the SQL kit, as of Countermand 0.4."""

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects import mysql

revision = "1"
down_revision = None

_KEY = sa.String(400).with_variant(sa.String(400, collation="utf8mb4_bin"), "mysql", "mariadb")
_LONG = sa.Text().with_variant(mysql.LONGTEXT(), "mysql", "mariadb")


def upgrade() -> None:
    """Create the tables."""
    op.create_table(
        "countermand_journal",
        sa.Column("no", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column("key", _KEY, nullable=False),
        sa.Column("direction", sa.String(length=4), nullable=False),
        sa.Column("effective", sa.Boolean(), nullable=False),
        sa.Column("args", _LONG, nullable=True),
        sa.Column("result", _LONG, nullable=True),
        sa.Column("images", _LONG, nullable=True),
        sa.Column("written_at", sa.DateTime(), server_default=sa.func.now(), nullable=False),
        sa.PrimaryKeyConstraint("no"),
        sa.UniqueConstraint("key"),
    )
    op.create_table(
        "countermand_marks",
        sa.Column("no", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), nullable=False),
        sa.Column("resource", sa.String(length=64), nullable=False),
        sa.Column("shared", sa.Boolean(), nullable=False),
        sa.Column("written", sa.JSON(), nullable=False),
        sa.Column("amounts", sa.JSON(), nullable=False),
        sa.Column("saga_id", _KEY, nullable=False),
        sa.Column("step_key", _KEY, nullable=False),
        sa.Column("held", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("no"),
    )
    op.create_index("countermand_marks_held", "countermand_marks", ["held", "resource"], unique=False)
    op.create_index("countermand_marks_order", "countermand_marks", ["resource", "no"], unique=False)
    op.create_index(op.f("ix_countermand_marks_step_key"), "countermand_marks", ["step_key"], unique=False)
    op.create_table(
        "countermand_waits",
        sa.Column("step_key", _KEY, nullable=False),
        sa.Column("saga_id", _KEY, nullable=False),
        sa.Column("resource", sa.String(length=64), nullable=False),
        sa.Column("shared", sa.Boolean(), nullable=False),
        sa.Column("waits_for", sa.JSON(), nullable=False),
        sa.Column("since", sa.Double[float](), nullable=False),
        sa.Column("until", sa.Double[float](), nullable=False),
        sa.PrimaryKeyConstraint("step_key"),
    )
