"""``ConsentMiddleware``: nothing is ordered or cancelled without the customer's yes, whatever the model does.

An *offer* is the result of ``quote_order`` or of ``preview_revocation``::

    model       quote_order(...)
    model       "Here you are."         The graph adds the question, with what the tool has returned.
    customer    "yes"
    model       reserve_stock(...)      It runs, because it is a step of that quote.

An offer is open only while its question ends the last reply. So any other message closes it, and so does a rollback.
Nothing else is stored: all of this is read from the conversation.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, override

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ModelRequest, ModelResponse
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.messages.base import merge_content
from langgraph.prebuilt.tool_node import ToolCallRequest

from countermand.agents import RevocationPreview, TurnContext, preview_revocation, revoke_transaction
from order_desk.inventory import Quote, quote_order
from order_desk.order_check import difference_from_quote
from order_desk.turns import hidden_from_stream, split_at_last_message

type Offer = Quote | RevocationPreview

_Request = ModelRequest[Any]
_Response = ModelResponse[Any]

_OFFERS: dict[str | None, type[Offer]] = {quote_order.name: Quote, preview_revocation.name: RevocationPreview}

# Any other word may be a condition, as in "yes, but large". The customer is then asked again.
_YES = "yes|y|yep|yeah|sure|go ahead|do it|(looks|sounds) good|(i )?confirm"
_POLITE = "please|thanks|thank you|ok|okay|now"


def says_yes(text: str, kind: type[Offer]) -> bool:
    """Whether a message is a plain yes to an offer of this kind. "Cancel it" alone might mean the question."""
    if kind is Quote:
        yes, polite = f"{_YES}|(place|order) (it|the order)", f"{_POLITE}|the quote"
    else:
        yes, polite = _YES, f"{_POLITE}|cancel (it|the order|my order)"
    end = r"\b[\s,.!]*"
    return re.fullmatch(f"(({polite}){end})*({yes}){end}(({yes}|{polite}){end})*", text.strip().lower()) is not None


def question(offer: Offer) -> str:
    """All that the customer agrees to with a yes."""
    if isinstance(offer, RevocationPreview):
        stays = f" This can't be undone: {'; '.join(offer.stays)}." if offer.stays else ""
        return f"This will be cancelled: {'; '.join(offer.undoes)}.{stays}\nSay yes to cancel it, or no to keep it."
    lines = "\n".join(f"- {line.quantity} x {line.item}: {line.price}" for line in offer.lines)
    return (
        f"{offer.order.summary()}:\n{lines}\n\nTotal: {offer.total}.\n"
        f"It will run at {offer.order.hostname}, and the confirmation goes to {offer.order.email}.\n"
        "Say yes to place the order. If any step fails, everything is undone."
    )


def open_offer(messages: Sequence[BaseMessage]) -> Offer | None:
    """The offer that the customer's last message answers."""
    earlier, _ = split_at_last_message(messages)
    offer = _last_offer(earlier)
    return offer if offer and isinstance(earlier[-1], AIMessage) and _asks_about(earlier[-1], offer) else None


def accepted_offer(messages: Sequence[BaseMessage], *, in_advance: bool) -> Offer | None:
    """The offer that this turn may carry out. ``in_advance``, as for a batch's line, that is the turn's own."""
    _, turn = split_at_last_message(messages)
    if in_advance and (own := _last_offer(turn)):
        return own
    offer = open_offer(messages)
    return offer if offer and says_yes(turn[0].text, type(offer)) else None


def has_accepted_quote(messages: Sequence[BaseMessage], context: object) -> bool:
    """Whether a turn with this runtime context may place an order."""
    return isinstance(_accepted(messages, context), Quote)


class ConsentMiddleware(AgentMiddleware[Any, Any, Any]):
    """Asks the customer about each offer, and refuses every order and cancellation that they have not accepted.

    Args:
        steps: The tools that place an order, in order.
    """

    def __init__(self, steps: Sequence[str]) -> None:
        self._steps = steps

    @override
    def wrap_model_call(self, request: _Request, handler: Callable[[_Request], _Response]) -> _Response:
        if (offer := self._offer_to_ask_about(request)) is None:
            return handler(request)
        with hidden_from_stream():
            return _with_question(handler(request), offer)

    @override
    async def awrap_model_call(
        self, request: _Request, handler: Callable[[_Request], Awaitable[_Response]]
    ) -> _Response:
        if (offer := self._offer_to_ask_about(request)) is None:
            return await handler(request)
        with hidden_from_stream():
            return _with_question(await handler(request), offer)

    @override
    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Any]) -> Any:
        checked = self._checked(request)
        return checked if isinstance(checked, ToolMessage) else handler(checked)

    @override
    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Any]]
    ) -> Any:
        checked = self._checked(request)
        return checked if isinstance(checked, ToolMessage) else await handler(checked)

    def _offer_to_ask_about(self, request: _Request) -> Offer | None:
        """The last offer of this turn, unless it is accepted and the agents have begun to carry it out."""
        messages = request.state["messages"]
        _, turn = split_at_last_message(messages)
        offer = _last_offer(turn)
        has_begun = any(message.name in {*self._steps, revoke_transaction.name} for message in turn)
        return None if has_begun and offer == _accepted(messages, request.runtime.context) else offer

    def _checked(self, request: ToolCallRequest) -> ToolCallRequest | ToolMessage:
        """The call to make, or its refusal."""
        call, messages = request.tool_call, request.state["messages"]
        # LangChain itself refuses a tool that this agent does not have.
        if request.tool is None or call["name"] not in {*self._steps, revoke_transaction.name}:
            return request

        match _accepted(messages, request.runtime.context):
            case Quote() as quote if call["name"] in self._steps:
                why = difference_from_quote(call, quote, self._steps, messages)
            case RevocationPreview(saga_id=saga_id) if call["name"] == revoke_transaction.name:
                return request.override(tool_call={**call, "args": {"saga_id": saga_id}})
            case _:
                first = quote_order if call["name"] in self._steps else preview_revocation
                why = f"the customer has not said yes to this. Call {first.name}, answer, and wait for their yes"
        if why is None:
            return request
        return ToolMessage(f"not run: {why}", name=call["name"], tool_call_id=call["id"], status="error")


def _accepted(messages: Sequence[BaseMessage], context: object) -> Offer | None:
    return accepted_offer(messages, in_advance=isinstance(context, TurnContext) and context.confirmed)


def _last_offer(messages: Sequence[BaseMessage]) -> Offer | None:
    for message in reversed(messages):
        if isinstance(message, ToolMessage) and message.name in _OFFERS and message.status == "success":
            return _OFFERS[message.name].model_validate_json(message.text)
    return None


def _asks_about(reply: AIMessage, offer: Offer) -> bool:
    return reply.text.endswith(question(offer))


def _with_question(response: _Response, offer: Offer) -> _Response:
    """End an answer with the question, because the model may have left out the offer, or named another price."""
    answer = response.result[0]
    if isinstance(answer, AIMessage) and not answer.tool_calls and not _asks_about(answer, offer):
        text = f"\n\n{question(offer)}" if answer.text else question(offer)
        is_plain = isinstance(answer.content, str)
        answer.content = merge_content(answer.content, text if is_plain else [{"type": "text", "text": text}])
    return response
