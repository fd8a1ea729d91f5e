"""A graph's own interrupts, as approvals of its turn."""

import json
from collections.abc import Sequence
from typing import Any

from langgraph.types import Command, Interrupt
from pydantic_core import to_jsonable_python
from temporalio.client import WorkflowHandle

from countermand.agents.turn.graph_turn import ASK, INTERRUPT, Question
from countermand.saga.driven.described import DescribedTool, describe
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.approvals import ApprovalStatus, ClosedApproval
from countermand.tools.langchain import catalog


async def resumption(turn: WorkflowHandle[Any, Any], interrupts: Sequence[Interrupt]) -> Command[Any] | None:
    """Ask a person, and return the input that resumes the graph. Raises ``ToolRefused`` if nobody answers."""
    if not interrupts:
        await _answer(turn, "The graph has reached a breakpoint. Continue?")
        return None
    return Command(resume={interrupt.id: await _answer(turn, interrupt.value) for interrupt in interrupts})


async def _answer(turn: WorkflowHandle[Any, Any], value: object) -> object:
    request = to_jsonable_python(value, fallback=str)
    match request:
        case {"action_requests": _, "review_configs": _}:
            return {"decisions": [await _review(turn, action) for action in request["action_requests"]]}
        case _:
            closed = await _ask(turn, INTERRUPT, {"question": request})
    if closed.answer is not ApprovalStatus.GRANTED:
        raise ToolRefused(f"the graph's question was not answered ({closed.answer})")
    try:
        return json.loads(closed.reason or "true")
    except ValueError:
        return closed.reason


async def _review(turn: WorkflowHandle[Any, Any], action: dict[str, Any]) -> JsonObject:
    """A decision in the format of LangChain's human-in-the-loop middleware."""
    closed = await _ask(turn, action["name"], action["args"])
    granted = closed.answer is ApprovalStatus.GRANTED
    return {"type": "approve"} if granted else {"type": "reject", "message": closed.reason}


async def _ask(turn: WorkflowHandle[Any, Any], name: str, args: JsonObject) -> ClosedApproval:
    declared, options = catalog.tools().get(name), {"name": name, "effect": "compensable"}
    tool = describe(declared) if declared else DescribedTool(options={**options}, functions=("undo",), undo="unknown")
    return await turn.execute_update(ASK, Question(tool=tool, args=args), result_type=ClosedApproval)
