"""``ReminderMiddleware``: gives an agent that stops halfway through an ``all_or_none`` group another try.

Small models often announce their next step instead of taking it. The saga would then undo all their work::

    model       reserve_stock(...)
    model       "Billing will now take your payment."       dropped
    reminder    "... Call transfer_to_billing now ..."      dropped
    model       transfer_to_billing()

Neither the premature answer nor the reminder stays in the conversation: a model that reads them later imitates them.
"""

from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from typing import Any, cast

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ModelRequest, ModelResponse
from langchain_core.callbacks import CallbackManager
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from langchain_core.runnables import ensure_config, patch_config
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tools import BaseTool
from langgraph.constants import TAG_NOSTREAM
from typing_extensions import override

from countermand.agents.langgraph.builtin_tools import abort_transaction
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.deduplication.refused_calls import unresolved_refusals
from countermand.agents.langgraph.graph_tools import HANDOFF_DESTINATION
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.messages import NoticeKind, as_notice, reminders_before, with_reminders
from countermand.agents.middleware.handoffs import HANDOFF_TOOLS
from countermand.agents.middleware.turn_context import TurnContext
from countermand.agents.models.finish_reasons import why_incomplete
from countermand.saga.model.policy import Policy
from countermand.saga.model.toolset import bound
from countermand.saga.policy.limits import missing_calls
from countermand.tools.adapters.saga_tool import current_scope

_Request = ModelRequest[Any]
_Response = ModelResponse[Any]


class ReminderMiddleware(AgentMiddleware[Any, Any, Any]):
    """Tells an agent which call or handoff is missing, if it answers while a group of ``all_or_none`` is incomplete.

    There is no reminder before the group's first call, after a refusal, a rejection or an abort, or while the saga
    stays open for the next message. Approvals apply as always. Each reminder is a model call: it counts against
    ``max_model_calls``, and is in the audit log. An answer that may get a reminder is not streamed
    word by word. Put this middleware last.

    Args:
        is_confirmed: Gets the conversation, and returns whether the user has asked for the whole group. Otherwise an
            answer such as "Shall I charge your card?" is left alone. ``TurnContext.confirmed`` counts too.
        max_reminders: The most reminders between two successful calls of the group.

    Example::

        reminders = ReminderMiddleware(is_confirmed=lambda messages: True)  # The request itself is the order.
        agent = create_agent(model, [book_flight], middleware=[reminders])
        agent = sagas.wrap(agent, policy=Policy(all_or_none=(("book_flight", "charge_card"),)))
    """

    def __init__(self, *, is_confirmed: Callable[[Sequence[AnyMessage]], bool], max_reminders: int = 3) -> None:
        if max_reminders < 1:
            raise ValueError(f"max_reminders is {max_reminders!r}: pass 1 or more")
        self._is_confirmed = is_confirmed
        self._max_reminders = max_reminders

    @override
    def wrap_model_call(self, request: _Request, handler: Callable[[_Request], _Response]) -> _Response:
        attempts = self._attempts_for(request)
        if attempts is None:
            return handler(request)
        with _hidden_from_stream():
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
        with _hidden_from_stream():
            response = await handler(request)
            while retry := attempts.retry_after(response):
                response = await handler(retry)
        return attempts.marked(response)

    def _attempts_for(self, request: _Request) -> "_ModelAttempts | None":
        """Prepare the reminders for a model call; None if any answer to it has to be accepted."""
        scope = current_scope()
        if not isinstance(scope, CallScope):
            return None
        transaction = scope.transaction
        reminder = _reminder_for(request, transaction)
        if reminder is None:
            return None

        messages: list[AnyMessage] = request.state["messages"]
        context: object = request.runtime.context
        is_confirmed_in_advance = isinstance(context, TurnContext) and context.confirmed
        if not (is_confirmed_in_advance or self._is_confirmed(messages)):
            return None
        grouped = {tool for group in _policy_of(transaction).all_or_none for tool in group}
        allowed = self._max_reminders - _reminders_since_progress(messages, grouped)
        return _ModelAttempts(request, transaction, allowed) if allowed > 0 else None


