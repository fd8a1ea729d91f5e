"""Compares each step of an order with the quote that its customer has accepted.

The policy's ``all_or_none`` compares only the names of tools: one load balancer instead of two would satisfy it. And
``wrap(check=...)`` runs after the confirmation e-mail, which can't be undone.
"""

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any, cast

from langchain_core.messages import AIMessage, BaseMessage, ToolCall, ToolMessage

from order_desk.inventory import Quote
from order_desk.turns import split_at_last_message

# These two name the tools and arguments of both desks: ``agents`` and ``agent_real``.
_ONCE_PER_BALANCER = {"create_load_balancer", "balance_instances"}
_RESULT_FIELDS = {
    "cluster_id": "cluster_id",
    "load_balancer_ids": "load_balancer_id",
    "payment_id": "payment_id",
    "instance_ids": "instance_ids",
    "targets": "target",
}
"""By argument, the field of earlier results that it passes on. The policy would also allow an earlier order's ids."""


def difference_from_quote(
    call: ToolCall, quote: Quote, steps: Sequence[str], messages: Sequence[BaseMessage]
) -> str | None:
    """Say why a call is not the next of the ``steps`` that deliver a quote; None if it is."""
    _, turn = split_at_last_message(messages)
    place, answer = [(place, message) for place, message in enumerate(turn) if isinstance(message, AIMessage)][-1]
    done = [one for one in turn[:place] if isinstance(one, ToolMessage) and one.name in steps and one.status != "error"]
    made = Counter(result.name for result in done)
    wanted = {step: quote.order.load_balancers if step in _ONCE_PER_BALANCER else 1 for step in steps}

    tool = call["name"]
    if missing := [step for step in steps[: steps.index(tool)] if made[step] < wanted[step]]:
        return f"the quote needs {wanted[missing[0]]} of {missing[0]} first, and the order has {made[missing[0]]}"
    # The calls of one message run in parallel.
    if made[tool] + sum(other["name"] == tool for other in answer.tool_calls) > wanted[tool]:
        return f"the quote needs {wanted[tool]} of {tool}, and the order has {made[tool]}"
    return _wrong_argument(call["args"], quote, [json.loads(result.text) for result in done])


def _wrong_argument(args: dict[str, Any], quote: Quote, results: Sequence[dict[str, Any]]) -> str | None:
    for name, quoted in (("quote_id", quote.quote_id), ("hostname", quote.order.hostname)):
        if name in args and str(args[name]).lower() != quoted.lower():
            return f"the customer has accepted the {name} {quoted}"
    for name, field in _RESULT_FIELDS.items():
        returned = {value for result in results if field in result for value in _values(result[field])}
        if name in args and _values(args[name]) != returned:
            return f"{name} must be exactly what this order's steps have returned: {', '.join(sorted(returned))}"
    # Route 53 does not know whose records it has.
    return f"the host name {quote.order.hostname} is in use" if args.get("replaces") else None


def _values(given: object) -> set[str]:
    listed = cast("list[object]", given) if isinstance(given, list) else [given]
    return {json.dumps(value, sort_keys=True) for value in listed}
