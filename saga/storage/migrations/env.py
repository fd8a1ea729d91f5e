"""Alembic's environment script. ``VersionedSchema.migrate`` passes it a connection with an open transaction."""

from alembic import context

context.configure(
    connection=context.config.attributes["connection"], version_table=context.config.attributes["version_table"]
)
context.run_migrations()
