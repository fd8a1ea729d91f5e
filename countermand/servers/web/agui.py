"""AG-UI 1.0 (docs.ag-ui.com): a run is a turn, an approval is an interrupt, and a saga with its undos an activity."""

import json
import re
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field

from ag_ui.core import (
    PROTOCOL_VERSION,
    ActivitySnapshotEvent,
    AssistantMessage,
    BaseEvent,
    Interrupt,
    ResumeEntry,
    RunAgentInput,
    RunErrorEvent,
    RunFinishedCancelledOutcome,
    RunFinishedEvent,
    RunFinishedInterruptOutcome,
    RunFinishedSuccessOutcome,
    RunStartedEvent,
    TextMessageContentEvent,
    TextMessageEndEvent,
    TextMessageStartEvent,
    TokenUsage,
    ToolCallArgsEvent,
    ToolCallEndEvent,
    ToolCallResultEvent,
    ToolCallStartEvent,
    ToolMessage,
    UserMessage,
)
from pydantic import BaseModel, StrictBool
from sse_starlette.sse import EventSourceResponse
from starlette.responses import Response

from countermand.agents.conversation.state import Say, TurnState, TurnTicket
from countermand.agents.conversation.workflow import ChatSession
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import ApprovalRequest
from countermand.servers.access.failures import EXPECTED, describe
from countermand.servers.access.users import NotFound, Permission
from countermand.servers.web import sessions
from countermand.servers.web.actions import Approval, approve
from countermand.servers.web.endpoints import key_of
from countermand.servers.web.events import open_topic
from countermand.servers.web.site import Call
from countermand.servers.web.views import SagaView, StepView, as_json

ACTIVITY = "countermand.saga"
"""The type of the activity whose content is a ``SagaView``: it shows the undos, for which AG-UI has no events."""


class Answer(BaseModel):
    """What a client sends to resume after an interrupt."""

    approved: StrictBool
    reason: str = ""


class _Invalid(CountermandError):
    """The input is not one that this agent can run."""


async def run_agent(call: Call, given: RunAgentInput) -> Response:
    """Send the message or the decisions of a run, and stream its events."""
    run = Run(call, given)
    ticket = await run.begin()
    events = ({"data": event.model_dump_json(by_alias=True)} async for event in run.events(ticket))
    # The protocol's own client finds the end of an event only by these line ends.
    return EventSourceResponse(events, sep="\n")


@dataclass
class Run:
    """One run of the agent: its events, in order.

    Attributes:
        call: The request, whose user sends messages and decides approvals.
        given: The client's input.
    """

    call: Call
    given: RunAgentInput
    _started: set[str] = field(default_factory=set[str])
    _answered: set[str] = field(default_factory=set[str])
    _decided: set[str] = field(default_factory=set[str])
    _message: str = ""

    async def begin(self) -> TurnTicket:
        """Start or resume the turn. Raises ``CountermandError``."""
        return await self._resume(self.given.resume) if self.given.resume else await self._say()

    async def events(self, ticket: TurnTicket) -> AsyncGenerator[BaseEvent]:
        """The events, from the start of the run until it has finished. The saga continues if no one reads them."""
        thread, run = self.given.thread_id, self.given.run_id
        yield RunStartedEvent(thread_id=thread, run_id=run, protocol_version=PROTOCOL_VERSION)
        for message in self.given.messages:
            if isinstance(message, AssistantMessage):
                self._started |= {call.id for call in message.tool_calls or ()}
            elif isinstance(message, ToolMessage):
                self._answered.add(message.tool_call_id)
        try:
            async for update in _follow(self.call, ticket):
                if isinstance(update, str):
                    for event in self._speak(ticket, update):
                        yield event
                    continue
                for event in self._show(update):
                    yield event
                # The first view may be older than the decisions that resumed this run.
                waiting = (step.approval for step in update.steps if step.approval)
                requests = [request for request in waiting if request.id not in self._decided]
                if not update.running or requests:
                    outcome = _outcome(update, requests)
                    yield RunFinishedEvent(thread_id=thread, run_id=run, outcome=outcome, usage=_usage(update))
                    return
        except EXPECTED as error:
            yield RunErrorEvent(message=describe(error)[1], code=type(error).__name__)

    async def _say(self) -> TurnTicket:
        said = next((message for message in reversed(self.given.messages) if isinstance(message, UserMessage)), None)
        if said is None or not isinstance(said.content, str) or not said.content.strip():
            raise _Invalid("the last user message must be a text")
        message, key = Say(text=said.content, by=self.call.user.name), key_of(self.call, default=self.given.run_id)
        return await (await sessions.chat_of(self.call, self.given.thread_id)).say(message, key)

    async def _resume(self, entries: list[ResumeEntry]) -> TurnTicket:
        decisions = [_decision(entry) for entry in entries]
        for decision in decisions:
            await decision.check(self.call, Permission.APPROVE)
        tickets = [await _own_turn(self.call, decision.saga) for decision in decisions]
        for decision in decisions:
            await approve(self.call, decision)
            self._decided.add(decision.id)
        return tickets[-1]

    def _speak(self, ticket: TurnTicket, words: str) -> Iterator[BaseEvent]:
        if not self._message:
            self._message = f"{ticket.saga_id}:{self.given.run_id}"
            yield TextMessageStartEvent(message_id=self._message, role="assistant")
        yield TextMessageContentEvent(message_id=self._message, delta=words)

    def _show(self, saga: SagaView) -> Iterator[BaseEvent]:
        if not saga.running and self._message:
            yield TextMessageEndEvent(message_id=self._message)
        for step in saga.steps:
            yield from self._show_step(f"{saga.id}:{step.no}", step)
        if saga.steps:
            yield ActivitySnapshotEvent(
                message_id=f"{saga.id}:saga", activity_type=ACTIVITY, content=saga.model_dump(mode="json"), replace=True
            )

    def _show_step(self, call: str, step: StepView) -> Iterator[BaseEvent]:
        if step.started is None and step.outcome is None and step.approval is None:
            return  # Its arguments are not in the history yet.
        if call not in self._started:
            self._started.add(call)
            yield ToolCallStartEvent(tool_call_id=call, tool_call_name=step.tool)
            yield ToolCallArgsEvent(tool_call_id=call, delta=json.dumps(step.args))
            yield ToolCallEndEvent(tool_call_id=call)
        if step.outcome is not None and call not in self._answered:
            self._answered.add(call)
            content = json.dumps(step.result) if step.result else f"{step.outcome}: {step.message}"
            yield ToolCallResultEvent(message_id=f"{call}:result", tool_call_id=call, content=content)


