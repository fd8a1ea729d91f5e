"""A customer for tests of the stub model, with tools that return sample results."""

from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, SystemMessage, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel, JsonValue, ValidationError

from countermand.agents.messages import NoticeKind, as_notice, refusal_message
from countermand.agents.middleware.turn_middleware import CONFIRMED
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.calls import describe_invalid_arguments
from countermand.tools.builtin.toolset import RevokeTransactionResult
from countermand.tools.loading import load_tools
from order_desk.cloud import Cluster, LoadBalancer
from order_desk.dns import DomainRoute
from order_desk.inventory import Quote, QuoteLine, QuoteOrder, Reservation
from order_desk.mail import SentMail
from order_desk.payments import Payment
from order_desk.stub.model import StubModel
from tests.support.models.desks import ORDER_INSTRUCTIONS, ORDER_TOOLS

Call = tuple[str, dict[str, JsonValue]]

_TOOLS = load_tools("")


@dataclass
class Turn:
    """The stub's reaction to a message: its tool calls, grouped by model message, and its final text."""

    calls: list[list[Call]]
    text: str

    @property
    def quoted(self) -> list[QuoteOrder]:
        """The orders that the stub quoted."""
        return [QuoteOrder.model_validate(args) for name, args in chain(*self.calls) if name == "quote_order"]

    @property
    def tools(self) -> list[list[str]]:
        """The names of the called tools."""
        return [[name for name, _ in calls] for calls in self.calls]


@dataclass
class StubCustomer:
    """A customer in a conversation with the stub. ``refuse`` maps tools that refuse to their reasons."""

    persona: str = "order"
    confirmed: bool = False
    offered: tuple[str, ...] = (*ORDER_TOOLS, "abort_transaction")
    refuse: dict[str, str] = field(default_factory=dict)
    messages: list[BaseMessage] = field(default_factory=list)
    _numbers: count[int] = field(default_factory=lambda: count(1))
    _quotes: dict[str, QuoteOrder] = field(default_factory=dict)

    def __post_init__(self) -> None:
        told = ORDER_INSTRUCTIONS + (f"\n{CONFIRMED}\n" if self.confirmed else "")
        self.messages.insert(0, SystemMessage(told))
        named: list[JsonObject] = [{"type": "function", "function": {"name": name}} for name in self.offered]
        self.model = StubModel(persona=self.persona).bind_tools(named)

    def think(self, messages: list[BaseMessage]) -> AIMessage:
        """Return the stub's next message in a conversation."""
        return self.model.invoke(messages)

    def say(self, text: str, *, thoughts: int = 20) -> Turn:
        """Send a message and run the turn to completion, for at most ``thoughts`` model messages."""
        self.messages.append(HumanMessage(text))
        calls: list[list[Call]] = []
        for _ in range(thoughts):
            message = self.think(self.messages)
            self.messages.append(message)
            if not message.tool_calls:
                return Turn(calls, message.text)
            calls.append([(call["name"], call["args"]) for call in message.tool_calls])
            if message.tool_calls[0]["name"] == "abort_transaction":
                return Turn(calls, self._rolled_back(message, str(message.tool_calls[0]["args"]["reason"])))
            self.messages += [self._answered(call) for call in message.tool_calls]
        return Turn(calls, "")

    def _rolled_back(self, message: AIMessage, reason: str) -> str:
        self.messages += [refusal_message(call, "the transaction was rolled back") for call in message.tool_calls]
        self.messages.append(
            as_notice(AIMessage(f"Rolled back: {reason}. Nothing remains in effect."), NoticeKind.ROLLBACK)
        )
        return self.messages[-1].text

    def _answered(self, call: ModelCall) -> ToolMessage:
        name = call["name"]
        if name in self.refuse:
            return refusal_message(call, self.refuse[name])
        try:
            args = _TOOLS[name].args.model_validate(call["args"])
        except ValidationError as error:
            return refusal_message(call, describe_invalid_arguments(error))
        result = self._result(name, dict(args), next(self._numbers))
        return ToolMessage(result.model_dump_json(), name=name, tool_call_id=call["id"])

    def _result(self, name: str, args: dict[str, Any], no: int) -> BaseModel:  # noqa: PLR0911 - one for each tool
        price = Money(amount=18500, currency="usd")
        match name:
            case "quote_order":
                order = QuoteOrder.model_validate(args)
                self._quotes[f"quo_{no}"] = order
                line = QuoteLine(item=f"{order.plan} environment", quantity=order.quantity, price=price)
                return Quote(quote_id=f"quo_{no}", order=order, lines=(line,), total=price)
            case "reserve_stock":
                order = self._quotes[args["quote_id"]]
                return Reservation(reservation_id=f"res_{no}", plan=order.plan, quantity=order.quantity)
            case "authorize_payment" | "capture_payment":
                return Payment(payment_id=f"pay_{no}", status="authorized", total=price)
            case "provision_cluster":
                return Cluster(cluster_id=f"clu_{no}", region=self._quotes[args["quote_id"]].region, status="ready")
            case "register_domain_route":
                return DomainRoute(
                    record_id=f"rec_{no}", hostname=args["hostname"], addresses=("192.0.2.1",), version=1
                )
            case "send_confirmation":
                return SentMail(mail_id=f"msg_{no}", to=self._quotes[args["quote_id"]].email)
            case "revoke_transaction":
                return RevokeTransactionResult(saga_id="s/t1", state=SagaState.COMPENSATED, left=())
            case _:
                return LoadBalancer(load_balancer_id=f"lb_{no}", cluster_id="clu", address="192.0.2.1")
