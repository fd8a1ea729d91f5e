"""Holds the runs that overlap on one thread to their session's limit.

Say the limit is 100, and two runs of a thread spend 60 each at the same time. The policy of each lets its call pass. So
a run checks again before anything becomes final: before its commit, and before a call that no rollback would undo.

Each run first shows its spending to the others, and then looks at theirs. So the later of two runs sees all 120.
At its commit, a run's checkpoints name its saga. Before a call, it may have none yet, and writes a marker instead.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from countermand.agents.langgraph.threads.branches import sagas_between, spent_by_others, spent_in
from countermand.agents.langgraph.threads.saga_markers import new_marker
from countermand.agents.langgraph.threads.thread import NAMESPACE_PREFIX, GraphThread
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.policy.limits import StepExpense, check_session

_NAMESPACE = f"{NAMESPACE_PREFIX}spenders"

_MARKERS_READ = 100
"""How many of the newest markers a check reads. Each stands for one call that could not be undone."""


@dataclass(frozen=True)
class SessionLimitCheck:
    """Compares one run's spending with that of the other runs of its thread.

    Attributes:
        since: The thread's newest checkpoint before the run began.
        began_in: The thread or task that has begun the run. That of a call may be unable to use the checkpointer.
    """

    transaction: Transaction
    thread: GraphThread
    since: str
    began_in: WaitingCaller

    async def before_commit(self, caller: WaitingCaller) -> None:
        """Abort a run that exceeds the limit. Call this once its last call and checkpoint are done."""
        transaction = self.transaction
        if not transaction.calls.effects():
            return
        try:
            await self._check(await self._own_expenses(), caller)
        except PolicyRefused as refusal:
            decision = transaction.run_state.requested_outcome
            if not decision.abort_reason:
                decision.abort(f"another run of this thread has spent too: {refusal}")

    async def before_call(self, caller: WaitingCaller) -> None:
        """Raise ``PolicyRefused`` if the saga exceeds the limit. Call this once the saga counts the call's price."""
        own = await self._own_expenses()
        if not own:
            return
        if caller.blocks(self.began_in):
            advice = "it blocks the checkpointer's event loop: call it with ainvoke, or in asyncio.to_thread"
            raise PolicyRefused("limit.session", for_developer("the limit per session can't be checked", advice))

        self.began_in.continues_after_leaving = True
        spender = {"saga": self.transaction.saga_client.id, "expense": own[-1].key}
        await self.thread.put_values(_NAMESPACE, new_marker(), {"spender": spender}, self.began_in)
        await self._check(own, self.began_in)

    async def _own_expenses(self) -> Sequence[StepExpense]:
        saga_id = self.transaction.saga_client.id
        return (await spent_in([saga_id], self.transaction)).get(saga_id, ())

    async def _check(self, own: Sequence[StepExpense], caller: WaitingCaller) -> None:
        transaction = self.transaction
        saga_ids = {*await sagas_between(self.thread, caller, since=self.since), *await self._marked_sagas(caller)}
        by_saga = await spent_in(sorted(saga_ids - {transaction.saga_client.id}), transaction)
        session = transaction.earlier.policy_state.merged(spent_by_others(by_saga, transaction.saga_client.id))
        # An expense of this saga that ``earlier`` has too must not count twice.
        others = [expense for expense in session.spent if expense not in own]
        check_session(transaction.policy.limits.session, others, own)

    async def _marked_sagas(self, caller: WaitingCaller) -> list[str]:
        """The sagas that have left a marker, unless the run has inherited that spending from its checkpoint."""
        inherited = {expense.key for expense in self.transaction.earlier.policy_state.spent}
        markers = await self.thread.newest(self.thread.at(_NAMESPACE), caller, limit=_MARKERS_READ)
        spenders = [marker.checkpoint["channel_values"]["spender"] for marker in markers]
        return [spender["saga"] for spender in spenders if spender["expense"] not in inherited]
