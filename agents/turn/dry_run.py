"""The dry run: the steps that the agents would run, without running them."""

from dataclasses import dataclass, field

from pydantic import JsonValue

from countermand.saga.execution.activity_calls import call_price
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.money import Money
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.policy.calls import Call
from countermand.saga.policy.guard import Guard


class PlanLine(Frozen):
    """A step that a dry run would have made.

    Attributes:
        no: Its position in the plan, from 1.
        agent: The agent that chose the call.
        tool: The tool's name.
        args: The call's arguments.
        price: Its price, if known.
        undo: How it would be undone, in words.
        asks: The policy's rule that would require an approval first, if any.
        point_of_no_return: Whether it is the pivot, after which the saga can't be rolled back.

    Example::

        need_approval = [line.tool for line in turn.plan if line.asks]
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
