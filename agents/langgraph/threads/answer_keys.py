"""Remembers the keys of a thread's answers, on all its branches, so that no copy of one answers a later question.

A key is stored with the pause that it answers, before the graph runs::

    checkpoint 7    "Pay Ada?"    "yes" with key k1     stored: k1 answers checkpoint 7
    checkpoint 7                  "yes" with key k1     may retry a run that died, so its saga's state decides
    checkpoint 12   "Pay Bob?"    "yes" with key k1     a copy: the graph does not run

An answer that has lost against another one is stored too, so that its copy gets the same ``AnswerConflict``.

Each key has a checkpoint namespace of its own, so that answers which arrive together can't overwrite each other.
"""

from dataclasses import dataclass

from countermand.agents.langgraph.internals import names_interrupts
from countermand.agents.langgraph.threads.permit_log import PermitLog
from countermand.agents.langgraph.threads.saga_markers import new_marker
from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX, GraphThread, StartingCheckpoint
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.errors import AnswerConflict

_PAUSE = "pause"
_CONFLICT = "conflict"


@dataclass(frozen=True)
class AnswerKeys:
    """The keys of a thread's answers, as seen by a run that starts from ``origin`` with ``input``."""

    thread: GraphThread
    origin: StartingCheckpoint
    input: object

    async def has_answered_other_pause(self, key: str, caller: WaitingCaller) -> bool:
        """Return whether a key was sent for another pause than this run's. Raises the conflict that it got, if any."""
        saved = await self.thread.read(self.thread.at(_namespace_of(key)), caller)
        if saved is None:
            return False
        stored = saved.checkpoint["channel_values"]
        if stored[_CONFLICT]:
            raise AnswerConflict(stored[_CONFLICT])
        # A run that has died may have removed an interrupt. Only a new one makes this another pause.
        return not self._pause().issubset(stored[_PAUSE])

    async def add(self, key: str, caller: WaitingCaller, *, conflict: str = "") -> None:
        """Record that a key answers this run's pause. ``conflict`` is an interrupt that had another answer."""
        values = {_PAUSE: sorted(self._pause()), _CONFLICT: conflict}
        await self.thread.put_values(_namespace_of(key), new_marker(), values, caller)

    def _pause(self) -> set[str]:
        """Identify this run's pause, by its checkpoint and the interrupts that could take an answer without an id."""
        # A chat within one node has all its turns at one checkpoint, and revises its saga ref for each.
        # An update may skip the node that has asked, so that the next question would get the answer.
        turn = f"{self.origin.checkpoint_id} {self.origin.revisions} {self.origin.edits}"
        interrupts = () if names_interrupts(self.input) else self.origin.interrupts
        # LangGraph 1.2.9 gives all interrupts of one task the same id, so the later ones are counted.
        later = range(PermitLog.of(self.origin.writes).questions_asked_again)
        return {turn, *(interrupt.id for interrupt in interrupts), *map(str, later)}


def _namespace_of(key: str) -> str:
    return f"{NAMESPACE_PREFIX}answer_{short_digest(key)}"
