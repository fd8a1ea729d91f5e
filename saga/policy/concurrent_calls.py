"""Calls that overlap in time. An irreversible call runs only if the calls that overlap with it succeed.

Say a model calls ``send_tickets`` and ``book_hotel`` in one message. If the tickets were sent at once and the hotel
were then refused, the saga could no longer be rolled back. So ``send_tickets`` waits for the outcome of ``book_hotel``.

The executor knows only the steps that run. Here a call counts from its arrival, also while it waits for its price or
its approval.
"""

from dataclasses import dataclass, field

from temporalio import workflow

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.types import CallOutcome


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
        """Wait for the overlapping calls, and return whether all of them succeeded or were queued."""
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
