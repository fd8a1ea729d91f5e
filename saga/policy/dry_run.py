"""The dry run: the steps that the agents would run, without running them."""

from dataclasses import dataclass, field

from pydantic import JsonValue

from countermand.saga.execution.activity_calls import call_price
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import PlanLine
from countermand.saga.model.types import Effect
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.policy.calls import Call
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.simulated_values import is_simulated


@dataclass
class DryRun:
    """The plan so far."""

    plan: list[PlanLine] = field(default_factory=list)

    @staticmethod
    def skips(call: Call, asks: str | None) -> bool:
        """Whether a call is simulated. Only a read that needs no approval and has true arguments is made."""
        return bool(asks) or call.tool.effect is not Effect.READ or is_simulated(call.args)

    async def simulate(self, guard: Guard, call: Call, asks: str | None) -> JsonValue:
        """Return the result that the model receives instead, and add the call to the plan.

        Reads are only added if they need an approval; ``asks`` is the rule that requires it.
        """
        tool = call.tool
        try:
            price = call.price or await call_price(tool, call.args)
        except ToolRefused:
            price = None
        pivots = (
            tool.effect is Effect.IRREVERSIBLE
            and not tool.outbox
            and not any(line.point_of_no_return for line in self.plan)
        )
        line = PlanLine(
            no=len(self.plan) + 1,
            agent=call.caller.agent or "",
            tool=tool.name,
            args=call.args,
            price=price,
            undo=describe_undo(tool),
            asks=asks,
            point_of_no_return=pivots,
        )
        if tool.effect is not Effect.READ or line.asks:
            self.plan.append(line)
        return guard.simulate(call, line.no)
