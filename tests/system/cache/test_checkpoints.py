"""The checkpointer of served graphs, on PostgreSQL."""

import asyncio
import threading
from contextlib import ExitStack, closing

import psycopg
import pytest
from langgraph.checkpoint.base import empty_checkpoint
from sqlalchemy import Engine, event

from countermand.cache.sql_checkpointer import CHECKPOINT_SCHEMA, SqlCheckpointer
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database, writing
from countermand.testing import until
from tests.support.checkpointers import CIPHER, assert_compacts, assert_conforms, assert_fences, thread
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


async def test_an_erasure_waits_for_a_write_that_is_about_to_commit(request: pytest.FixtureRequest) -> None:
    is_stalled, may_commit = threading.Event(), threading.Event()
    request.addfinalizer(may_commit.set)

    def stall(_connection: object) -> None:
        is_stalled.set()
        may_commit.wait()

    def erase() -> None:
        saver.add_tombstones(["ada"])
        saver.delete_thread("ada")

    async with serve_postgresql() as port:
        database = f"postgresql://{USER}@127.0.0.1:{port}/postgres"
        with closing(SqlCheckpointer(database, CIPHER)) as saver, psycopg.connect(database, autocommit=True) as admin:
            event.listen(Engine, "commit", stall, once=True)
            write = asyncio.create_task(saver.aput(thread("ada"), empty_checkpoint(), {}, {}))
            await asyncio.to_thread(is_stalled.wait)
            erasure = asyncio.create_task(asyncio.to_thread(erase))

            async def has_ended_or_waits() -> bool:
                return erasure.done() or bool(admin.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)

            await until(has_ended_or_waits)
            may_commit.set()
            await asyncio.gather(write, erasure)

            assert [*saver.list(thread("ada"))] == []