class _ModelAttempts:
    """The attempts to get one acceptable response from a model."""

    def __init__(self, request: _Request, transaction: Transaction, max_reminders: int) -> None:
        self._request = request
        self._transaction = transaction
        self._max_reminders = max_reminders
        self._reminders = 0

    def retry_after(self, response: _Response) -> _Request | None:
        """Return the request with a reminder if a response is premature, and None if it is to be kept."""
        answer = response.result[0]
        # A reminder does not help if the response was truncated, filtered or declined.
        is_plain_answer = isinstance(answer, AIMessage) and not answer.tool_calls and not why_incomplete(answer)
        if not is_plain_answer or self._reminders == self._max_reminders:
            return None
        # A parallel branch may have made the call, or have been refused, while the model was answering.
        reminder = _reminder_for(self._request, self._transaction)
        if reminder is None:
            return None

        self._reminders += 1
        self._transaction.model_calls += 1
        premature = with_reminders(cast("AIMessage", answer), self._reminders - 1)
        notice = as_notice(HumanMessage(reminder), NoticeKind.REMINDER)
        return self._request.override(messages=[*self._request.messages, premature, notice])

    def marked(self, response: _Response) -> _Response:
        """Store the number of reminders in the response, so that a resumed run counts them too."""
        answer = response.result[0]
        if self._reminders and isinstance(answer, AIMessage):
            response.result[0] = with_reminders(answer, self._reminders)
        return response


def _policy_of(transaction: Transaction) -> Policy:
    return transaction.options.policy or Policy()


def _reminder_for(request: _Request, transaction: Transaction) -> str | None:
    """Word the reminder for an agent that answers now; None if it may answer, or can't complete the group."""
    call_log = transaction.call_log
    is_stopped = (
        call_log.requested_outcome.is_rollback or transaction.state.failure or unresolved_refusals(call_log.records)
    )
    if is_stopped or transaction.next_deadline():
        return None

    made = {record.tool for record in call_log.records if record.done or record.running}
    missing = missing_calls(_policy_of(transaction), made | set(transaction.inherited_spending.tools))
    tools = [tool for tool in request.tools if isinstance(tool, BaseTool)]
    # Models follow a reminder that names one tool, and ignore a list of all that are missing.
    next_calls = _calls_towards(missing[0], tools) if missing else []
    if not next_calls:
        return None

    call = " or ".join(next_calls)
    can_abort = any(tool.name == abort_transaction.name for tool in tools)
    otherwise = f", or {abort_transaction.name} if the task can't be completed" if can_abort else ""
    return (
        f"The task is not complete: {missing[0]} has not been called. Call {call} now{otherwise}. "
        "Answer only with a tool call."
    )


def _calls_towards(missing: str, tools: Sequence[BaseTool]) -> list[str]:
    """Name the agent's tools that lead to a missing call: that tool itself, or else the handoffs that may reach it."""
    if any(tool.name == missing for tool in tools):
        return [missing]
    handoffs = {tool.name: tool.metadata for tool in tools if tool.metadata and HANDOFF_DESTINATION in tool.metadata}
    to_owner = [name for name, metadata in handoffs.items() if missing in metadata.get(HANDOFF_TOOLS, ())]
    return to_owner or list(handoffs)


def _reminders_since_progress(messages: Sequence[AnyMessage], grouped: Collection[str]) -> int:
    """Count the reminders since the user's last message, or since the last successful call of a group's tool."""
    reminders = 0
    for message in reversed(messages):
        is_progress = isinstance(message, ToolMessage) and message.name in grouped and message.status == "success"
        if is_progress or isinstance(message, HumanMessage):
            break
        reminders += reminders_before(message)
    return reminders


@contextmanager
def _hidden_from_stream() -> Generator[None]:
    """Keep the body's model calls out of the ``messages`` stream. LangGraph sends the answer that the node returns."""
    config = ensure_config()
    # The callbacks carry the tag, because a model that is bound with tags of its own replaces those of the config.
    callbacks = CallbackManager.configure(config.get("callbacks"), inheritable_tags=[TAG_NOSTREAM])
    with bound(var_child_runnable_config, patch_config(config, callbacks=callbacks)):
        yield
