"""``countermand chat --dry-run``: show the steps that the agents would take, with prices and undos."""

from collections.abc import Iterable

from rich.console import Console
from rich.table import Table

from countermand.agents.turn.result import TurnResult
from countermand.saga.model.reports import PlanLine

NOTHING_DONE = "Dry run: nothing was done."


def show_plan(console: Console, result: TurnResult) -> None:
    """Show the plan, or the agents' answer if they would do nothing."""
    if not result.plan:
        console.print(result.text)
        return
    console.print(plan_table(result.plan))
    console.print(NOTHING_DONE)


def plan_table(plan: Iterable[PlanLine]) -> Table:
    """The planned steps, with the point after which nothing can be undone."""
    table = Table("step", "agent", "call", "price", "undo", "approval")
    for line in plan:
        if line.point_of_no_return:
            table.add_section()
            table.add_row("", "", "— the steps below can't be undone —", "", "", "")
        args = ", ".join(f"{name}={value}" for name, value in line.args.items())
        price, asks = str(line.price or ""), line.asks or ""
        table.add_row(str(line.no), line.agent, f"{line.tool}({args})", price, line.undo, asks)
    return table
