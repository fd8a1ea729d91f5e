# pyright: basic
"""Only the customer's own command orders or pays, whatever the model does."""

from collections.abc import Awaitable, Callable
from typing import Any, override

from langchain.agents.middleware import AgentMiddleware
from langchain_core.messages import ToolMessage
from langgraph.prebuilt.tool_node import ToolCallRequest

# ``check_out`` needs no command of its own: it takes the payment that ``pay_cart`` has made.
COMMANDS = {
    "pay_cart": "pay with {card}",
    "order_on_invoice": "order on invoice",
    "pay_invoice": "pay the invoice with {card}",
}


class CommandMiddleware(AgentMiddleware):
    """Refuses a call that costs money, unless its command is the last clause of the customer's message."""

    @override
    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Any]) -> Any:
        return _refusal_of(request) or handler(request)

    @override
    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Any]]
    ) -> Any:
        return _refusal_of(request) or await handler(request)


def _refusal_of(request: ToolCallRequest) -> ToolMessage | None:
    call = request.tool_call
    if call["name"] not in COMMANDS:
        return None
    command = COMMANDS[call["name"]].format(card=call["args"].get("card"))
    said = next(message.text for message in reversed(request.state["messages"]) if message.type == "human")
    if said.rpartition(",")[2].strip(" \n.!").lower() == command.lower():
        return None
    why = f"nothing is ordered or paid until the customer says '{command}'"
    return ToolMessage(why, name=call["name"], tool_call_id=call["id"], status="error")
