"""Approvals as interrupts, in the format of LangChain's human-in-the-loop middleware.

LangGraph gives a task the answers to its ``interrupt()`` calls by their order. That is not safe for approvals: a node
that is retried, or whose calls run in parallel, asks in another order, and the answer about paying Ada would be taken
for the answer about paying Bob.

So approvals don't use ``interrupt()``. Each is an interrupt whose id is derived from the approval's id and the digest
of its call. The run that is resumed takes the answers out of its input, and gives each to the call that has asked.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, Self, cast

from langgraph.types import Command, Interrupt
from pydantic import BaseModel, Field

from countermand.agents.calls.langgraph_internals import names_interrupts, new_interrupt
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.types import Frozen, JsonObject

REPEAT = "repeat"
"""The rule by which a call is refused, or needs an approval, because of an effect that its thread has left."""


class Action(BaseModel):
    """A call as a person has edited it."""

    name: str
    args: JsonObject


class Edit(BaseModel):
    """A person's decision to run the call with other arguments."""

    type: Literal["edit"]
    edited_action: Action


class Verdict(BaseModel):
    """A person's approval or rejection of a call. The model reads the ``message`` of a rejection."""

    type: Literal["approve", "reject"]
    message: str = ""


class Response(BaseModel):
    """The value with which an application resumes a run that has asked for an approval."""

    decisions: Annotated[list[Verdict | Edit], Field(min_length=1, max_length=1)]


class Question(Frozen):
    """Identifies a request for approval: by its ``id``, and the ``digest`` of the call that it shows."""

    id: str
    digest: str

    @classmethod
    def about(cls, approval: ApprovalRequest) -> Self:
        """The question that asks for an approval."""
        return cls(id=approval.id, digest=approval.digest)

    @classmethod
    def asked_by(cls, interrupt: Interrupt) -> Self | None:
        """The question of an interrupt; None if the interrupt is the application's own."""
        match interrupt.value:
            case {"approval": {"id": str(id_), "digest": str(digest)}}:
                question = cls(id=id_, digest=digest)
                return question if question.interrupt_id == interrupt.id else None
            case _:
                return None

    @property
    def interrupt_id(self) -> str:
        """The id of its interrupt, with the 32 hexadecimal digits that LangGraph expects."""
        return hashlib.sha256(f"{self.id} {self.digest}".encode()).hexdigest()[:32]


class Answer(Frozen):
    """A person's decision, with the question that it answers."""

    question: Question
    decision: Verdict | Edit


def interrupt_for(approval: ApprovalRequest) -> Interrupt:
    """The interrupt that asks a person for an approval."""
    question = Question.about(approval)
    request = {
        "action_requests": [{"name": approval.tool, "args": approval.args, "description": _describe(approval)}],
        "review_configs": [{"action_name": approval.tool, "allowed_decisions": ["approve", "edit", "reject"]}],
        "approval": question.model_dump(),
    }
    return new_interrupt(request, question.interrupt_id, Response)


def addressed(command: "Command[Any]", pending: Sequence[Interrupt]) -> "Command[Any]":
    """Name the interrupt that a command answers, if the command does not.

    Raises:
        ValueError: Several interrupts are ``pending``, so that the answer could be meant for any of them.
    """
    if command.resume is None or names_interrupts(command):
        return command
    if len(pending) > 1:
        raise ValueError(
            f"the run waits for {len(pending)} answers: name the one that this is, as in "
            "Command(resume={interrupt.id: answer})"
        )
    return replace(command, resume={pending[0].id: command.resume})


def answers_in(command: "Command[Any]", pending: Sequence[Interrupt]) -> list[Answer]:
    """The answers that a command has to the approvals among the ``pending`` interrupts.

    Raises:
        ValidationError: One of them is not a ``Response``.
    """
    given = cast("dict[str, object]", command.resume) if names_interrupts(command) else {}
    answers: list[Answer] = []
    for interrupt in pending:
        question = Question.asked_by(interrupt)
        if question is not None and interrupt.id in given:
            (decision,) = Response.model_validate(given[interrupt.id]).decisions
            answers.append(Answer(question=question, decision=decision))
    return answers


def _describe(approval: ApprovalRequest) -> str:
    sentences = [f"Approval {approval.id} ({approval.rule})."]
    if approval.rule == REPEAT:
        sentences.append(f"An earlier call of {approval.tool} in this conversation remains in effect.")
    sentences += [f"{origin}." for origin in approval.origins]
    if approval.cost:
        sentences.append(f"It costs {approval.cost}.")
    if approval.requester:
        sentences.append(f"Another person than {approval.requester} must approve it in the inbox.")
    return " ".join([*sentences, f"Undo: {approval.undo}"])
