"""The result of a batch's line: how its saga ended, and the money it moved."""

import json
from collections import Counter, deque
from contextlib import suppress
from datetime import timedelta

from langchain_core.messages import ToolMessage
from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

from countermand.agents.turn.ending import Ending
from countermand.agents.turn.result import TurnResult
from countermand.agents.turn.workflow import GraphTurn
from countermand.saga.model.money import Money
from countermand.saga.model.reports import Compensation
from countermand.saga.model.serving import tools_of
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, Outcome

Amounts = dict[str, int]
"""Minor units by currency."""


class LineEnd(Frozen):
    """How a line ended. ``taken`` includes what was returned later."""

    state: Ending
    taken: Amounts = Field(default={})
    returned: Amounts = Field(default={})


TERMINATED = LineEnd(state=Ending.NEEDS_ATTENTION)
"""The end of a line whose workflow was terminated: recovery undoes it, and the batch's report reads its outcome."""


def end_of(result: TurnResult, tools: Toolset) -> LineEnd:
    """How a line ended, from its saga's result."""
    taken, returned = money_moved(result, tools)
    return LineEnd(state=result.ending, taken=taken, returned=returned)


def money_moved(result: TurnResult, tools: Toolset) -> tuple[Amounts, Amounts]:
    """What a saga took, and what it returned of that; tools declare how they move money.

    A capture without a known result took the held amount if its undo had something to refund. If the refund of a
    capture failed, the undo of its hold may still have returned the money.
    """
    moves = {step.tool: tool.money for step in result.saga.steps if (tool := tools.find(step.tool)) and tool.money}
    amounts = {name: deque(_amounts(result, tools.named(name))) for name in moves}
    held = next((amounts[name][-1] for name in reversed(moves) if moves[name] == "hold" and amounts[name]), None)
    hold_undone = any(
        moves.get(step.tool) == "hold" and step.compensation is Compensation.DONE for step in result.saga.steps
    )
    taken, returned = Counter[str](), Counter[str]()
    for step in result.saga.steps:
        move = moves.get(step.tool)
        undone = step.compensation is Compensation.DONE
        done = step.outcome is Outcome.DONE
        if move is None or move == "hold" or step.repeated:
            continue
        amount = amounts[step.tool].popleft() if done and amounts[step.tool] else None
        if move == "refund":
            if amount is not None and not undone:
                returned[amount.currency] += amount.amount
            continue
        amount = amount or held
        if amount is None or not (done or undone):
            continue
        taken[amount.currency] += amount.amount
        if undone or (step.compensation is Compensation.FAILED and hold_undone):
            returned[amount.currency] += amount.amount
    return dict(taken), dict(returned)


def _amounts(result: TurnResult, tool: AnyTool) -> list[Money]:
    """The amounts in a tool's results, in the order of its calls."""
    if tool.outbox:
        return []
    (field,) = tool.money_fields
    results = [message for message in result.messages if isinstance(message, ToolMessage) and message.name == tool.name]
    amounts: list[Money] = []
    for message in results:
        # An application's graph may have rewritten the message.
        with suppress(ValueError, LookupError, TypeError):
            amounts += [Money.model_validate(json.loads(message.text)[field])] if message.status == "success" else []
    return amounts


async def end_if_closed(client: Client, saga_id: str) -> LineEnd | None:
    """How a line ended; None while its saga runs.

    Raises:
        RPCError: The saga does not exist, or Temporal does not respond.
    """
    handle = client.get_workflow_handle_for(GraphTurn.run, saga_id)
    if (await handle.describe()).close_time is None:
        return None
    try:
        return end_of(await handle.result(), tools_of(client))
    except WorkflowFailureError:
        return TERMINATED


@activity.defn(name="read_end")
async def read_end(saga_id: str) -> LineEnd:
    """How a line ended that an earlier run of the swarm started; fails, to be retried soon, while its saga runs."""
    end = await end_if_closed(activity.client(), saga_id)
    if end is None:
        raise ApplicationError(f"{saga_id} is still running", next_retry_delay=timedelta(milliseconds=500))
    return end


async def wait_for_end(saga_id: str) -> LineEnd:
    """Wait, in workflow code, for the end of a line that an earlier run of the swarm started."""
    return await workflow.execute_activity(
        read_end,
        saga_id,
        start_to_close_timeout=timedelta(seconds=10),
        retry_policy=RetryPolicy(maximum_interval=timedelta(seconds=5)),
    )
