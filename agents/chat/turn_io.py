"""A turn's start input and result, and the notice of its rollback."""

from datetime import datetime, timedelta
from operator import not_
from typing import Annotated

from langchain_core.messages import AIMessage, AnyMessage, ToolMessage
from pydantic import Field
from temporalio import activity
from temporalio.client import WorkflowFailureError

from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_outcome import TurnOutcome, ending_of
from countermand.agents.messages import Message, NoticeKind, as_notice
from countermand.agents.models.finish_reasons import refusal_of, why_incomplete
from countermand.agents.notices import CustomerReply, NoticeRequest
from countermand.cache.values import ContextRef
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT
from countermand.saga.model.exception_formatting import as_time
from countermand.saga.model.local_activities import run_local_activity
from countermand.saga.model.model_usage import ModelUsage
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import SagaReport, SagaState, undid_nothing
from countermand.saga.model.types import FrozenModel, JsonObject, Principal, SagaOptions, StoredModel
from countermand.saga.model.workflow_helpers import uninterrupted
from countermand.saga.policy.calls import PolicyVerdict
from countermand.saga.policy.limits import SessionPolicyState

TOOL_MISSING = "ToolMissing"
"""The type of the error for a graph that uses a tool which the worker does not serve."""

WRITE_NOTICE = "write_notice"

_NO_ANSWER = "The model gave no answer."


# The start input of a turn.


class ThreadState(FrozenModel):
    """The point in its graph's thread that a conversation has reached: the end of its last committed turn.

    Attributes:
        checkpoint: The checkpoint's id; empty before the first turn.
        digest: The digest of the checkpoint's copy in the cache.
        messages: How many of the conversation's messages the checkpoint has seen.
        values: The graph's output besides its messages, as far as it fits into 100 kB.
    """

    checkpoint: str = ""
    digest: str = ""
    messages: int = 0
    values: JsonObject = Field(default={})


InThread = Annotated[ThreadState, Field(exclude_if=lambda thread: thread == ThreadState())]
"""A ``ThreadState`` as a field, which is left out of payloads while it is empty."""


class TurnInput(FrozenModel):
    """A user's message, the settings of the turn, and the state of the session that it continues.

    Attributes:
        earlier_text: The user's messages since the last effect or failure. A search finds an order by these too.
        message_id: Where a conversation's message is stored, with its files. Its session makes the turn's first run.
        turn_id: That of the message's ticket.
        session: The conversation's id; None for a line of a batch.
        context: Refers to the stored messages of the conversation so far; None before its first turn.
        confirmed: Whether the user has confirmed the request in advance.
        configurable: Values for the graph's ``config["configurable"]``.
        context_values: Values for the fields of the graph's runtime context.
        session_state: What the policy remembers of earlier turns.
        said: How many messages the conversation has had, including those that were dropped.
        remaining_tools: The tools with an effect that an edit could not undo. Another call of one needs an approval.
        unresolved_sagas: The earlier sagas whose rollback may have left effects. Their calls are not made again.
        heartbeat_timeout: After how long a silent worker counts as lost.
        refusal: Why the turn can't be answered; empty if it can.
        session_run: The run of the session's workflow that reports the end of the first run.
        traceparent: The W3C trace context of the activity that starts its saga.
    """

    text: str
    earlier_text: str = Field(default="", exclude_if=not_)
    message_id: str = Field(default="", exclude_if=not_)
    turn_id: str = Field(default="", exclude_if=not_)
    has_files: bool = Field(default=False, exclude_if=not_)
    model: str = ""
    graph: ServedGraph
    session: str | None = None
    principal: Principal = Principal()
    turn: int = Field(default=1, ge=1)
    context: ContextRef | None = None
    confirmed: bool = False
    configurable: JsonObject = Field(default={}, exclude_if=not_)
    context_values: JsonObject = Field(default={}, exclude_if=not_)
    session_state: SessionPolicyState = Field(default_factory=SessionPolicyState)
    thread: InThread = ThreadState()
    said: int = Field(default=0, exclude_if=lambda said: not said)
    options: SagaOptions = SagaOptions()
    remaining_tools: tuple[str, ...] = Field(default=(), exclude_if=not_)
    unresolved_sagas: tuple[str, ...] = Field(default=(), exclude_if=not_)
    heartbeat_timeout: timedelta = HEARTBEAT_TIMEOUT
    refusal: str = Field(default="", exclude_if=lambda refusal: not refusal)
    session_run: str | None = Field(default=None, exclude_if=not_)
    traceparent: str = Field(default="", exclude_if=not_)


# The result of a turn, and the text that reports a rollback to its user.