async def _follow(call: Call, ticket: TurnTicket) -> AsyncGenerator[SagaView | str]:
    """Yield the turn's saga whenever it changes, and the words of its answer. The last item is the ended saga."""
    said, announced, session = "", set[str](), ticket.saga_id.rpartition("/")[0]
    sources = {"turns": await open_topic(call, f"session:{session}")}
    async for change in call.site.topics.follow(sources, expires=call.user.expires):
        value = json.loads(change.value)
        if change.key == f"words/{ticket.saga_id}":
            # After a reconnection to Redis, the words begin again.
            if value.startswith(said):
                yield value[len(said) :]
                said = value
        elif change.key == f"turn/{ticket.turn}":
            view = SagaView.model_validate(value)
            for action in {str(step.pending) for step in view.steps if step.pending and step.pending.url} - announced:
                announced.add(action)
                yield f"{action}\n\n"
            if not view.running and (rest := _rest(view.text, said)):
                yield rest
            yield view
            if not view.running:
                return


def _rest(text: str, said: str) -> str:
    """Return the part of an answer that was not streamed yet. A rollback report is never streamed."""
    overlap = next(length for length in range(len(text), -1, -1) if said.endswith(text[:length]))
    return ("\n\n" if said and not overlap else "") + text[overlap:]


async def _own_turn(call: Call, saga_id: str) -> TurnTicket:
    """The turn to follow for a saga: its own, or for a saga that spans messages, the session's running turn.

    If none is running, it is the saga's first turn. The ticket always says ``RUNNING``, even if that turn has ended.

    Raises:
        NotFound: The saga is not in one of the user's conversations.
    """
    found = re.fullmatch(r"([A-Za-z0-9._-]{1,64})/([st])([0-9]{1,4})", saga_id)
    if found is None:
        raise NotFound(f"turn {saga_id!r}")
    session, kind, number = found.groups()
    await sessions.find(call, session, Permission.CHAT, must_exist=True)
    turn_id = f"{session}/t{number}"
    first = TurnTicket(turn=int(number), saga_id=turn_id, turn_id=turn_id, state=TurnState.RUNNING)
    if kind == "t":
        return first
    # The saga spans several messages.
    status = await call.site.client.get_workflow_handle(session).query(ChatSession.status)
    return next((turn for turn in status.turns if turn.state is TurnState.RUNNING), first)


def _decision(entry: ResumeEntry) -> Approval:
    approval, _, digest = entry.interrupt_id.rpartition("@")
    answer = Answer.model_validate(entry.payload) if entry.status == "resolved" else Answer(approved=False)
    return Approval(id=approval, digest=digest, granted=answer.approved, reason=answer.reason)


def _outcome(
    saga: SagaView, requests: list[ApprovalRequest]
) -> RunFinishedInterruptOutcome | RunFinishedCancelledOutcome | RunFinishedSuccessOutcome:
    if requests:
        return RunFinishedInterruptOutcome(interrupts=[_interrupt(request) for request in requests])
    return RunFinishedCancelledOutcome() if saga.cancelled else RunFinishedSuccessOutcome()


def _interrupt(request: ApprovalRequest) -> Interrupt:
    """Convert an approval request to an interrupt. Its id has the call's digest, so an answer fits only this call."""
    cost = f" It costs {request.cost}." if request.cost else ""
    return Interrupt(
        id=f"{request.id}@{request.digest}",
        reason="approval",
        message=f"{request.agent or 'The plan'} wants to call {request.tool}.{cost} Undo: {request.undo}",
        tool_call_id=request.id,
        response_schema=Answer.model_json_schema(),
        expires_at=request.expires.isoformat(),
        metadata={"request": as_json(request)},
    )


def _usage(saga: SagaView) -> list[TokenUsage] | None:
    if saga.usage is None or not saga.usage.input_tokens:
        return None
    return [TokenUsage(input_tokens=saga.usage.input_tokens, output_tokens=saga.usage.output_tokens)]
