"""The checkpointer of served graphs, on SQLite. The system tier runs LangGraph's suite on PostgreSQL."""

import os
import sqlite3
import uuid
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import override

import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple, empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate

from countermand import CountermandError
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.sql_checkpointer import (
    FencingToken,
    SerializedRow,
    SqlCheckpointer,
    checkpoint_row,
    load_checkpoint,
)
from countermand.cache.values import CachedCheckpoint
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.storage.envelope import UndecodableValue
from tests.support.own_graphs import chain
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program

CIPHER = AesGcmCipher([os.urandom(32)])


async def assert_conforms(database: str | Path) -> None:
    @checkpointer_test(name="SqlCheckpointer")
    async def saver() -> AsyncGenerator[SqlCheckpointer]:
        with closing(SqlCheckpointer(database, CIPHER)) as opened:
            yield opened

    report = await validate(saver)
    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base()


def _idle(_state: object) -> None:
    pass


def thread(name: str) -> RunnableConfig:
    return {"configurable": {"thread_id": name}, "metadata": {"user": "lovelace"}}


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


class CompactedThread:
    """A thread whose turns are compacted, each from the checkpoint of any earlier turn."""

    def __init__(self, saver: SqlCheckpointer) -> None:
        self.saver = saver
        self.name = uuid.uuid4().hex
        self.graph = chain(chain(_idle), _idle, checkpointer=saver)

    def turn(self, text: str, after: SerializedRow | None) -> SerializedRow:
        self.graph.invoke({"messages": [text]}, self._at(after))
        newest = self.saver.read_row(self.graph.get_state(self._at(None)).config)
        assert newest is not None
        self.saver.compact(newest, after)
        return newest

    def texts_at(self, row: SerializedRow) -> str:
        return "".join(message.text for message in self.graph.get_state(self._at(row)).values["messages"])

    def _at(self, row: SerializedRow | None) -> RunnableConfig:
        checkpoint = {"checkpoint_id": row.checkpoint_id} if row else {}
        return {"configurable": {"thread_id": self.name, "checkpoint_ns": "", **checkpoint}}


def assert_compacts(database: str | Path) -> None:
    with closing(SqlCheckpointer(database, CIPHER)) as saver:
        chat = CompactedThread(saver)
        first = chat.turn("a", None)
        second = chat.turn("b", first)
        third = chat.turn("c", second)
        assert len([*saver.list({"configurable": {"thread_id": chat.name}})]) == 3

        edited = chat.turn("B", first)
        fourth = chat.turn("d", edited)
        # A worker that was given up during the second turn wakes up.
        saver.compact(second, first)

        assert [chat.texts_at(row) for row in (first, second, third, edited, fourth)] == ["a", "ab", "abc", "aB", "aBd"]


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


def assert_fences(database: str | Path) -> None:
    with closing(SqlCheckpointer(database, CIPHER)) as saver:
        stalled, successor, next_turn = (saver.with_token(FencingToken("fenced", number)) for number in (1, 2, 3))
        at = stalled.put(thread("fenced"), empty_checkpoint(), {}, {})

        assert [saver.take_over(FencingToken("fenced", number), replacing=1) for number in (2, 9)] == [True, False]
        assert saver.highest_token("fenced") == 2
        with pytest.raises(CountermandError, match="another run has taken over"):
            stalled.put_writes(at, [("hotel", "Ritz")], "choose")
        successor.put_writes(at, [("hotel", "Plaza")], "choose")
        next_turn.put_writes(at, [("nights", 2)], "extend")

        (saved,) = saver.list(thread("fenced"))
        assert saved.pending_writes == [("choose", "hotel", "Plaza"), ("extend", "nights", 2)]

        saver.add_tombstones(["fenced"])
        saver.delete_thread("fenced")
        saver.delete_idle(datetime.now(UTC) - timedelta(days=1))
        with pytest.raises(CountermandError, match="was erased"):
            next_turn.put_writes(at, [("hotel", "Plaza")], "choose")
        with pytest.raises(CountermandError, match="was erased"):
            saver.derived_from("fenced").put(thread("recording"), empty_checkpoint(), {}, {})
        saver.delete_idle(datetime.now(UTC) + timedelta(days=1))
        saver.put(thread("fenced"), empty_checkpoint(), {}, {})


def test_a_writer_that_was_replaced_stores_nothing(tmp_path: Path) -> None:
    assert_fences(tmp_path / "threads.db")
