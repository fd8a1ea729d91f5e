"""What an interrupted run waits for: calls of its saga, or people's answers to the graph's own interrupts."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from langchain_core.messages import AIMessage, ToolCall
from langgraph.checkpoint.base import get_checkpoint_id
from langgraph.types import Command, Interrupt, StateSnapshot
from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from countermand.agents.chat.turn import INTERRUPT, Question, StaticBreakpoint, Waits
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import DescribedTool, describe
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.types import JsonObject
from countermand.tools import name_index


def waits_of(interrupts: Sequence[Interrupt]) -> Waits:
    """Sort a run's interrupts into approvals, pending steps and questions."""
    approvals: list[str] = []
    pending: list[PendingStep] = []
    questions: dict[str, tuple[Question, ...]] = {}
    for interrupt in interrupts:
        value = to_jsonable_python(interrupt.value, fallback=str)
        match value:
            case {"countermand_approval": str(approval)}:
                approvals.append(approval)
            case {"pending": {"key": str(), "step_no": int()}}:
                pending.append(PendingStep.model_validate(value["pending"]))
            case {"action_requests": _, "review_configs": _}:
                # LangChain's ``HumanInTheLoopMiddleware`` asks for a review of several calls in one interrupt.
                calls = value["action_requests"]
                questions[_key(interrupt)] = tuple(_question_about(call["name"], call["args"]) for call in calls)
            case _:
                questions[_key(interrupt)] = (_plain_question(value),)
    return Waits(approvals=tuple(approvals), pending=tuple(pending), questions=questions)


def waits_at_breakpoint(state: StateSnapshot) -> Waits:
    """Ask for the approval of each tool call that would run after a breakpoint, or else whether to continue."""
    states = [*_with_subgraphs(state)]
    # A subgraph may share its messages with its parent.
    calls = {repr(call): call for each in states for call in _last_calls(each)}.values()
    questions = [_question_about(call["name"], to_jsonable_python(call["args"], fallback=str)) for call in calls]
    if not questions:
        questions.append(_plain_question("Shall I continue?"))
    checkpoints = [get_checkpoint_id(each.config) or "" for each in states]
    return Waits(breakpoint=StaticBreakpoint(checkpoints=tuple(checkpoints), questions=tuple(questions)))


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


def resumption(answers: Mapping[str, JsonValue], interrupts: Sequence[Interrupt]) -> Command[Any] | None:
    """Return the command that resumes the interrupts which have answers, or None if none has.

    Answers match by interrupt id and value, since a lost run may have used one and then asked something else.
    """
    resume: dict[str, JsonValue] = {}
    for interrupt in interrupts:
        key = _key(interrupt)
        if key in answers:
            resume[interrupt.id] = answers[key]
    return Command(resume=resume) if resume else None


def _key(interrupt: Interrupt) -> str:
    """The key of an interrupt's answer: a digest of the interrupt's id and value."""
    value = to_jsonable_python(interrupt.value, fallback=str)
    return digest([interrupt.id, json.dumps(value, sort_keys=True)])


def _plain_question(value: JsonValue) -> Question:
    """Present an interrupt as a call of a tool named ``interrupt``, because the inbox shows only calls."""
    return _question_about(INTERRUPT, {"question": value})


def _question_about(tool_name: str, args: JsonObject) -> Question:
    """Describe a call for the inbox. Its undo is shown as unknown, unless the name identifies one declared tool."""
    declared = name_index.variants(tool_name)
    if len(declared) == 1:
        return Question(tool=describe(declared[0]), args=args)
    # A description must have an effect and its functions, so these are placeholders.
    unknown = DescribedTool(options={"name": tool_name, "effect": "compensable"}, functions=("undo",), undo="unknown")
    return Question(tool=unknown, args=args)
