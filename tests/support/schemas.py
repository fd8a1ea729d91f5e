"""Databases of other versions, and a check of the migrations on any engine."""

from pathlib import Path

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import create_engine

from countermand.cache.sql_checkpointer import CHECKPOINT_SCHEMA
from countermand.saga.audit.database import LOG_SCHEMA, SALT_SCHEMA
from countermand.saga.storage.database import open_database
from countermand.saga.storage.schema import VersionedSchema


def create_with_version(path: Path, schema: VersionedSchema, version: int | str) -> None:
    engine = open_database(path, schema, create=True)
    with engine.begin() as connection:
        connection.execute(schema.version_table.update().values(version_num=str(version)))
    engine.dispose()


def assert_migrations_lead_to_the_tables(url: str) -> None:
    engine = create_engine(url)
    with engine.begin() as connection:
        for schema in (LOG_SCHEMA, SALT_SCHEMA, CHECKPOINT_SCHEMA):
            schema.migrate(connection)
            schema.check(connection)
            context = MigrationContext.configure(connection, opts={"version_table": schema.version_table.name})
            assert compare_metadata(context, schema.tables) == []
            schema.tables.drop_all(connection)
    engine.dispose()
