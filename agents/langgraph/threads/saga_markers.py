"""Tells a run what it has to know of its thread's sagas, without asking Temporal or reading the thread's states.

A marker is an empty checkpoint in a separate namespace. Markers answer two questions.

**Has this thread ever had a saga?** Its first marker is written before its first saga begins. A thread without a marker
has nothing to continue or to roll back, so its runs need no connection to Temporal.

**Did another run with a saga end meanwhile?** Of two overlapping runs, the last writer becomes the thread's head, and
must copy the other's messages if that one committed. Finding the other run means reading every checkpoint since this
one began, each with its whole state. So a run with a saga writes a marker when it ends, and runs compare markers::

    run A    marker 1 . . . . . . . . . . . . . . . . .  marker 2: reads the thread, and finds B
    run B         marker 1 . . . writes marker 2, commits
    run C                                                         marker 2 . . . . .  marker 2: reads nothing

B may also leave its marker just after A has looked. A's checkpoints are complete by then, so B finds that the thread is
not its own after its commit, and adds its messages itself.
"""

import asyncio

from langgraph.checkpoint.base import Checkpoint, empty_checkpoint

from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX, GraphThread
from countermand.agents.langgraph.transaction.transaction import logger
from countermand.saga.client.loop_bridge import WaitingCaller

_NAMESPACE = f"{NAMESPACE_PREFIX}marks"

_FIRST = "00000000-0000-6000-8000-000000000000"
"""The id of a thread's first marker. It sorts before all others, and stands for no run that has ended."""

_BLOCKED_AFTER = 5.0
"""Seconds after which a run's event loop counts as blocked, perhaps by the very call that waits for a marker."""


class ThreadSagaMarkers:
    """The markers of a thread, as one run sees them.

    Attributes:
        has_sagas: Whether the thread may have had a saga before the run began.
        was_alone: Whether the run has ended, and is known to have missed no run with a saga.
    """

    def __init__(self, thread: GraphThread) -> None:
        self.has_sagas = False
        self.was_alone = False
        self._thread = thread
        # The id of the newest marker when the run began; None if earlier markers may concern the run too.
        self._at_begin: str | None = None
        # Until the thread has a marker: the thread or task of the run, which can use its checkpointer.
        self._writer: WaitingCaller | None = None
        self._writing: asyncio.Task[None] | None = None

    async def run_begins(self, caller: WaitingCaller) -> None:
        """Record the newest marker. Call this before reading the thread, so that the read covers that marker's run."""
        newest = await self._newest(caller)
        self.has_sagas = newest is not None
        # The first marker may be written during the run, and does not mean that another run has ended.
        self._at_begin = newest or _FIRST
        self._writer = None if self.has_sagas else caller

    def run_continues(self) -> None:
        """Record that the run continues an unfinished one, which never compared markers, so older ones count too."""
        self._at_begin = None

    async def saga_begins(self, caller: WaitingCaller) -> None:
        """Write the thread's first marker, unless it has one. Raises what the checkpointer raises.

        A sync tool that an async node calls blocks the loop on which the marker is written. Such a call does not wait.
        Its marker is still ahead of every checkpoint that could have its result.
        """
        writer = self._writer
        if writer is None:
            return
        if self._writing is None:
            write = self._thread.put_marker(_NAMESPACE, new_marker(_FIRST), writer, in_background=True)
            self._writing = asyncio.create_task(write)
        if not caller.blocks(writer):
            await asyncio.wait([self._writing], timeout=_BLOCKED_AFTER)
        if self._writing.done():
            # This raises if the marker was not written, so that no saga begins on a thread that would not find it.
            self._writing.result()

    async def run_ends(self, caller: WaitingCaller, *, writes_marker: bool) -> None:
        """Compare the markers, and then leave one if the run may have a saga whose effects stay, or that pauses."""
        try:
            if self._writing is not None:
                await self._writing
            # The newest marker is the same as when the run began, or the thread has none at all.
            self.was_alone = await self._newest(caller) in {None, self._at_begin}
            if writes_marker:
                await self._thread.put_marker(_NAMESPACE, new_marker(), caller)
                self._writer = None
        except Exception as problem:  # noqa: BLE001 - the saga has to end, also if the checkpointer is closed by now
            self.was_alone = False
            logger.info("a run could not use the marks of thread %s: %r", self._thread.id, problem)

    async def _newest(self, caller: WaitingCaller) -> str | None:
        # ``InMemorySaver.get_tuple`` would create the namespace, which would then be the first in the thread's lists.
        markers = await self._thread.newest(self._thread.at(_NAMESPACE), caller, limit=1)
        return markers[0].checkpoint["id"] if markers else None


def new_marker(marker_id: str = "") -> Checkpoint:
    """Return an empty checkpoint whose id sorts before those of the graph's own."""
    marker = empty_checkpoint()
    # Ids are UUIDs that begin with 1 and sort by time. Applications that take a thread's newest checkpoint without
    # naming a namespace must not get a marker.
    marker["id"] = marker_id or "0" + marker["id"][1:]
    return marker
