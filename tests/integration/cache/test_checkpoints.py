"""The checkpointer of served graphs, on SQLite. The system tier runs LangGraph's suite on PostgreSQL."""

import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import override

import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.conformance import checkpointer_test, validate

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.sql_checkpointer import SqlCheckpointer, checkpoint_row, load_checkpoint
from countermand.cache.values import CachedCheckpoint
from countermand.saga.storage.envelope import UndecodableValue
from tests.support.checkpointers import (
    CIPHER,
    CompactedThread,
    _idle,
    assert_compacts,
    assert_conforms,
    assert_fences,
    thread,
)
from tests.support.own_graphs import chain
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program


async def test_it_passes_langgraphs_conformance_suite(tmp_path: Path) -> None:
    await assert_conforms(tmp_path / "threads.db")


class _ThroughRedis(SqlCheckpointer):
    """Returns each checkpoint as the next turn gets it: from its snapshot in Redis."""

    cache: ContextCache
    versions = count()

    @override
    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        saved = await super().aget_tuple(config)
        if saved is None:
            return None
        row = self.read_row(saved.config)
        assert row is not None
        written = CachedCheckpoint.of(row.plain, tenant=self.cache.tenant, session="suite", version=next(self.versions))
        await self.cache.put_checkpoint(written)
        cached = await self.cache.checkpoint("suite", written.digest)
        assert cached is not None
        return load_checkpoint(self.serde, checkpoint_row(saved.config, cached.plain), saved.pending_writes or [])


async def test_its_checkpoints_pass_that_suite_through_the_redis_cache(tmp_path: Path) -> None:
    with RedisServer(valkey_program(), tmp_path) as server:
        async with RedisConnection(server.url, PATIENT, cipher=CIPHER) as redis:

            @checkpointer_test(name="through Redis")
            async def saver() -> AsyncGenerator[SqlCheckpointer]:
                with closing(_ThroughRedis(tmp_path / "threads.db", CIPHER)) as opened:
                    opened.cache = ContextCache(redis)
                    yield opened

            report = await validate(saver)

    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base()


def test_compaction_keeps_the_checkpoint_of_each_turn_on_any_branch(tmp_path: Path) -> None:
    assert_compacts(tmp_path / "threads.db")


def test_a_delta_can_not_be_given_another_base(tmp_path: Path) -> None:
    with closing(SqlCheckpointer(tmp_path / "threads.db", CIPHER)) as saver:
        chat = CompactedThread(saver)
        first = chat.turn("a", None)
        third = chat.turn("c", chat.turn("b", first))
        with closing(sqlite3.connect(tmp_path / "threads.db")) as intruder, intruder:
            intruder.execute("UPDATE thread_checkpoints SET base = ? WHERE base IS NOT NULL", [third.checkpoint_id])

        with pytest.raises(UndecodableValue, match="was changed"):
            chat.texts_at(first)


def test_neither_state_nor_metadata_can_be_read_or_moved(tmp_path: Path) -> None:
    with closing(SqlCheckpointer(tmp_path / "threads.db", CIPHER)) as saver:
        graph = chain(_idle, checkpointer=saver)
        graph.invoke({"messages": ["a flight to Oslo"]}, thread("ada"))
        stored = b"".join(file.read_bytes() for file in tmp_path.glob("threads.db*"))
        assert (b"ada" in stored, b"Oslo" in stored, b"lovelace" in stored) == (True, False, False)

        with closing(sqlite3.connect(tmp_path / "threads.db")) as intruder, intruder:
            intruder.execute("UPDATE thread_checkpoints SET thread = 'eve'")

        with pytest.raises(UndecodableValue, match="copied from another place"):
            graph.get_state(thread("eve"))


def test_only_idle_threads_expire_and_leave_nothing_on_the_disk(tmp_path: Path) -> None:
    with closing(SqlCheckpointer(tmp_path / "threads.db", None)) as saver:
        graph = chain(_idle, checkpointer=saver)
        for name, text in ("ada", "Oslo"), ("bob", "Rome"):
            graph.invoke({"messages": [text]}, thread(name))
        horizon = datetime.now(UTC)
        graph.invoke({"messages": ["and back"]}, thread("bob"))

        with closing(sqlite3.connect(tmp_path / "threads.db")) as database:
            # The start of an envelope has its data key.
            data_keys = [
                body[:64] for (body,) in database.execute("SELECT body FROM thread_writes WHERE thread = 'ada'")
            ]

        saver.delete_idle(horizon)

        assert [len([*saver.list(thread(name))]) for name in ("ada", "bob")] == [0, 6]
        on_disk = b"".join(file.read_bytes() for file in tmp_path.glob("threads.db*"))
        assert {data_key in on_disk for data_key in data_keys} == {False}


def test_a_writer_that_was_replaced_stores_nothing(tmp_path: Path) -> None:
    assert_fences(tmp_path / "threads.db")
