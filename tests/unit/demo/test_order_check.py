"""A step must pass on exactly what its own order has made, and may replace nobody's records."""

import json

import pytest
from langchain_core.messages import AIMessage, HumanMessage, ToolCall, ToolMessage

from countermand import Money
from order_desk.inventory import Quote
from order_desk.order_check import difference_from_quote
from tests.support.models.worded_orders import order

QUOTE = Quote(quote_id="quo_1", order=order("small", "eu-west"), lines=(), total=Money(amount=6700, currency="usd"))
OWN, OTHER = ({"address": address, "zone_id": "Z1"} for address in ("own.example.net", "other.example.net"))


@pytest.mark.parametrize(
    ("changed", "copies", "refusal"),
    [
        ({}, 1, None),
        ({}, 2, "the quote needs 1 of route_host_name"),
        ({"replaces": [{"Name": "ada.example.dev."}]}, 1, "the host name ada.example.dev is in use"),
        ({"targets": [OTHER]}, 1, "targets must be exactly"),
        ({"targets": [OWN, OTHER]}, 1, "targets must be exactly"),
    ],
)
def test_a_route_is_compared_with_its_order(changed: dict[str, object], copies: int, refusal: str | None) -> None:
    args = {"hostname": "Ada.example.dev", "targets": [OWN], "replaces": []} | changed
    route = ToolCall(name="route_host_name", args=args, id="route")
    messages = [
        ToolMessage(json.dumps({"target": OTHER}), name="balance_instances", tool_call_id="earlier"),
        HumanMessage("yes"),
        ToolMessage(json.dumps({"target": OWN}), name="balance_instances", tool_call_id="own"),
        AIMessage("", tool_calls=[route] * copies),
    ]

    why = difference_from_quote(route, QUOTE, ("balance_instances", "route_host_name"), messages)

    assert why.startswith(refusal) if refusal else why is None
