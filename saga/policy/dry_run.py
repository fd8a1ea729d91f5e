"""A dry run simulates the effects of a saga, and lists them as its plan."""

from dataclasses import dataclass, field

from pydantic import JsonValue

from countermand.saga.execution.activity_calls import call_price
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import PlanLine
from countermand.saga.model.types import Effect
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.policy.calls import Call, is_simulated
from countermand.saga.policy.guard import Guard


@dataclass
class DryRun:
    """Collects the plan of a dry run: the calls that would have been made."""

    plan: list[PlanLine] = field(default_factory=list)

    @staticmethod
    def skips(call: Call, asks: str | None) -> bool:
        """Whether a dry run simulates a call. It makes only reads that need no approval and use no simulated value.

        ``asks`` is the rule by which the call needs an approval, if any.
        """
        return bool(asks) or call.tool.effect is not Effect.READ or is_simulated(call.args)

    async def simulate(self, guard: Guard, call: Call, asks: str | None) -> JsonValue:
        """Return the result that the model receives instead, and add the call to the plan.

        Reads are only added if they need an approval; ``asks`` is the rule that requires it.
        """
        tool = call.tool
        try:
            price = call.price or await call_price(tool, call.args, guard.saga.options.recovery_time)
        except ToolRefused:
            # Say the price depends on a simulated result. The plan then shows the call without a price.
            price = None

        # A call in the outbox is made only at the commit, so the saga can still be rolled back after it.
        is_final_at_once = tool.effect is Effect.IRREVERSIBLE and not tool.outbox
        has_pivot = any(line.point_of_no_return for line in self.plan)
        line = PlanLine(
            no=len(self.plan) + 1,
            agent=call.caller.agent or "",
            tool=tool.name,
            args=call.args,
            current=call.current,
            price=price,
            undo=describe_undo(tool),
            asks=asks,
            point_of_no_return=is_final_at_once and not has_pivot,
        )
        if tool.effect is not Effect.READ or line.asks:
            self.plan.append(line)
        return guard.simulate(call, line.no)
