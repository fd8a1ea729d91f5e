"""The tests of the record's database, on PostgreSQL."""

from collections.abc import AsyncGenerator, Generator

import pytest
from sqlalchemy import Engine, create_engine, delete

from countermand.saga.audit.database import LOG_SCHEMA, LogTables
from countermand.saga.storage.database import open_database, writing
from tests.integration.saga.records.test_store import *  # noqa: F403 - the same tests, with another engine
from tests.support.schemas import assert_migrations_lead_to_the_tables
from tests.support.servers.postgres import USER, serve_postgresql


@pytest.fixture(scope="module")
async def port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture
def engine(port: int) -> Generator[Engine]:
    engine = open_database(f"postgresql+psycopg://{USER}@127.0.0.1:{port}/postgres", LOG_SCHEMA, create=True)
    yield engine
    with writing(engine) as connection:
        for table in LogTables.metadata.sorted_tables:
            connection.execute(delete(table))
    engine.dispose()


def test_the_migrations_lead_to_the_tables_in_the_code(port: int) -> None:
    url = f"postgresql+psycopg://{USER}@127.0.0.1:{port}"
    engine = create_engine(f"{url}/postgres", isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.exec_driver_sql("CREATE DATABASE migrated")
    engine.dispose()

    assert_migrations_lead_to_the_tables(f"{url}/migrated")
