"""Approvals as interrupts: in the format of LangChain's human-in-the-loop middleware, or as a sentence.

LangGraph matches resume values to a task's ``interrupt()`` calls by order. That is not safe for approvals: a node that
is retried, or whose calls run in parallel, asks in a different order, so the approval to pay Ada could be used to pay
Bob.

So approvals don't use ``interrupt()``. Each is an interrupt whose id is derived from the approval's id and the digest
of its call. A resumed run takes the decisions from its input, and passes each to the call that requested it.

Many chat servers show an interrupt's value as text, and resume it with whatever their user writes next::

    May I go ahead? Refund (order: "A1"). This can't be undone. Please answer yes or no.
    > what does it cost?        approves nothing: the model reads these words as the call's result
    > yes                       approves this call

A plain yes names no call, so a thread must list only the request that it would approve. A run therefore raises one text
approval at a time, and the next run removes that interrupt from the thread before it starts.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import not_
from typing import Annotated, Any, Literal, Self, cast

from langgraph.types import Command, Interrupt
from pydantic import BaseModel, Field

from countermand.agents.langgraph.internals import is_unaddressed_answer, names_interrupts, new_interrupt
from countermand.agents.langgraph.task_positions import CALLED, TaskPosition, first_difference
from countermand.agents.notices import (
    CustomerApproval,
    NoticeRenderer,
    YesNoQuestion,
    as_answers,
    in_own_words,
    texts_in,
)
from countermand.saga.model.exception_formatting import as_title
from countermand.saga.model.quoting import quoted_fields, quoted_value
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.tool_descriptor import NO_UNDO
from countermand.saga.model.types import FrozenModel, JsonObject, Principal

REPEAT = "repeat"
"""The rule by which a call is refused, or needs an approval, because it may repeat an effect that was not undone."""


ApprovalForm = Literal["structured", "text", "inbox"]

_ID_PREFIX = "a9940ba1ca11"
"""Tells the ids of approvals from those of the application's own interrupts, which are hashes."""

_ID_LENGTH = 32

_PLACEHOLDER = re.compile(r"\{(\w+)\}")


class EditedToolCall(BaseModel):
    """A call as a person has edited it."""

    name: str
    args: JsonObject


class EditDecision(BaseModel):
    """A person's decision to run the call with other arguments."""

    type: Literal["edit"]
    edited_action: EditedToolCall

    def unwritten(self, args: JsonObject) -> tuple[str, ...]:
        """Name the arguments of the resulting call whose values the person has not written, such as defaults."""
        written = self.edited_action.args
        return tuple(name for name, value in args.items() if written.get(name) != value)


class ReviewDecision(BaseModel):
    """A person's approval or rejection of a call. The model reads the ``message`` of a rejection."""

    type: Literal["approve", "reject"]
    message: str = ""


type ApprovalAnswer = ReviewDecision | EditDecision | str
"""A decision, or what a person has written in reply to a text approval."""


class ApprovalResponse(BaseModel):
    """The value with which an application resumes a run that has asked for an approval."""

    decisions: Annotated[list[ReviewDecision | EditDecision], Field(min_length=1, max_length=1)]


class ApprovalRequestRef(FrozenModel):
    """Identifies a request for approval: by its ``id``, and the ``digest`` of the call that it shows.

    A text approval has its ``text``, and the application's words for ``yes`` and ``no``. Another process may get the
    answer.
    """

    id: str
    digest: str
    text: str = Field(default="", exclude_if=not_)
    yes: tuple[str, ...] = Field(default=(), exclude_if=not_)
    no: tuple[str, ...] = Field(default=(), exclude_if=not_)

    @classmethod
    def about(cls, approval: ApprovalRequest) -> Self:
        """Create the reference to an approval request."""
        return cls(id=approval.id, digest=approval.digest)

    @property
    def interrupt_id(self) -> str:
        """The id of its interrupt, with the 32 hexadecimal digits that LangGraph expects."""
        digits = hashlib.sha256(f"{self.id} {self.digest}".encode()).hexdigest()
        return (_ID_PREFIX + digits)[:_ID_LENGTH]

    def decision_among(self, answers: Mapping[str, ApprovalAnswer]) -> ReviewDecision | EditDecision | None:
        """Read the answer to this request. A text that is no plain yes or no decides nothing."""
        answer = answers.get(self.interrupt_id)
        if not isinstance(answer, str):
            return answer
        (word,) = as_answers(answer)
        for yes, no in ((self.yes, self.no), (("yes", "y"), ("no", "n"))):
            if word in yes or word in no:
                return ReviewDecision(type="approve" if word in yes else "reject")
        return None

    def words_among(self, answers: Mapping[str, ApprovalAnswer]) -> str:
        """What a person has written in reply to this request; empty if nothing."""
        answer = answers.get(self.interrupt_id)
        return answer.strip() if isinstance(answer, str) else ""

    def asks_same_as(self, other: ApprovalRequestRef) -> bool:
        """Whether two requests show the same call in the same words, and so with the same price and warnings."""
        return (self.digest, self.text) == (other.digest, other.text)


