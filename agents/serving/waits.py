"""What an interrupted run waits for: calls of its saga, or people's answers to the graph's own interrupts."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from langgraph.types import Command, Interrupt
from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from countermand.agents.turn.workflow import INTERRUPT, Question, Waits
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import DescribedTool, describe
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.types import JsonObject
from countermand.tools.langchain import namesakes


def waits_of(interrupts: Sequence[Interrupt]) -> Waits:
    """Sort a run's interrupts into approvals, pending steps and questions. No interrupts means a breakpoint."""
    approvals: list[str] = []
    pending: list[PendingStep] = []
    questions = {} if interrupts else {"breakpoint": _question("The graph has reached a breakpoint. Continue?")}
    for interrupt in interrupts:
        match value := to_jsonable_python(interrupt.value, fallback=str):
            case {"countermand_approval": str(approval)}:
                approvals.append(approval)
            case {"pending": {"key": str(), "step_no": int()}}:
                pending.append(PendingStep.model_validate(value["pending"]))
            case {"action_requests": _, "review_configs": _}:
                actions = value["action_requests"]
                questions[_key(interrupt)] = tuple(_about(action["name"], action["args"]) for action in actions)
            case _:
                questions[_key(interrupt)] = _question(value)
    return Waits(approvals=tuple(approvals), pending=tuple(pending), questions=questions)


def resumption(answers: Mapping[str, JsonValue], interrupts: Sequence[Interrupt]) -> Command[Any] | None:
    """Return the command that resumes the interrupts which have answers, or None if none has.

    Answers match by interrupt id and value, since a lost run may have used one and then asked something else.
    """
    resume = {interrupt.id: answers[key] for interrupt in interrupts if (key := _key(interrupt)) in answers}
    return Command(resume=resume) if resume else None


def _key(interrupt: Interrupt) -> str:
    return digest([interrupt.id, json.dumps(to_jsonable_python(interrupt.value, fallback=str), sort_keys=True)])


def _question(value: JsonValue) -> tuple[Question, ...]:
    return (_about(INTERRUPT, {"question": value}),)


def _about(name: str, args: JsonObject) -> Question:
    declared = namesakes.variants(name)
    unknown = DescribedTool(options={"name": name, "effect": "compensable"}, functions=("undo",), undo="unknown")
    tool = describe(declared[0]) if len(declared) == 1 else unknown
    return Question(tool=tool, args=args)
