"""What Alembic runs for ``upgrade``."""

from alembic import context

from countermand.saga.audit.migrations import VERSION_TABLE

# Tools that import every module import this one too, outside of a migration.
if hasattr(context, "config"):
    context.configure(connection=context.config.attributes["connection"], version_table=VERSION_TABLE)
    context.run_migrations()