class TurnResult(StoredModel):
    """The result of one user message. Read ``ending`` for the outcome, and ``text`` for the answer.

    Attributes:
        session: The conversation's id, if there is one.
        turn: The turn's number in the conversation.
        turn_id: The id of the message that it answers, as in that message's ticket.
        saga: The report of its saga. If the turn has needed none, the report is ``committed`` and has no steps.
        verdicts: The policy's decision about each call, in order.
        usage: Requests, tokens and cost, by model.
        session_state: What the policy remembers for the next turn.
        thread: The checkpoint that the next turn continues from, with the graph's output.
        no_effect: Whether it committed without a lasting effect.
        undeclared: For a line of a batch, whether it has called an undeclared tool.
        amounts: For a line of a batch, the money in its steps' results, by step number and field.
        open_until: Until when the saga waits for the next message, if it is still open.
        messages: The messages that followed the user's, in a form that the next model call accepts.
        own_text: The reply as the application's ``notice`` has written it, if it has.
        undo_notice: What ``text`` adds to the graph's own answer, if a call has failed and was undone during the turn.
    """

    session: str | None
    turn: int
    turn_id: str = Field(default="", exclude_if=not_)
    saga: SagaReport
    verdicts: tuple[PolicyVerdict, ...] = ()
    usage: dict[str, ModelUsage] = Field(default={})
    session_state: SessionPolicyState = Field(default_factory=SessionPolicyState)
    thread: InThread = ThreadState()
    no_effect: bool = Field(default=False, exclude_if=lambda no_effect: not no_effect)
    undeclared: bool = Field(default=False, exclude_if=not_)
    amounts: dict[int, dict[str, Money]] = Field(default={}, exclude_if=not_)
    open_until: datetime | None = Field(default=None, exclude_if=lambda time: time is None)
    messages: list[Message] = Field(min_length=1)
    own_text: str = Field(default="", exclude_if=not_)
    undo_notice: str = Field(default="", exclude_if=not_)

    @property
    def ending(self) -> TurnOutcome:
        """How the turn ended."""
        return ending_of(self.saga.state, self.open_until, no_effect=self.no_effect, undeclared=self.undeclared)

    @property
    def text(self) -> str:
        """The answer to the user."""
        reply = self.own_text or self._in_english()
        # The notice comes last, because the answer may have been streamed already.
        return f"{reply}\n\n{self.undo_notice}" if self.undo_notice else reply

    def reply_to(self, principal: Principal) -> CustomerReply | None:
        """The facts for the application's own text; None if we add no remark, or it is a rollback's notice."""
        last = self._said[-1]
        answer = "" if last.text == without_answer(self.saga).text else last.text
        english = self._in_english()
        if english == answer or self.ending is TurnOutcome.KEPT:
            return None
        is_cut = isinstance(last, AIMessage) and bool(why_incomplete(last))
        return CustomerReply(
            answer=answer, is_cut=is_cut, open_until=self.open_until, english=english, principal=principal
        )

    @property
    def _said(self) -> list[AnyMessage]:
        # A graph may end on a call that it does not run, such as ``Done``. The error that closes it is for the model.
        return [message for message in self.messages if not _is_tool_error(message)] or [AIMessage("")]

    def _in_english(self) -> str:
        said = self._said
        answer = _shown(said[-1])

        if self.ending is TurnOutcome.KEPT and len(said) > 1:
            # The last message is our report. Nothing was undone, so the agent's own answer before it is shown too.
            before_report = said[-2]
            if isinstance(before_report, AIMessage) and not before_report.tool_calls:
                return f"{before_report.text}\n\n{answer}"
        if self.open_until is None:
            return answer
        return f"{answer}\n\nNothing is final yet. Without your reply by {as_time(self.open_until)}, it is undone."

    @property
    def conversation(self) -> list[AnyMessage]:
        """``messages``, in which the report of a rollback is marked: it is not an answer of the model."""
        if self.saga.state in {SagaState.COMMITTED, SagaState.OPEN} or undid_nothing(self.saga):
            return self.messages
        return [*self.messages[:-1], as_notice(self.messages[-1], NoticeKind.ROLLBACK)]


def without_answer(report: SagaReport) -> AIMessage:
    """The message of a turn whose graph has added none."""
    return AIMessage(f"The transaction is {report.state}, but the graph gave no answer.")


def _is_tool_error(message: AnyMessage) -> bool:
    return isinstance(message, ToolMessage) and message.status == "error"


def _shown(last: AnyMessage) -> str:
    """The text of a turn's last message. An answer that has not ended normally must not look complete."""
    has_text = bool(last.text.strip())
    complete = last.text if has_text else _NO_ANSWER
    if not isinstance(last, AIMessage):
        return complete
    why = why_incomplete(last)
    if not why:
        return complete

    if has_text:
        return f"{last.text} … (cut: {why})"
    sentence = why[0].upper() + why[1:]
    refusal = refusal_of(last)
    return f"{sentence}: {refusal}" if refusal else f"{sentence}."


@activity.defn(name="result_of_turn")
async def result_of_turn(saga_id: str) -> TurnResult | None:
    """Wait for the result of a turn; None if its workflow was terminated."""
    async with heartbeats(sparse=True):
        try:
            return await activity.client().get_workflow_handle(saga_id, result_type=TurnResult).result()
        except WorkflowFailureError:
            return None


async def notice_for(turn: TurnInput, report: SagaReport, *, untold: tuple[str, ...] = ()) -> str:
    """From a workflow, get the notice of what a turn has undone. The application may write it, in an activity."""
    request = NoticeRequest(report=report, principal=turn.principal, thread_id=turn.session or "", untold=untold)
    return await uninterrupted(run_local_activity(WRITE_NOTICE, turn.graph.name, request, result_type=str))
