"""Remembers the keys of a thread's answers, on all its branches, so that no copy of one answers a later question.

A key is stored with the pause that it answers, before the graph runs::

    checkpoint 7    "Pay Ada?"    "yes" with key k1     stored: k1 answers checkpoint 7
    checkpoint 7                  "yes" with key k1     may retry a run that died, so its saga's call log decides
    checkpoint 12   "Pay Bob?"    "yes" with key k1     a copy: the graph does not run
"""

from collections.abc import Collection
from dataclasses import dataclass

from langchain_core.runnables import RunnableConfig

from countermand.agents.langgraph.threads.saga_markers import new_marker
from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX, REMEMBERED, GraphThread, StartingCheckpoint
from countermand.agents.langgraph.transaction.audit_buffer import fast_digest
from countermand.saga.client.loop_bridge import WaitingCaller

_NAMESPACE = f"{NAMESPACE_PREFIX}answers"
_CHANNEL = "answers"


@dataclass(frozen=True)
class AnswerKeys:
    """The digests of a thread's last answers' keys, as seen by a run that starts from ``origin``."""

    thread: GraphThread
    origin: StartingCheckpoint

    async def of_other_pauses(self, caller: WaitingCaller) -> set[str]:
        """Return the keys that have answered another pause than this run's."""
        answers = await self._read(caller)
        current = self._pause()
        # A run that has died may have removed an interrupt. Only a new one makes this another pause.
        return {key for key, pause in answers.items() if not current.issubset(pause)}

    async def add(self, keys: Collection[str], caller: WaitingCaller) -> None:
        """Record that these keys answer this run's pause."""
        answers = await self._read(caller) | dict.fromkeys(keys, sorted(self._pause()))
        marker = new_marker()
        marker["channel_values"] = {_CHANNEL: list(answers.items())[-REMEMBERED:]}
        # A checkpointer stores only the values that have a version.
        marker["channel_versions"] = {_CHANNEL: marker["id"]}
        saver = self.thread.saver
        await caller.call(saver.put, saver.aput, self._at, marker, {"step": -1}, marker["channel_versions"])

    async def _read(self, caller: WaitingCaller) -> dict[str, list[str]]:
        """Return the pause of each key, the oldest first."""
        saved = await self.thread.read(self._at, caller)
        return dict(saved.checkpoint["channel_values"][_CHANNEL]) if saved else {}

    def _pause(self) -> set[str]:
        """Identify this run's pause, by its place in the thread and by each of its interrupts."""
        # A chat within one node has all its turns at one checkpoint, and revises its saga ref for each.
        place = f"{self.thread.start} {self.origin.revisions}"
        return {place, *(fast_digest([asked.id, asked.value])[-16:] for asked in self.origin.interrupts)}

    @property
    def _at(self) -> RunnableConfig:
        return {"configurable": {"thread_id": self.thread.id, "checkpoint_ns": _NAMESPACE}}
