# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false
"""The checkpointer of served graphs, on SQLite. The system tier runs LangGraph's suite on PostgreSQL."""

import os
import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.conformance import checkpointer_test, validate

from countermand.cache.checkpoints import SqlSaver
from countermand.payloads.encryption import AesGcm
from countermand.saga.storage.envelope import Undecodable
from tests.support.own_graphs import chain

CIPHER = AesGcm([os.urandom(32)])


async def assert_conforms(database: str | Path) -> None:
    @checkpointer_test(name="SqlSaver")
    async def saver() -> AsyncGenerator[SqlSaver]:
        with closing(SqlSaver(database, CIPHER)) as opened:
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


def test_neither_state_nor_metadata_can_be_read_or_moved(tmp_path: Path) -> None:
    with closing(SqlSaver(tmp_path / "threads.db", CIPHER)) as saver:
        graph = chain(_idle, checkpointer=saver)
        graph.invoke({"messages": ["a flight to Oslo"]}, thread("ada"))
        stored = b"".join(file.read_bytes() for file in tmp_path.glob("threads.db*"))
        assert (b"ada" in stored, b"Oslo" in stored, b"lovelace" in stored) == (True, False, False)

        with closing(sqlite3.connect(tmp_path / "threads.db")) as intruder, intruder:
            intruder.execute("UPDATE thread_checkpoints SET thread = 'eve'")

        with pytest.raises(Undecodable, match="copied from another place"):
            graph.get_state(thread("eve"))


def test_only_idle_threads_expire_and_leave_nothing_on_the_disk(tmp_path: Path) -> None:
    with closing(SqlSaver(tmp_path / "threads.db", None)) as saver:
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
