"""Approvals as interrupts, in the format of LangChain's human-in-the-loop middleware."""

import threading
from typing import Annotated, Literal

from langchain.agents.middleware.human_in_the_loop import HITLRequest
from langgraph.errors import GraphInterrupt
from pydantic import BaseModel, Field

from countermand.agents.calls.langgraph_internals import ask
from countermand.agents.calls.memo import CallMemo, Entry
from countermand.agents.calls.repeats import REPEAT
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.types import JsonObject


class Action(BaseModel):
    """A call as a person has edited it."""

    name: str
    args: JsonObject


class Edit(BaseModel):
    """A person's decision to run the call with other arguments."""

    type: Literal["edit"]
    edited_action: Action


class Answer(BaseModel):
    """A person's approval or rejection of a call. The model reads the ``message`` of a rejection."""

    type: Literal["approve", "reject"]
    message: str = ""


class Response(BaseModel):
    """The value with which an application resumes a run that has asked for an approval."""

    decisions: Annotated[list[Answer | Edit], Field(min_length=1, max_length=1)]


class Questions:
    """The approvals of one execution of a task.

    LangGraph gives out resume values in the order in which a task asks, and the calls of a ``ToolNode`` run in any
    order. So the task asks one question at a time, and the memo remembers whose it is.
    """

    def __init__(self, memo: CallMemo, task_id: str) -> None:
        self._memo, self.task_id = memo, task_id
        self._answers: list[Answer | Edit] = []
        self._unanswered: Exception | None = None
        self._lock = threading.Lock()

    def answers(self, entry: Entry) -> list[Answer | Edit]:
        """The answers to a call's questions so far. Raises ``GraphInterrupt`` if one is missing."""
        with self._lock:
            self._read(entry, max(entry.questions, default=-1) + 1)
            entry.answered = True
            return [self._answers[place] for place in sorted(entry.questions)]

    def ask(self, entry: Entry, approval: ApprovalRequest) -> None:
        """Add a question, after the task's earlier ones are answered. Raises ``GraphInterrupt``."""
        with self._lock:
            place = len(self._asked(entry))
            self._read(entry, place)
            entry.questions, entry.answered = entry.questions | {place: approval}, False

    def _asked(self, entry: Entry) -> dict[int, ApprovalRequest]:
        siblings = (other for other in self._memo.entries if other.position == entry.position)
        return {place: approval for other in siblings for place, approval in other.questions.items()}

    def _read(self, entry: Entry, count: int) -> None:
        while len(self._answers) < count:
            if self._unanswered is not None:
                raise self._unanswered
            try:
                request = _as_request(self._asked(entry)[len(self._answers)])
                self._answers += ask(request, Response).decisions
            except (GraphInterrupt, ValueError) as unanswered:
                self._unanswered = unanswered
                raise


def drop_unanswered(memo: CallMemo) -> None:
    """Forget the unanswered questions of a run that is resumed without an answer.

    Its calls then look for a decision from the inbox, or ask again.
    """
    for entry in memo.entries:
        if not entry.answered:
            entry.questions, entry.answered = dict(sorted(entry.questions.items())[:-1]), True


def _as_request(approval: ApprovalRequest) -> HITLRequest:
    cost = f" It costs {approval.cost}." if approval.cost else ""
    whose = f" Another person than {approval.requester} must approve it in the inbox." if approval.requester else ""
    origins = "".join(f" {origin}." for origin in approval.origins)
    again = f" An earlier call of {approval.tool} in this conversation remains in effect." * (approval.rule == REPEAT)
    description = f"Approval {approval.id} ({approval.rule}).{again}{origins}{cost}{whose} Undo: {approval.undo}"
    return {
        "action_requests": [{"name": approval.tool, "args": approval.args, "description": description}],
        "review_configs": [{"action_name": approval.tool, "allowed_decisions": ["approve", "edit", "reject"]}],
    }
