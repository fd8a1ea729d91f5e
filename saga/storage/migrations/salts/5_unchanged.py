"""Countermand 0.6 has given all schemas one number."""

revision = "5"
down_revision = "1"


def upgrade() -> None:
    """Change no table."""
