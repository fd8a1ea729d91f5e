"""Holds an irreversible call back while a parallel task may still correct a refused call.

Nothing can be rolled back after an irreversible call, so it is not made while a refusal stands. But refusing it at once
would roll back a run whose other task is about to recover::

    task 1    book("Ritz") is refused              book("Plaza") is done
    task 2    send_email() waits ......................................... and is made

If task 1 ends without that correction, the e-mail is refused. These are rules 4 and 5 of
``saga/execution/pivot_waits.py``, which has the whole wait.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from itertools import takewhile

from countermand.agents.langgraph.table.call_table import CallTable
from countermand.agents.langgraph.table.refusals import unresolved_refusals
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.task_positions import are_parallel, is_below
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.execution.pivot_waits import PARALLEL_FAILED
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.workflows.messages import SagaReply

_POLL_BACKOFF = Backoff(0.005, 0.1)
"""Seconds between two looks at the table, which other threads change."""


class PivotQueue:
    """The irreversible calls of one transaction that wait for corrections. Use it on the engine's loop."""

    def __init__(self, calls: CallTable) -> None:
        self._calls = calls
        self._waiting: list[CallRow] = []

    async def send(
        self, call: CallRow, send: Callable[[], Awaitable[SagaReply]], caller: WaitingCaller, at_most: timedelta
    ) -> SagaReply:
        """Send an irreversible call once parallel tasks have corrected their refusals. Raises ``PolicyRefused``."""
        wait = partial(self._wait, call, caller, at_most)
        is_new_pivot = not (call.done or call.traits.uses_outbox)
        if is_new_pivot and self._expects_correction(call) and not await wait():
            raise PolicyRefused("pivot", "it can't be undone, and a parallel call is still refused")

        known_calls = 0
        while True:
            reply = await send()
            call.is_held_back = PARALLEL_FAILED in reply.error
            if not (call.is_held_back and await wait()):
                return reply
            if known_calls == len(self._calls.rows):
                # No call was made since the last try, so another would end in the same way.
                return reply
            known_calls = len(self._calls.rows)

    def _expects_correction(self, call: CallRow) -> bool:
        """Whether a task that runs in parallel with a call has a refusal that would roll the saga back."""
        # A call without a refusal has only been interrupted.
        refused = [each for each in self._unresolved(call) if each.refusal and not each.may_be_refused]
        return any(self._may_be_corrected(each, call) for each in refused)

    async def _wait(self, call: CallRow, caller: WaitingCaller, at_most: timedelta) -> bool:
        """Wait for the other calls and their corrections, and return whether all is well, so that a call may be made.

        ``at_most`` ends a deadlock that only the application can see, as when the other task waits for this one.
        """
        self._waiting.append(call)
        try:
            for pause in _POLL_BACKOFF.seconds(at_most.total_seconds()):
                with self._calls.lock:
                    if not self._is_undecided(call):
                        return not (self._unresolved(call) or any(each.has_failed for each in self._calls.rows))
                if caller.left:
                    break
                await asyncio.sleep(pause)
            return False
        finally:
            self._waiting.remove(call)

    def _is_undecided(self, call: CallRow) -> bool:
        """Whether another call is under way, or a refused one may still be corrected.

        The irreversible calls that came here earlier don't count: they wait for this one, which would be a deadlock.
        """
        skipped = {each.identity for each in (call, *self._ahead_of(call))}
        running = {each.identity for each in self._calls.rows if each.running and not each.superseded}
        return bool(running - skipped) or any(self._may_be_corrected(each, call) for each in self._unresolved(call))

    def _may_be_corrected(self, refused: CallRow, call: CallRow) -> bool:
        """Whether a task around a refused call still runs, and so may make a call that replaces it.

        That task must be parallel to ``call`` and to the calls that wait before it. Otherwise it waits for them itself.
        """
        waiting = [call, *self._ahead_of(call)]
        around = [task for task in self._calls.running_tasks.copy() if is_below(refused.position, task)]
        return any(all(are_parallel(task, each.position) for each in waiting) for task in around)

    def _ahead_of(self, call: CallRow) -> list[CallRow]:
        return [*takewhile(lambda each: each is not call, self._waiting)]

    def _unresolved(self, call: CallRow) -> list[CallRow]:
        """The refusals that stand, if ``call`` is taken to succeed.

        Other calls that are under way resolve none yet, since they may be refused too.
        """
        with self._calls.lock:
            return unresolved_refusals([each for each in self._calls.rows if each is call or not each.running])
