"""Tells a run whether another one with a saga has ended on its thread meanwhile, without reading the thread's states.

Of two runs that overlap, the one that writes last is the thread, and has to take over the other's messages if that has
committed. To find the other means to read every checkpoint since the run began, each with its whole state. So a run
with a saga leaves a *mark* when it ends: an empty checkpoint in a namespace of its own. Other runs only compare marks::

    run A    mark 1 . . . . . . . . . . . . . . . .  mark 2: reads the thread, and finds B
    run B         mark 1 . . . writes mark 2, commits
    run C                                                     mark 2 . . . . .  mark 2: reads nothing

B may also leave its mark just after A has looked. A's checkpoints are complete by then, so B finds that the thread is
not its own after its commit, and adds its messages itself.
"""

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import empty_checkpoint

from countermand.agents.calls.caller import Caller
from countermand.agents.calls.transaction import logger
from countermand.agents.graphs.threads import Thread

_NAMESPACE = "countermand_marks"


class Marks:
    """The marks of a thread, as one run sees them.

    Attributes:
        was_alone: Whether the run has ended, and is known to have missed no run with a saga.
    """

    def __init__(self, thread: Thread) -> None:
        self.was_alone = False
        self._thread = thread
        self._at: RunnableConfig = {"configurable": {"thread_id": thread.id, "checkpoint_ns": _NAMESPACE}}
        self._at_begin: str | None = None

    async def run_begins(self, caller: Caller) -> None:
        """Note the newest mark. Call this before the thread is read, which then has all that the mark stands for."""
        self._at_begin = await self._newest(caller)

    def run_continues(self) -> None:
        """Note that the run continues one which has not ended, and so has not looked for the runs before this one."""
        self._at_begin = None

    async def run_ends(self, caller: Caller, *, leaves_mark: bool) -> None:
        """Compare the marks, and then leave one if the run may have a saga that commits or pauses."""
        try:
            self.was_alone = await self._newest(caller) == self._at_begin
            if leaves_mark:
                await self._leave(caller)
        except Exception as problem:  # noqa: BLE001 - the saga has to end, also if the checkpointer is closed by now
            self.was_alone = False
            logger.info("a run could not use the marks of thread %s: %r", self._thread.id, problem)

    async def _newest(self, caller: Caller) -> str:
        # ``InMemorySaver.get_tuple`` would create the namespace, which would then be the first in the thread's lists.
        marks = await self._thread.newest(self._at, caller, limit=1)
        return marks[0].checkpoint["id"] if marks else ""

    async def _leave(self, caller: Caller) -> None:
        mark = empty_checkpoint()
        # Ids are UUIDs that begin with 1 and sort by time. Applications that take a thread's newest checkpoint without
        # naming a namespace must not get a mark.
        mark["id"] = "0" + mark["id"][1:]
        saver = self._thread.saver
        await caller.call(saver.put, saver.aput, self._at, mark, {"step": -1}, {})
