"""What an interrupted run waits for: calls of its saga, or people's answers to the graph's own interrupts."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from langchain_core.messages import AIMessage, ToolCall
from langgraph.checkpoint.base import get_checkpoint_id
from langgraph.types import Command, Interrupt, StateSnapshot
from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from countermand.agents.chat.workflows.run_io import (
    INTERRUPT,
    InterruptApprovalArgs,
    RunWaitConditions,
    StaticBreakpoint,
)
from countermand.agents.langgraph.approvals import is_approval
from countermand.saga.audit.entries import digest
from countermand.saga.model.reports import KEEP_THE_REST, PendingStep
from countermand.saga.model.tool_descriptor import ToolDescriptor, describe
from countermand.saga.model.types import JsonObject
from countermand.tools import name_index


def waits_of(interrupts: Sequence[Interrupt]) -> RunWaitConditions:
    """Sort a run's interrupts into approvals, pending steps and the graph's own interrupts."""
    approvals: list[str] = []
    pending: list[PendingStep] = []
    requests: dict[str, tuple[InterruptApprovalArgs, ...]] = {}
    for interrupt in interrupts:
        value = to_jsonable_python(interrupt.value, fallback=str)
        match value:
            case {"countermand_approval": str(approval)}:
                approvals.append(approval)
            case {"pending": {"key": str(), "step_no": int()}}:
                pending.append(PendingStep.model_validate(value["pending"]))
            case {"action_requests": [{"description": str(question)}]} if is_approval(interrupt):
                # The only question that Countermand itself puts to a served run's user.
                asked = _approval_for_call(KEEP_THE_REST, {"question": question})
                requests[_key(interrupt)] = (asked.model_copy(update={"rule": KEEP_THE_REST}),)
            case {"action_requests": _, "review_configs": _}:
                # LangChain's ``HumanInTheLoopMiddleware`` asks for a review of several calls in one interrupt.
                calls = value["action_requests"]
                requests[_key(interrupt)] = tuple(_approval_for_call(call["name"], call["args"]) for call in calls)
            case _:
                requests[_key(interrupt)] = (_approval_for_interrupt(value),)
    return RunWaitConditions(approvals=tuple(approvals), pending=tuple(pending), questions=requests)


def waits_at_breakpoint(state: StateSnapshot) -> RunWaitConditions:
    """Ask for the approval of each tool call that would run after a breakpoint, or else whether to continue."""
    calls = calls_at_breakpoint(state)
    requests = [_approval_for_call(call["name"], to_jsonable_python(call["args"], fallback=str)) for call in calls]
    if not requests:
        requests.append(_approval_for_interrupt("Shall I continue?"))
    checkpoints = [get_checkpoint_id(each.config) or "" for each in _with_subgraphs(state)]
    return RunWaitConditions(breakpoint=StaticBreakpoint(checkpoints=tuple(checkpoints), questions=tuple(requests)))


def calls_at_breakpoint(state: StateSnapshot) -> list[ToolCall]:
    """The tool calls that would run after a breakpoint."""
    # A subgraph may share its messages with its parent.
    return [*{repr(call): call for each in _with_subgraphs(state) for call in _last_calls(each)}.values()]


def _with_subgraphs(state: StateSnapshot) -> Iterator[StateSnapshot]:
    """Yield a graph's state, and that of each subgraph that has stopped with it."""
    yield state
    for task in state.tasks:
        if isinstance(task.state, StateSnapshot):
            yield from _with_subgraphs(task.state)


def _last_calls(state: StateSnapshot) -> list[ToolCall]:
    match state.values:
        case {"messages": [*_, AIMessage() as last]}:
            return last.tool_calls
        case _:
            return []


def resume_command(resume_values: Mapping[str, JsonValue], interrupts: Sequence[Interrupt]) -> Command[Any] | None:
    """Return the command that resumes the interrupts which have resume values, or None if none has.

    Resume values match by interrupt id and value, since a lost run may have used one and then asked something else.
    """
    resume: dict[str, JsonValue] = {}
    for interrupt in interrupts:
        key = _key(interrupt)
        if key in resume_values:
            resume[interrupt.id] = resume_values[key]
    return Command(resume=resume) if resume else None


def _key(interrupt: Interrupt) -> str:
    """The key of an interrupt's resume value: a digest of the interrupt's id and value."""
    value = to_jsonable_python(interrupt.value, fallback=str)
    return digest([interrupt.id, json.dumps(value, sort_keys=True)])


def _approval_for_interrupt(value: JsonValue) -> InterruptApprovalArgs:
    """Present an interrupt as a call of a tool named ``interrupt``, because the inbox shows only calls."""
    return _approval_for_call(INTERRUPT, {"question": value})


def _approval_for_call(tool_name: str, args: JsonObject) -> InterruptApprovalArgs:
    """Describe a call for the inbox. Its undo is shown as unknown, unless the name identifies one declared tool."""
    declared = name_index.variants(tool_name)
    if len(declared) == 1:
        return InterruptApprovalArgs(tool=describe(declared[0]), args=args)
    # A description must have an effect and its functions, so these are placeholders.
    unknown = ToolDescriptor(options={"name": tool_name, "effect": "compensable"}, functions=("undo",), undo="unknown")
    return InterruptApprovalArgs(tool=unknown, args=args)
