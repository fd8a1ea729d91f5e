"""The checkpointer of served graphs, on PostgreSQL."""

from contextlib import ExitStack

import pytest

from countermand.cache.sql_checkpointer import CHECKPOINT_SCHEMA
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database, writing
from tests.integration.cache.test_checkpoints import assert_compacts, assert_conforms, assert_fences
from tests.support.servers.postgres import USER, serve_postgresql


async def test_it_passes_langgraphs_conformance_suite_and_compacts_and_fences_threads() -> None:
    async with serve_postgresql() as port:
        database = f"postgresql+psycopg://{USER}@127.0.0.1:{port}/postgres"
        await assert_conforms(database)
        assert_compacts(database)
        assert_fences(database)


async def test_a_stalled_writer_loses_its_locks_and_its_transaction() -> None:
    async with serve_postgresql() as port:
        engine = open_database(f"postgresql+psycopg://{USER}@127.0.0.1:{port}/postgres", CHECKPOINT_SCHEMA, create=True)
        stalled = ExitStack()
        stalled.callback(engine.dispose)
        stalled.enter_context(writing(engine)).exec_driver_sql("INSERT INTO thread_fences VALUES ('chat', 'turn', 1)")

        with writing(engine) as successor:
            assert successor.exec_driver_sql("SELECT * FROM thread_fences").all() == []

        with pytest.raises(AuditError, match="is unavailable"):
            stalled.close()