class AnsweredApproval(FrozenModel):
    """A person's decision, with the approval request that it applies to."""

    question: ApprovalRequestRef
    decision: ReviewDecision | EditDecision


@dataclass
class CustomerReplies:
    """What the input of a run has said beyond its decisions. After a crash, the calls simply ask again.

    Attributes:
        words: A reply that is neither yes nor no, and that the model is to read.
        waiting: The identities of the calls that were waiting then, which get those words in place of an approval.
        approved: The question that has got a yes after its call had ended. That yes covers one equal call.
    """

    words: str = ""
    waiting: frozenset[str] = frozenset()
    approved: ApprovalRequestRef | None = None


@dataclass
class TextApprovalPrompt:
    """A run's current text approval, and the positions of the tasks that raised it."""

    interrupt: Interrupt
    raised_at: list[TaskPosition] = field(default_factory=list[TaskPosition])

    def raise_at(self, position: TaskPosition) -> tuple[Interrupt, ...]:
        """Return the interrupts with which a call at this position pauses its task: the prompt, or none.

        A graph lists the interrupts of all its parallel tasks, so only the first of them may raise the prompt. Within a
        task, only one of several errors propagates, so every call of that task must raise it.
        """
        if any(_are_in_parallel_tasks(position, earlier) for earlier in self.raised_at):
            return ()
        self.raised_at.append(position)
        return (self.interrupt,)


def _are_in_parallel_tasks(one: TaskPosition, other: TaskPosition) -> bool:
    """Whether two positions first differ in their tasks within one graph. A ``@task`` counts as part of its caller."""
    apart = first_difference(one, other)
    if apart is None:
        return False
    own, theirs = apart
    return own.graph == theirs.graph and own.graph != CALLED


def is_approval(interrupt: Interrupt) -> bool:
    """Whether an interrupt asks for an approval, and is not the application's own."""
    return interrupt.id.startswith(_ID_PREFIX)


def asks_for_consent(interrupt: Interrupt) -> bool:
    """Whether an interrupt is an approval: ours, or one of LangChain's human-in-the-loop middleware."""
    value: object = interrupt.value
    return is_approval(interrupt) or (isinstance(value, dict) and "action_requests" in value)


def is_text_approval(interrupt: Interrupt) -> bool:
    """Whether an interrupt asks for an approval that a plain yes can give."""
    return is_approval(interrupt) and isinstance(interrupt.value, str)


def interrupt_for(approval: ApprovalRequest) -> Interrupt:
    """The interrupt that asks a person for an approval."""
    request = ApprovalRequestRef.about(approval)
    allowed = ["approve", "edit", "reject"]
    return review_interrupt(request, approval.tool, approval.args, _describe(approval), allowed=allowed)


def review_interrupt(
    request: ApprovalRequestRef, action: str, args: JsonObject, description: str, *, allowed: list[str]
) -> Interrupt:
    """An interrupt in the format of LangChain's human-in-the-loop middleware."""
    value = {
        "action_requests": [{"name": action, "args": args, "description": description}],
        "review_configs": [{"action_name": action, "allowed_decisions": allowed}],
        "approval": request.model_dump(include={"id", "digest"}),
    }
    return new_interrupt(value, request.interrupt_id, ApprovalResponse)


async def text_interrupt_for(
    approval: ApprovalRequest, summary: str, principal: Principal, renderer: NoticeRenderer | None
) -> tuple[Interrupt, ApprovalRequestRef]:
    """The interrupt that asks a customer for an approval, and the request that reads their answer.

    ``summary`` is that of the call's tool.
    """
    approval = _for_requester(approval)
    sentences = [_question(approval, summary), *_warnings(approval)]
    if approval.undo == NO_UNDO:
        sentences.append("This can't be undone.")
    if approval.requester:
        # The policy has ``four_eyes``, so the user who has asked for the call can't approve it.
        sentences.append("Another person has to approve it. Answer yes once they have, or no to withdraw it.")
    else:
        sentences.append("Please answer yes or no.")
    facts = CustomerApproval(
        request=approval,
        may_repeat=approval.rule == REPEAT,
        is_irreversible=approval.undo == NO_UNDO,
        english=" ".join(sentences),
        principal=principal,
    )
    own = await in_own_words(facts, texts_in(renderer).get("approval"), facts.english, approval.id.rpartition(":")[0])
    return as_text(own, ApprovalRequestRef.about(approval))


