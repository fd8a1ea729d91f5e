"""Calls that a caller makes concurrently. An irreversible one runs only if the others succeed.

The executor knows only the steps that run. Here a call counts from its arrival, also while it waits for its price or
its approval.
"""

from dataclasses import dataclass, field
from itertools import takewhile

from temporalio import workflow

from countermand.saga.execution.step import Step
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import Outcome


class Deferred(ToolRefused):
    """An irreversible call will be sent again after its approval. It has not failed, and another one may come first."""


@dataclass(eq=False)
class OpenCall:
    """A call, with those that were open when it arrived, and those that arrived while it was open."""

    earlier: list["OpenCall"]
    later: list["OpenCall"] = field(default_factory=list)
    step: Step | None = None
    ended: bool = False
    deferred: bool = False

    async def others_succeed(self) -> bool:
        """Wait for the overlapping calls; whether all of them were done."""
        await workflow.wait_condition(lambda: all(call.ended for call in self._awaited()))
        return all(call.step and (call.step.queued or call.step.outcome is Outcome.DONE) for call in self._awaited())

    def _awaited(self) -> list["OpenCall"]:
        """All but those that wait for this one: later irreversible calls, and from the first that these pay for."""
        pivots = {call: call.step.tool.name for call in (self, *self.later) if call.step and call.step.irreversible}
        independent = takewhile(lambda call: not call.step or call.step.tool.paid_by not in pivots.values(), self.later)
        return [call for call in (*self.earlier, *(c for c in independent if c not in pivots)) if not call.deferred]
