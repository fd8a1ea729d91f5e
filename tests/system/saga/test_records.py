"""The tests of the record's database, on PostgreSQL."""

from collections.abc import AsyncGenerator, Generator

import pytest
from sqlalchemy import Engine, delete

from countermand.saga.audit.database import LogTables, open_database, writing
from tests.integration.saga.records.test_store import *  # noqa: F403 - the same tests, with another engine
from tests.support.servers.postgres import USER, serve_postgresql


@pytest.fixture(scope="module")
async def port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture
def engine(port: int) -> Generator[Engine]:
    engine = open_database(f"postgresql+psycopg://{USER}@127.0.0.1:{port}/postgres", LogTables, create=True)
    yield engine
    with writing(engine) as connection:
        for table in LogTables.metadata.sorted_tables:
            connection.execute(delete(table))
    engine.dispose()