def as_text(question: str | YesNoQuestion, request: ApprovalRequestRef) -> tuple[Interrupt, ApprovalRequestRef]:
    """The interrupt whose value is a question, and the request with the words that answer it."""
    if isinstance(question, str):
        request = request.model_copy(update={"text": question})
    else:
        words = {"yes": as_answers(question.yes), "no": as_answers(question.no)}
        request = request.model_copy(update={"text": question.text, **words})
    return Interrupt(request.text, request.interrupt_id), request


def _question(approval: ApprovalRequest, summary: str) -> str:
    """Ask about a call by its tool's summary or name, with all its arguments."""
    args = approval.args
    if not summary or not args.keys() >= set(_PLACEHOLDER.findall(summary)):
        # A summary may also name fields of the result.
        summary = as_title(approval.tool)
    named = _PLACEHOLDER.findall(summary)
    filled = _PLACEHOLDER.sub(lambda placeholder: quoted_value(args[placeholder[1]]), summary).removesuffix(".")
    others = quoted_fields({name: value for name, value in args.items() if name not in named})
    return f"May I go ahead? {filled} ({others})." if others else f"May I go ahead? {filled}."


def addressed(command: Command[Any], pending: Sequence[Interrupt]) -> Command[Any]:
    """Turn ``Command(resume=answer)`` into ``Command(resume={interrupt.id: answer})``.

    Without the id, LangGraph would give the answer to whichever ``interrupt()`` comes next.

    Raises:
        ValueError: Several interrupts are ``pending``, so that the answer could be meant for any; or none is.
    """
    if not is_unaddressed_answer(command):
        return command
    if not pending:
        raise ValueError("the run's question has been answered already: send a new message, or None to continue it")
    if len(pending) > 1:
        raise ValueError(
            f"the run waits for {len(pending)} answers: name the one that this is, as in "
            "Command(resume={interrupt.id: answer})"
        )
    return replace(command, resume={pending[0].id: command.resume})


def decisions_in(command: Command[Any], pending: Sequence[Interrupt]) -> dict[str, ApprovalAnswer]:
    """The answers that a command has to the approvals among the ``pending`` interrupts, by their ids.

    Raises:
        ValidationError: A resume value is neither an ``ApprovalResponse`` nor a string for a text approval.
    """
    if not names_interrupts(command):
        return {}
    answers = cast("dict[str, object]", command.resume)
    answered = [interrupt for interrupt in pending if is_approval(interrupt) and interrupt.id in answers]
    return {interrupt.id: _as_answer(answers[interrupt.id], interrupt) for interrupt in answered}


def _as_answer(answer: object, interrupt: Interrupt) -> ApprovalAnswer:
    if is_text_approval(interrupt) and isinstance(answer, str):
        return answer
    return ApprovalResponse.model_validate(answer).decisions[0]


def _describe(approval: ApprovalRequest) -> str:
    """The text that a reviewer sees with a structured approval."""
    sentences = [f"Approval {approval.id} ({approval.rule}).", *_warnings(_for_requester(approval))]
    if approval.requester:
        sentences.append(f"Another person than {approval.requester} must approve it in the inbox.")
    return " ".join([*sentences, f"Undo: {approval.undo}"])


def _for_requester(approval: ApprovalRequest) -> ApprovalRequest:
    """The values that a call would overwrite may be another customer's, so only its approver reads them."""
    return approval.model_copy(update={"current": None}) if approval.requester else approval


def _warnings(approval: ApprovalRequest) -> list[str]:
    """What a person should know before they approve a call."""
    sentences: list[str] = []
    if approval.rule == REPEAT:
        sentences.append("It may repeat an earlier call of this conversation, which may still be in effect.")
    # Each origin says from which untrusted text a sensitive argument comes.
    sentences += [f"{origin}." for origin in approval.origins]
    if approval.current:
        sentences.append(f"The current values are {quoted_fields(approval.current)}.")
    if approval.cost:
        sentences.append(f"It costs {approval.cost}.")
    return sentences
