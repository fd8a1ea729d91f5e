"""The model ``cashier``: the stub, but an order is only its payment, which takes less than half the calls."""

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.messages.tool import tool_call
from typing_extensions import override

from order_desk.stub.desk import read_conversation
from order_desk.stub.model import StubModel
from order_desk.stub.order_steps import STEPS


class Cashier(StubModel):
    """Quotes, asks and aborts as the stub does; then authorizes and captures."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        state = read_conversation(messages, {tool["function"]["name"]: "" for tool in self.offered})
        if isinstance(state.last, ToolMessage) and state.last.name == "capture_payment" and not state.error:
            return AIMessage("Paid.")
        answer = super().answer(messages)
        if state.quote is None or not any(call["name"] in STEPS for call in answer.tool_calls):
            return answer
        name = next(name for name in ("authorize_payment", "capture_payment") if name not in state.results)
        (args,) = STEPS[name].calls(state, state.quote)
        return AIMessage("", tool_calls=[tool_call(name=name, args=args, id=f"cashier-{len(messages)}")])
