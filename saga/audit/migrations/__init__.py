"""The schemas of the log's and the salts' databases, as two branches of Alembic revisions.

Workers apply them when they start. Old workers run next to new ones, so a revision may only add.
"""

import threading
from pathlib import Path

from sqlalchemy import Connection

VERSION_TABLE = "countermand_schema"
"""Not Alembic's default, which an application in the same database may use."""

_ONE_AT_A_TIME = threading.Lock()
"""Alembic keeps the running migration in module variables."""


def upgrade(connection: Connection, branch: str) -> None:
    """Apply the missing revisions of a branch in the connection's transaction."""
    # Readers don't need it, and start faster without.
    from alembic import command, config, migration, script  # noqa: PLC0415

    options = config.Config(attributes={"connection": connection})
    options.set_main_option("script_location", str(Path(__file__).parent).replace("%", "%%"))
    database = migration.MigrationContext.configure(connection, opts={"version_table": VERSION_TABLE})
    with _ONE_AT_A_TIME:
        known = {revision.revision for revision in script.ScriptDirectory.from_config(options).walk_revisions()}
        # An unknown revision is that of a newer worker.
        if known.issuperset(database.get_current_heads()):
            command.upgrade(options, f"{branch}@head")
