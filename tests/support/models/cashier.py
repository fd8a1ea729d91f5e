"""The model ``cashier``: the stub, but an order is only its payment, which takes less than half the calls."""

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.messages.tool import tool_call
from typing_extensions import override

from countermand.agents.team.team import Team
from countermand.agents.packs import Pack
from order_desk.stub.desk import read_conversation
from order_desk.stub.model import StubModel
from order_desk.stub.order_steps import STEPS
from order_desk.teams import ORDER_TEAM


class Cashier(StubModel):
    """Quotes, asks and aborts as the stub does; then authorizes, captures and commits."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        state = read_conversation(messages, {tool["function"]["name"]: "" for tool in self.offered})
        if isinstance(state.last, ToolMessage) and state.last.name == "commit" and not state.error:
            return AIMessage("Paid.")
        answer = super().answer(messages)
        if state.quote is None or not any(call["name"] in STEPS for call in answer.tool_calls):
            return answer
        name = next(name for name in ("authorize_payment", "capture_payment", "commit") if name not in state.results)
        (args,) = STEPS[name].calls(state, state.quote)
        return AIMessage("", tool_calls=[tool_call(name=name, args=args, id=f"cashier-{len(messages)}")])


PARTIAL_ORDERS = Team(agents=ORDER_TEAM.agents)
"""The demo's agent, but it may commit a part of an order, which keeps tests short."""

MODELS = Pack(models={"cashier": lambda _persona: Cashier()})
