"""``countermand chat --dry-run``: show the steps that the agents would take, with prices and undos."""

import uuid
from collections.abc import Iterable

from rich.console import Console
from rich.table import Table

from countermand.agents.conversation.client import Chat
from countermand.agents.turn.dry_run import PlanLine
from countermand.agents.turn.turn import TurnInput
from countermand.agents.turn.workflow import AgentSaga, TurnResult
from countermand.saga.model.types import Principal

NOTHING_DONE = "Dry run: nothing was done."


async def plan(talk: Chat, text: str) -> TurnResult:
    """Let the agents plan a confirmed order without effects. The turn is not part of the session."""
    turn = TurnInput(
        text=text,
        model=talk.model,
        team=talk.team,
        principal=Principal(tenant=talk.tenant),
        confirmed=True,
        dry_run=True,
        model_queue=talk.model_queue,
        # Lists of sagas leave it out, and recovery has nothing to undo.
        options=talk.options.model_copy(update={"visibility": False}),
    )
    return await talk.client.execute_workflow(
        AgentSaga.run, turn, id=f"dry-run-{uuid.uuid4().hex[:12]}", task_queue=talk.task_queue
    )


def show_plan(console: Console, result: TurnResult) -> None:
    """Show the plan, or the agents' answer if they would do nothing."""
    if not result.plan:
        console.print(result.text, markup=False)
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
