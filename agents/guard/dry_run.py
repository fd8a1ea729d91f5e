"""The dry run: the steps that the agents would run, without running them."""

from dataclasses import dataclass, field

from pydantic import BaseModel, JsonValue

from countermand.agents.guard.guard import Verdict
from countermand.agents.guard.simulated_values import simulated_result
from countermand.saga import ToolRefused
from countermand.saga.execution.activity_calls import call_price
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject, Money
from countermand.saga.policy.approvals import describe_undo


class PlanLine(Frozen):
    """A step that would run. After the point of no return, a saga can't be rolled back.

    ``asks`` is the guard's rule that would require an approval first.
    """

    no: int
    agent: str
    tool: str
    args: JsonObject
    price: Money | None
    undo: str
    asks: str | None
    point_of_no_return: bool


@dataclass
class DryRun:
    """The plan so far."""

    plan: list[PlanLine] = field(default_factory=list)

    async def simulate(self, tool: AnyTool, args: BaseModel, verdict: Verdict) -> JsonValue:
        """Return the result that the model receives instead, and add the call to the plan.

        Reads are only added if they need an approval.
        """
        given: JsonObject = args.model_dump(mode="json")
        try:
            price = await call_price(tool, given)
        except ToolRefused:
            price = None
        pivots = tool.effect is Effect.IRREVERSIBLE and not any(one.point_of_no_return for one in self.plan)
        line = PlanLine(
            no=len(self.plan) + 1,
            agent=verdict.agent,
            tool=tool.name,
            args=given,
            price=price,
            undo=describe_undo(tool),
            asks=verdict.rule if verdict.verdict == "needs_approval" else None,
            point_of_no_return=pivots,
        )
        if tool.effect is not Effect.READ or line.asks:
            self.plan.append(line)
        return simulated_result(tool.result, line.no)
