"""Makes an irreversible call wait for its siblings, the calls that overlap with it. It runs only if they succeed.

Say a model calls ``send_tickets`` and ``book_hotel`` in one message. If the tickets were sent at once and the hotel
were then refused, the saga could no longer be rolled back. So ``send_tickets`` waits for the outcome of ``book_hotel``.

These are all the rules, in the order in which a call meets them:

1. Once it is cleared, it waits for each call that has been at the guard with it, also for its price or its approval.
   All must be done or queued. It skips a call that has paused its run, and a later one that has to wait for it.
   (``OverlappingCall.others_succeed``)
2. Like any effect, it waits until the earlier steps have started. If one was refused instead, so is the call.
   (``follows_refusal``)
3. When its own step starts, it waits for the steps that run then, except later irreversible ones. All must be done.
   This covers a step that has outlasted its call at the guard, and one that was launched since rule 1.
   (``running_steps_succeed``)

A call that fails one of them is refused with ``PARALLEL_FAILED``, and nothing was sent.

A saga can't see a call that has not reached it, and so can't know that a refusal is about to be corrected. Only a graph
can. So a graph adds two rules in its own process (``agents/langgraph/table/pivot_queue.py``):

4. It does not send the call while a parallel task may still correct a refusal, for at most ``lock_timeout``.
5. After ``PARALLEL_FAILED``, it waits in the same way, and sends the call again if all refusals were corrected.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field

from temporalio import workflow

from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.types import CallOutcome

PARALLEL_FAILED = "not run, because a parallel step was not done"


@dataclass(eq=False)
class OverlappingCall:
    """A call that has reached the guard, and the calls that overlap with it.

    Attributes:
        earlier: The calls that were open when this call arrived.
        later: The calls that arrived while this call was open, in order of arrival.
        step: None until the call is admitted, and forever if the policy refuses to admit it.
        ended: The guard has returned the call's result, or raised.
        deferred: The call has ended only to be sent again after its approval, so it has not failed.
    """

    earlier: list[OverlappingCall]
    later: list[OverlappingCall] = field(default_factory=list)
    step: SagaStep | None = None
    ended: bool = False
    deferred: bool = False

    @classmethod
    @contextmanager
    def among(cls, open_calls: list[OverlappingCall]) -> Generator[OverlappingCall]:
        """Count a call as one of a guard's ``open_calls``, from its arrival to the end of the block."""
        call = cls(earlier=[*open_calls])
        for other in open_calls:
            other.later.append(call)
        open_calls.append(call)
        try:
            yield call
        finally:
            call.ended = True
            open_calls.remove(call)

    @property
    def has_succeeded(self) -> bool:
        """Whether the call is done, or is queued in the outbox."""
        if self.step is None:
            return False
        return self.step.scheduling.queued or self.step.outcome is CallOutcome.DONE

    @property
    def is_paused(self) -> bool:
        """Whether the call is made again when its run is resumed: after its approval, or its own interrupt."""
        return self.deferred or (self.step is not None and self.step.forward.not_called)

    async def others_succeed(self) -> bool:
        """Rule 1: wait for the overlapping calls, and return whether all of them succeeded or were queued."""
        await workflow.wait_condition(lambda: all(call.ended for call in self._awaited()))
        return all(call.has_succeeded for call in self._awaited())

    def _awaited(self) -> list[OverlappingCall]:
        """Return the overlapping calls that this irreversible call waits for."""
        overlapping = [*self.earlier, *self._independent_later_calls()]
        return [call for call in overlapping if not call.is_paused]

    def _independent_later_calls(self) -> list[OverlappingCall]:
        """Return the later calls that don't wait for this call themselves. Waiting for the rest would be a deadlock."""
        irreversible_tools = {
            call.step.tool.name for call in (self, *self.later) if call.step and call.step.irreversible
        }
        independent: list[OverlappingCall] = []
        for call in self.later:
            if call.step and call.step.tool.paid_by in irreversible_tools:
                # This call is ``paid_by`` an irreversible call that may be waiting here, and can't run before that.
                # Effects start in order, so the calls after it can't either.
                break
            if call.step and call.step.irreversible:
                # It waits for all earlier calls, including this one.
                continue
            independent.append(call)
        return independent


def follows_refusal(step: SagaStep, awaited: Iterable[SagaStep]) -> bool:
    """Rule 2: whether a step is irreversible, and an earlier one whose start it has awaited was refused."""
    return step.irreversible and any(other.outcome is CallOutcome.REFUSED for other in awaited)


async def running_steps_succeed(saga: LiveSaga, step: SagaStep) -> bool:
    """Rule 3: wait for the steps that run while an irreversible one starts, and return whether it may be called."""
    # Of two irreversible steps, only the later waits for the earlier. No step waits for itself.
    ahead = [other for other in saga.steps if not (other.irreversible and other.no >= step.no)]
    running = {other: task for other in ahead if (task := other.scheduling.task) is not None and not task.done()}
    for task in running.values():
        await task
    are_done = all(other.outcome is CallOutcome.DONE for other in running)
    return are_done and saga.failure is None and not step.scheduling.stopped_by_rollback
