"""What our checkpointer must do on every database."""

import os
import uuid
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate

from countermand import CountermandError
from countermand.cache.sql_checkpointer import FencingToken, SerializedRow, SqlCheckpointer
from countermand.payloads.encryption import AesGcmCipher
from tests.support.own_graphs import chain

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
