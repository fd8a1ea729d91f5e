"""``ReminderMiddleware``: gives an agent that stops halfway through an order another try.

Small models often announce their next step instead of taking it. The saga would then undo all their work::

    model       reserve_stock(...)
    model       "Billing will now take your payment."       dropped
    reminder    "... Call transfer_to_billing now ..."      dropped
    model       transfer_to_billing()

Neither the premature answer nor the reminder stays in the conversation: a model that reads them later imitates them.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, cast, override

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ModelRequest, ModelResponse
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from langchain_core.tools import BaseTool

from countermand import abort_transaction
from order_desk.handoffs import HANDOFF_DESTINATION, HANDOFF_TOOLS
from order_desk.turns import hidden_from_stream, split_at_last_message

_Request = ModelRequest[Any]
_Response = ModelResponse[Any]

_MAX_REMINDERS = 3
"""The most reminders between two successful steps."""

_REMINDERS = "reminders"
"""The entry of an answer's metadata with the number of reminders that it took, so that a resumed run counts them."""


class ReminderMiddleware(AgentMiddleware[Any, Any, Any]):
    """Tells an agent which call or handoff is missing, if it answers while an order is incomplete.

    There is no reminder before the first step, or after a refusal, a rejection or an abort. An answer that may get a
    reminder is not streamed word by word. Put this middleware before ``TurnMiddleware``, which has to see it.

    Args:
        steps: The tools that an order needs, in order.
        is_confirmed: Gets the conversation and the runtime context, and returns whether the customer has confirmed the
            order. Otherwise an answer such as "Shall I charge your card?" is left alone.
    """

    def __init__(self, steps: Sequence[str], *, is_confirmed: Callable[[Sequence[AnyMessage], object], bool]) -> None:
        self._steps = steps
        self._is_confirmed = is_confirmed

    @override
    def wrap_model_call(self, request: _Request, handler: Callable[[_Request], _Response]) -> _Response:
        attempts = self._attempts_for(request)
        if attempts is None:
            return handler(request)
        with hidden_from_stream():
            response = handler(request)
            while retry := attempts.retry_after(response):
                response = handler(retry)
        return attempts.marked(response)

    @override
    async def awrap_model_call(
        self, request: _Request, handler: Callable[[_Request], Awaitable[_Response]]
    ) -> _Response:
        attempts = self._attempts_for(request)
        if attempts is None:
            return await handler(request)
        with hidden_from_stream():
            response = await handler(request)
            while retry := attempts.retry_after(response):
                response = await handler(retry)
        return attempts.marked(response)

    def _attempts_for(self, request: _Request) -> _ModelAttempts | None:
        """Prepare the reminders for a model call; None if any answer to it has to be accepted."""
        messages: list[AnyMessage] = request.state["messages"]
        missing = _missing_step(messages, self._steps)
        reminder = _reminder_of(missing, request) if missing else None
        if reminder is None or not self._is_confirmed(messages, request.runtime.context):
            return None
        allowed = _MAX_REMINDERS - _reminders_since_progress(messages, self._steps)
        return _ModelAttempts(request, reminder, allowed) if allowed > 0 else None


class _ModelAttempts:
    """The attempts to get one acceptable response from a model."""

    def __init__(self, request: _Request, reminder: str, max_reminders: int) -> None:
        self._request = request
        self._reminder = HumanMessage(reminder)
        self._max_reminders = max_reminders
        self._reminders = 0

    def retry_after(self, response: _Response) -> _Request | None:
        """Return the request with a reminder if a response is premature, and None if it is to be kept."""
        answer = cast("AIMessage", response.result[0])
        if answer.tool_calls or not _has_ended_normally(answer) or self._reminders == self._max_reminders:
            return None
        self._reminders += 1
        return self._request.override(messages=[*self._request.messages, answer, self._reminder])

    def marked(self, response: _Response) -> _Response:
        """Store the number of reminders in the response."""
        if self._reminders:
            response.result[0].response_metadata[_REMINDERS] = self._reminders
        return response


def _has_ended_normally(answer: AIMessage) -> bool:
    """Whether an answer is neither empty, truncated nor filtered. A reminder would not help with those."""
    # The first is LangChain's word for every hosted provider's reason. Ollama's client has only its own.
    fields = ("normalized_finish_reason", "finish_reason", "done_reason")
    reason = next(filter(None, map(answer.response_metadata.get, fields)), "stop")
    return bool(answer.text.strip()) and reason == "stop"


def _missing_step(messages: Sequence[AnyMessage], steps: Sequence[str]) -> str | None:
    """The first step that this turn's order lacks; None if the order is complete, has not begun, or has failed."""
    _, turn = split_at_last_message(messages)
    last_status = {message.name: message.status for message in turn if isinstance(message, ToolMessage)}
    statuses_of_steps = {last_status[step] for step in steps if step in last_status}
    if statuses_of_steps != {"success"} or abort_transaction.name in last_status:
        return None
    return next((step for step in steps if step not in last_status), None)


def _reminder_of(missing: str, request: _Request) -> str | None:
    """Word the reminder of a missing step; None if the agent can't reach that step."""
    tools = [tool for tool in request.tools if isinstance(tool, BaseTool)]
    # Models follow a reminder that names one tool, and ignore a list of all that are missing.
    next_calls = _calls_towards(missing, tools)
    if not next_calls:
        return None

    call = " or ".join(next_calls)
    can_abort = any(tool.name == abort_transaction.name for tool in tools)
    otherwise = f", or {abort_transaction.name} if the task can't be completed" if can_abort else ""
    return (
        f"The task is not complete: {missing} has not been called. Call {call} now{otherwise}. "
        "Answer only with a tool call."
    )


def _calls_towards(missing: str, tools: Sequence[BaseTool]) -> list[str]:
    """Name the agent's tools that lead to a missing call: that tool itself, or else the handoffs that may reach it."""
    if any(tool.name == missing for tool in tools):
        return [missing]
    handoffs = {tool.name: tool.metadata for tool in tools if tool.metadata and HANDOFF_DESTINATION in tool.metadata}
    to_owner = [name for name, metadata in handoffs.items() if missing in metadata.get(HANDOFF_TOOLS, ())]
    return to_owner or list(handoffs)


def _reminders_since_progress(messages: Sequence[AnyMessage], steps: Collection[str]) -> int:
    """Count the reminders since the user's last message, or since the last successful step."""
    reminders = 0
    for message in reversed(messages):
        is_progress = isinstance(message, ToolMessage) and message.name in steps and message.status == "success"
        if is_progress or isinstance(message, HumanMessage):
            break
        reminders += message.response_metadata.get(_REMINDERS, 0)
    return reminders
