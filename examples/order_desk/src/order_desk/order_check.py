"""Compares an order with the quote that its customer has confirmed.

The policy's ``all_or_none`` compares only the names of tools. One load balancer instead of two would satisfy it.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, override

from langchain.agents.middleware import AgentMiddleware
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolCall, ToolMessage
from langgraph.prebuilt.tool_node import ToolCallRequest

from order_desk.inventory import Quote
from order_desk.stub.words import confirms

_FINAL_STEPS = {"capture_payment", "send_confirmation"}


class QuoteCheckMiddleware(AgentMiddleware[Any, Any, Any]):
    """Refuses to charge for an order, or to confirm it, if it differs from its quote. The saga then rolls back.

    ``wrap(check=...)`` would come too late: it runs after the confirmation, which can't be undone.
    """

    @override
    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Any]) -> Any:
        return _refusal_of(request) or handler(request)

    @override
    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Any]]
    ) -> Any:
        return _refusal_of(request) or await handler(request)


def has_confirmed_quote(messages: Sequence[AnyMessage]) -> bool:
    """Whether the customer's last message is a plain yes, and the last quote came before it."""
    earlier, turn = split_at_last_message(messages)
    is_yes = bool(turn) and confirms(turn[0].text)
    return is_yes and bool(_quotes_in(earlier)) and not _quotes_in(turn)


def _refusal_of(request: ToolCallRequest) -> ToolMessage | None:
    call = request.tool_call
    difference = _difference_from_quote(request.state["messages"], call) if call["name"] in _FINAL_STEPS else None
    if difference is None:
        return None
    return ToolMessage(f"not run: {difference}", name=call["name"], tool_call_id=call["id"], status="error")


def _difference_from_quote(messages: Sequence[AnyMessage], next_call: ToolCall) -> str | None:
    """Say how the calls of this turn differ from the last quote; None if they don't."""
    quotes = _quotes_in(messages)
    if not quotes:
        return "the conversation has no quote to compare the order with"
    quote = quotes[-1]
    _, turn = split_at_last_message(messages)
    made = _successful_calls(turn)

    if any(call["args"].get("quote_id", quote.quote_id) != quote.quote_id for call in [*made, next_call]):
        return f"a step is for another quote than {quote.quote_id}"
    ordered = {
        "reserve_stock": 1,
        "provision_cluster": 1,
        "create_load_balancer": quote.order.load_balancers,
        "register_domain_route": 1,
    }
    for tool, wanted in ordered.items():
        count = sum(call["name"] == tool for call in made)
        if count != wanted:
            return f"the quote needs {wanted} of {tool}, and the order has {count}"

    route = next(call["args"] for call in made if call["name"] == "register_domain_route")
    if route["hostname"].lower() != quote.order.hostname:
        return f"the quote is for {quote.order.hostname}, and the route for {route['hostname']}"
    if len(set(route["load_balancer_ids"])) != quote.order.load_balancers:
        return "the route leaves out a load balancer"
    return None


def split_at_last_message(messages: Sequence[AnyMessage]) -> tuple[Sequence[AnyMessage], Sequence[AnyMessage]]:
    """Return the messages before the customer's last one, and the messages from that one on."""
    start = max((place for place, message in enumerate(messages) if isinstance(message, HumanMessage)), default=0)
    return messages[:start], messages[start:]


def _results_in(messages: Sequence[AnyMessage]) -> list[ToolMessage]:
    return [message for message in messages if isinstance(message, ToolMessage) and message.status == "success"]


def _quotes_in(messages: Sequence[AnyMessage]) -> list[Quote]:
    quoted = [result for result in _results_in(messages) if result.name == "quote_order"]
    return [Quote.model_validate(json.loads(result.text)) for result in quoted]


def _successful_calls(messages: Sequence[AnyMessage]) -> list[ToolCall]:
    succeeded = {result.tool_call_id for result in _results_in(messages)}
    answers = [message for message in messages if isinstance(message, AIMessage)]
    return [call for answer in answers for call in answer.tool_calls if call["id"] in succeeded]
