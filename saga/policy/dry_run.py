"""A dry run simulates the effects of a saga, and lists them as its plan."""

from dataclasses import dataclass, field

from pydantic import JsonValue

from countermand.saga.execution.activity_scheduling import call_price
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import DryRunStep
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.types import EffectKind
from countermand.saga.policy.calls import ValidatedCall, is_simulated
from countermand.saga.policy.guard import PolicyGuard


@dataclass
class DryRun:
    """Collects the plan of a dry run: the calls that would have been made."""

    plan: list[DryRunStep] = field(default_factory=list)

    @staticmethod
    def skips(call: ValidatedCall, asks: str | None) -> bool:
        """Whether a dry run simulates a call. It makes only reads that need no approval and use no simulated value.

        ``asks`` is the rule by which the call needs an approval, if any.
        """
        return bool(asks) or call.tool.effect is not EffectKind.READ or is_simulated(call.args)

    async def simulate(self, guard: PolicyGuard, call: ValidatedCall, asks: str | None) -> JsonValue:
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
        is_final_at_once = tool.effect is EffectKind.IRREVERSIBLE and not tool.outbox
        has_pivot = any(step.point_of_no_return for step in self.plan)
        step = DryRunStep(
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
        if tool.effect is not EffectKind.READ or step.asks:
            self.plan.append(step)
        return guard.simulate(call, step.no)
