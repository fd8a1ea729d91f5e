"""AG-UI 1.0 (docs.ag-ui.com): a run is a turn, an approval is an interrupt, and a saga with its undos an activity.

A client posts the user's message, and gets a stream of events: the answer's words, and a tool call for each step. If a
call needs an approval, the run finishes with an interrupt, while the saga keeps waiting. The client then posts a second
run with the decision, which follows the same turn to its end.

The events are derived from the session's live topic (``live_topics.py``), which holds only the newest state. So an
``AgUiRun`` tracks what it sent, and sends the difference.
"""

import hashlib
import json
import mimetypes
from base64 import b64decode
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from functools import partial

from ag_ui.core import (
    PROTOCOL_VERSION,
    ActivitySnapshotEvent,
    AssistantMessage,
    BaseEvent,
    DataSource,
    Interrupt,
    PartSource,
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
    TextPart,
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

from countermand.agents.chat.attachments import file_block
from countermand.agents.chat.client import read_newest_request
from countermand.agents.chat.session_state import AcceptedTurn, SendMessageRequest, TurnState, parse_turn_id, turn_id_of
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import KEEP_THE_REST, ApprovalRequest
from countermand.saga.model.types import JsonObject
from countermand.servers.access.failures import EXPECTED, describe
from countermand.servers.access.users import GRANTS, NotFound, Permission, RequestDenied
from countermand.servers.web import sessions
from countermand.servers.web.actions import ApprovalInput, answer, approve
from countermand.servers.web.endpoints import key_of
from countermand.servers.web.events import open_topic
from countermand.servers.web.sign_in import user_of
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import SagaView, StepView, as_json

ACTIVITY = "countermand.saga"
"""The type of the activity whose content is a ``SagaView``: it shows the undos, for which AG-UI has no events."""


class AgUiResumePayload(BaseModel):
    """What a client sends to resume after an interrupt."""

    approved: StrictBool
    reason: str = ""


class _InvalidRunInput(RequestDenied):
    """The input is not one that this agent can run."""

    status = 422


async def run_agent(call: RequestContext, given: RunAgentInput) -> Response:
    """Send the message or the decisions of a run, and stream its events."""
    run = AgUiRun(call, given)
    accepted = await run.begin()
    events = ({"data": event.model_dump_json(by_alias=True)} async for event in run.events(accepted))
    # The protocol's own client finds the end of an event only by these line ends.
    return EventSourceResponse(events, sep="\n")


@dataclass
class AgUiRun:
    """One run of the agent: its events, in order.

    Attributes:
        call: The request, whose user sends messages and decides approvals.
        given: The client's input.
    """

    call: RequestContext
    given: RunAgentInput
    _calls_sent: set[str] = field(default_factory=set[str])
    _results_sent: set[str] = field(default_factory=set[str])
    _decided_approvals: set[str] = field(default_factory=set[str])
    _answer_id: str = ""

    async def begin(self) -> AcceptedTurn:
        """Start or resume the turn. Raises ``CountermandError``."""
        if self.given.resume:
            return await self._resume(self.given.resume)
        return await self._say()

    async def events(self, accepted: AcceptedTurn) -> AsyncGenerator[BaseEvent]:
        """The events, from the start of the run until it has finished. The saga continues if no one reads them."""
        given = self.given
        yield RunStartedEvent(thread_id=given.thread_id, run_id=given.run_id, protocol_version=PROTOCOL_VERSION)
        told = self._read_client_messages(accepted)
        try:
            async for update in _follow(self.call, accepted, told):
                if isinstance(update, str):
                    for event in self._text_events(accepted, update):
                        yield event
                    continue

                steps = self._steps_by_call(update)
                for event in self._saga_events(update, steps):
                    yield event
                interrupts = self._interrupts(steps)
                if interrupts or not update.running:
                    if self._answer_id:
                        yield TextMessageEndEvent(message_id=self._answer_id)
                    outcome = _outcome(update, interrupts)
                    yield RunFinishedEvent(
                        thread_id=given.thread_id, run_id=given.run_id, outcome=outcome, usage=_usage(update)
                    )
                    return
        except EXPECTED as error:
            _, message = describe(error)
            yield RunErrorEvent(message=message, code=type(error).__name__)

    def _read_client_messages(self, accepted: AcceptedTurn) -> str:
        """Note the calls and results that the client has got before an interrupt, and return the turn's words."""
        told = ""
        for message in self.given.messages:
            if isinstance(message, AssistantMessage):
                self._calls_sent.update(call.id for call in message.tool_calls or ())
                if message.id.startswith(f"{accepted.saga_id}:"):
                    told += message.content or ""
            elif isinstance(message, ToolMessage):
                self._results_sent.add(message.tool_call_id)
        return told

    def _interrupts(self, steps: dict[str, StepView]) -> list[Interrupt]:
        """Return the approvals for which a saga waits. A view may be older than the decisions that resumed this run."""
        return [
            _interrupt(step.approval, call_id)
            for call_id, step in steps.items()
            if step.approval and step.approval.id not in self._decided_approvals
        ]

    async def _say(self) -> AcceptedTurn:
        """Send the client's last user message. The session has the earlier ones already."""
        content = next((each.content for each in reversed(self.given.messages) if isinstance(each, UserMessage)), "")
        parts = [TextPart(text=content)] if isinstance(content, str) else content
        text = "\n".join(part.text for part in parts if isinstance(part, TextPart))
        if not text.strip():
            raise _InvalidRunInput("the last user message must have a text")

        files = tuple(_attachment(part.source) for part in parts if not isinstance(part, TextPart))
        message = SendMessageRequest(text=text, attachments=files, by=self.call.user.name)
        # A client that repeats a run sends the same id, so its message runs only once.
        key = key_of(self.call, default=self.given.run_id)
        chat = await sessions.chat_of(self.call, self.given.thread_id)
        return await chat.say(message, key)

    async def _resume(self, entries: list[ResumeEntry]) -> AcceptedTurn:
        """Apply the client's decisions, and return the turn to follow. All are checked before the first is applied."""
        decisions = [_decision(entry) for entry in entries]
        is_approver = Permission.APPROVE in GRANTS[self.call.user.role]
        permission, decide = (Permission.APPROVE, approve) if is_approver else (Permission.CHAT, answer)
        for decision in decisions:
            await decision.check(self.call, permission)
        turns = [await _own_turn(self.call, decision.saga) for decision in decisions]
        for decision in decisions:
            await decide(self.call, decision)
            self._decided_approvals.add(decision.id)
        # A run's interrupts are all of one turn. ``_own_turn`` is still called for each, to check its owner.
        return turns[-1]

    def _text_events(self, accepted: AcceptedTurn, words: str) -> Iterator[BaseEvent]:
        """Yield the next words of the answer. The first words also start its message."""
        if not self._answer_id:
            self._answer_id = f"{accepted.saga_id}:{self.given.run_id}"
            yield TextMessageStartEvent(message_id=self._answer_id, role="assistant")
        yield TextMessageContentEvent(message_id=self._answer_id, delta=words)

    def _steps_by_call(self, saga: SagaView) -> dict[str, StepView]:
        """Return the steps that can be told, by the ids of their tool calls.

        An id is made of the call's tool and arguments. A number would not do: while a call waits for its approval, it
        is no step yet, and another call may get the number at which it is shown.
        """
        steps: dict[str, StepView] = {}
        repeats = Counter[str]()
        for step in saga.steps:
            if step.started or step.approval:
                digest = hashlib.sha256(json.dumps(step.args, sort_keys=True).encode()).hexdigest()[:12]
                call = f"{saga.transaction}:{step.tool}:{digest}"
                repeats[call] += 1
                steps[f"{call}:{repeats[call]}"] = step
        if saga.running:
            return steps

        # No history has the arguments of a call that was never made, such as one that its approver has rejected.
        for step in saga.steps:
            if step.outcome and not step.started:
                of_tool = f"{saga.transaction}:{step.tool}:"
                announced = [each for each in self._calls_sent - steps.keys() if each.startswith(of_tool)]
                steps[min(announced, default=f"{of_tool}{step.no}")] = step
        return steps

    def _saga_events(self, saga: SagaView, steps: dict[str, StepView]) -> Iterator[BaseEvent]:
        """Yield the events for a saga's new state: new calls and results, and a snapshot."""
        for call_id, step in steps.items():
            yield from self._step_events(call_id, step)
        if not saga.running:
            # A client would take a call without a result, such as a withdrawn one, for a tool that it has to run.
            for call_id in sorted(self._calls_sent - self._results_sent - steps.keys()):
                if call_id.startswith(f"{saga.transaction}:"):
                    yield _result(call_id, "no result")
        if saga.steps:
            yield ActivitySnapshotEvent(
                message_id=f"{saga.id}:saga", activity_type=ACTIVITY, content=saga.model_dump(mode="json"), replace=True
            )

    def _step_events(self, call_id: str, step: StepView) -> Iterator[BaseEvent]:
        """Yield a step's call and its result, each only once."""
        if call_id not in self._calls_sent:
            self._calls_sent.add(call_id)
            yield ToolCallStartEvent(tool_call_id=call_id, tool_call_name=step.tool)
            yield ToolCallArgsEvent(tool_call_id=call_id, delta=json.dumps(step.args))
            yield ToolCallEndEvent(tool_call_id=call_id)
        if step.outcome is not None and call_id not in self._results_sent:
            self._results_sent.add(call_id)
            # A customer gets no result, and a call that was refused, or whose outcome is unknown, has none.
            content = json.dumps(step.result) if step.result else f"{step.outcome}: {step.message}".removesuffix(": ")
            yield _result(call_id, content)


def _result(call_id: str, content: str) -> ToolCallResultEvent:
    return ToolCallResultEvent(message_id=f"{call_id}:result", tool_call_id=call_id, content=content)


def _attachment(source: PartSource) -> JsonObject:
    """Convert a file of a message. One that is only named is rejected: the server fetches nothing for its clients."""
    if not isinstance(source, DataSource):
        raise _InvalidRunInput(f"a message's file has the source {source.type!r}: send its content, as 'data'")
    try:
        name = f"attachment{mimetypes.guess_extension(source.mime_type.partition(';')[0]) or ''}"
        return file_block(name, b64decode(source.value, validate=True))
    except CountermandError, ValueError:
        raise _InvalidRunInput(
            f"a message's file of the type {source.mime_type!r} can't be read: send a common type in base64, and "
            "a text in UTF-8"
        ) from None


async def _follow(call: RequestContext, accepted: AcceptedTurn, streamed: str) -> AsyncGenerator[SagaView | str]:
    """Yield the turn's saga whenever it changes, and its words after ``streamed``. The last item is the ended saga."""
    session = accepted.saga_id.rpartition("/")[0]
    sources = {"turns": await open_topic(call, f"session:{session}")}
    announced: set[str] = set()
    check_user = partial(user_of, call.site, call.request)
    async for change in call.site.topics.follow(sources, expires=call.user.expires, check=check_user):
        value = json.loads(change.value)
        if change.key == f"words/{accepted.saga_id}":
            # The value has all words so far. After a reconnection to Redis it begins again, and is skipped until it
            # has caught up.
            if value.startswith(streamed) and value != streamed:
                yield value.removeprefix(streamed)
                streamed = value
        elif change.key == f"turn/{accepted.turn}":
            view = SagaView.model_validate(value)
            # A pending step with a URL waits for the user to act there, so the answer has to mention it.
            user_actions = {str(step.pending) for step in view.steps if step.pending and step.pending.url}
            for action in user_actions - announced:
                announced.add(action)
                yield f"{action}\n\n"
            if view.running:
                yield view
                continue

            if rest := _not_yet_streamed(view.text, streamed):
                yield rest
            yield view
            return


def _not_yet_streamed(answer: str, streamed: str) -> str:
    """Return what the client still lacks of a turn's final answer.

    The stream may lag behind: after "It is bo", the rest of "It is booked." is "oked.". Or the answer may be another
    text altogether, such as a rollback report, which is never streamed. It then follows as a new paragraph.
    """
    for overlap in range(len(answer), 0, -1):
        if streamed.endswith(answer[:overlap]):
            return answer[overlap:]
    return f"\n\n{answer}" if streamed else answer


async def _own_turn(call: RequestContext, saga_id: str) -> AcceptedTurn:
    """The turn to follow for a saga: its own, or for a saga that spans messages, the newest of them.

    Its state is always ``RUNNING``, even if that turn has ended.

    Raises:
        NotFound: The saga is not in one of the user's conversations.
    """
    found = parse_turn_id(saga_id)
    if found is None:
        raise NotFound(f"turn {saga_id!r}")
    session, number = found
    await sessions.find(call, session, Permission.CHAT, must_exist=True)
    newest = await read_newest_request(call.site.client, session)
    if newest and newest.saga_id == saga_id:
        number = newest.turn
    turn_id = turn_id_of(session, number)
    return AcceptedTurn(turn=number, saga_id=turn_id, turn_id=turn_id, state=TurnState.RUNNING)


def _decision(entry: ResumeEntry) -> ApprovalInput:
    """Convert a client's resume value to an approval decision. A cancelled interrupt counts as a refusal."""
    approval, _, digest = entry.interrupt_id.rpartition("@")
    answer = (
        AgUiResumePayload.model_validate(entry.payload)
        if entry.status == "resolved"
        else AgUiResumePayload(approved=False)
    )
    return ApprovalInput(id=approval, digest=digest, granted=answer.approved, reason=answer.reason)


def _outcome(
    saga: SagaView, interrupts: list[Interrupt]
) -> RunFinishedInterruptOutcome | RunFinishedCancelledOutcome | RunFinishedSuccessOutcome:
    if interrupts:
        return RunFinishedInterruptOutcome(interrupts=interrupts)
    return RunFinishedCancelledOutcome() if saga.cancelled else RunFinishedSuccessOutcome()


def _interrupt(request: ApprovalRequest, call_id: str) -> Interrupt:
    """Convert an approval request to an interrupt. Its id has the call's digest, so an answer fits only this call."""
    cost = f" It costs {request.cost}." if request.cost else ""
    call = f"{request.agent or 'The saga'} wants to call {request.tool}.{cost} Undo: {request.undo}"
    return Interrupt(
        id=f"{request.id}@{request.digest}",
        reason="approval",
        message=str(request.args["question"]) if request.rule == KEEP_THE_REST else call,
        tool_call_id=call_id,
        response_schema=AgUiResumePayload.model_json_schema(),
        expires_at=request.expires.isoformat(),
        metadata={"request": as_json(request)},
    )


def _usage(saga: SagaView) -> list[TokenUsage] | None:
    if saga.usage is None or not saga.usage.input_tokens:
        return None
    return [TokenUsage(input_tokens=saga.usage.input_tokens, output_tokens=saga.usage.output_tokens)]
