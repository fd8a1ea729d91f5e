"""The script by which Alembic runs migrations. ``Schema.migrate`` gives it a connection that is in a transaction."""

from alembic import context

context.configure(
    connection=context.config.attributes["connection"], version_table=context.config.attributes["version_table"]
)
context.run_migrations()
