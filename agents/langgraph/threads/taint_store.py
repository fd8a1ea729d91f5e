"""Keeps what the policy has learned from a run's reads in the thread's checkpointer, so that it survives a crash.

A thread's messages are not a full record of that. Say a subagent reads a web page, and the process dies. The next
process finds only the subagent's summary, and would let an effect pass without the approval that untrusted text
requires. In the same way it would not know the ids that tools have returned, and would refuse them.

So both are stored before the graph gets the read's result, as checkpoints in namespaces of their own. This needs no
saga, and no request to Temporal.
"""

import asyncio

from langgraph.checkpoint.base import empty_checkpoint

from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX, GraphThread
from countermand.agents.langgraph.tracking.completion import TrackedGraphRun
from countermand.agents.langgraph.transaction.transaction import Transaction, logger
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.policy.limits import SessionPolicyState
from countermand.tools import name_index

_TAINTED = f"{NAMESPACE_PREFIX}tainted"
"""The namespace of an empty checkpoint that marks a thread as having read untrusted text, on any branch."""

_HAS_READ = f"{NAMESPACE_PREFIX}has_read"
"""Likewise, for a read that is merely not declared as trusted."""

_IDS = f"{NAMESPACE_PREFIX}ids:"
"""Precedes a run's name in the namespace of the checkpoints with the ids that its tools have returned.

As in LangGraph's own namespaces, the colon marks one that no later run needs.
"""


class TaintStore:
    """Stores a thread's taint, and the ids that one run's tools returned."""

    def __init__(self, thread: GraphThread, transaction: Transaction, run: TrackedGraphRun) -> None:
        # The marks of which later runs learn without another write. A served run's saga passes all on to its session.
        self._known = {_TAINTED, _HAS_READ} if transaction.served else set[str]()
        self._thread = thread
        self._transaction = transaction
        self._run = run
        self._writing = asyncio.Lock()

    @property
    def lacks_taint(self) -> bool:
        """Whether the run has read untrusted text, and later runs would not know."""
        return bool(self._missing_marks)

    @property
    def _missing_marks(self) -> set[str]:
        reads = self._transaction.reads
        return _marks_of(tainted=reads.is_tainted, has_read=reads.has_read) - self._known

    @property
    def is_behind(self) -> bool:
        """Whether ``save`` has something to store."""
        return self.lacks_taint or self._transaction.reads.has_unsaved_ids

    async def load_taint(self, caller: WaitingCaller) -> None:
        """Tell the policy what the runs on all branches of the thread have read. The saga ref passes that on."""
        earlier = self._transaction.earlier
        self._known = _marks_of(tainted=earlier.policy_state.tainted, has_read=earlier.policy_state.has_read)
        if self._thread.start is None:
            return
        relevant = _marks_of(tainted=True, has_read=name_index.has_sensitive_arguments())
        for mark in relevant - self._known:
            if await self._thread.read(self._thread.at(mark), caller):
                self._known.add(mark)
        earlier.inherit(SessionPolicyState(tainted=_TAINTED in self._known, has_read=_HAS_READ in self._known))

    async def load_ids(self, caller: WaitingCaller) -> None:
        """Restore the ids that the run had read before it was paused or lost."""
        if saved := await self._thread.read(self._thread.at(_IDS + self._run.name), caller):
            self._transaction.reads.load_ids(saved.checkpoint["channel_values"]["ids"])

    async def save(self, caller: WaitingCaller) -> None:
        """Store what is new. If that fails, so does the transaction."""
        reads = self._transaction.reads
        # Parallel tasks write one after the other, so that the newest checkpoint has all ids.
        async with self._writing:
            try:
                for mark in self._missing_marks:
                    await self._thread.put_marker(mark, empty_checkpoint(), caller)
                    self._known.add(mark)
                if reads.has_unsaved_ids:
                    ids = {"ids": reads.dump_ids()}
                    await self._thread.put_values(_IDS + self._run.name, empty_checkpoint(), ids, caller)
            except NotImplementedError:
                logger.info("a sync node can't use a checkpointer that is only async: its reads are stored later")
                # ``dump_ids`` has cleared this.
                reads.has_unsaved_ids = True
            except Exception as problem:  # noqa: BLE001 - raised after the rollback
                self._transaction.fail(problem)


def _marks_of(*, tainted: bool, has_read: bool) -> set[str]:
    applies = {_TAINTED: tainted, _HAS_READ: has_read}
    return set(filter(applies.get, applies))
