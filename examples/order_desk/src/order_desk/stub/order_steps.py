"""The steps that place an order: what each one depends on, and how its calls are built."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from pydantic import JsonValue

from order_desk.inventory import Quote
from order_desk.stub.desk import Args, Desk


@dataclass(frozen=True)
class OrderStep:
    """A step: the tools that must have finished before it, and a function that builds its calls."""

    after: tuple[str, ...]
    calls: Callable[[Desk, Quote], list[Args]]


def steps_of(desk: Desk) -> Mapping[str, OrderStep]:
    """The steps for the tools that the agents have: those of the demo, or those of real providers."""
    return REAL_STEPS if (desk.offered.keys() | desk.called) & _ONLY_REAL else STEPS


def ready_steps(desk: Desk) -> list[str]:
    """The steps that can run next, in order."""
    done = desk.results
    return [name for name, step in steps_of(desk).items() if name not in done and done.keys() >= set(step.after)]


def has_effects(desk: Desk) -> bool:
    """Whether a step of an order has run in this turn."""
    return bool(desk.results.keys() & steps_of(desk).keys())


def _quote(_desk: Desk, quote: Quote) -> list[Args]:
    return [{"quote_id": quote.quote_id}]


def _payment(desk: Desk, quote: Quote, field: str = "card_token") -> list[Args]:
    card = desk.draft.card if desk.draft else None
    chosen: Args = {field: card} if card else {}
    return [{"quote_id": quote.quote_id} | chosen]


def _balancers(desk: Desk, quote: Quote) -> list[Args]:
    return [{"cluster_id": desk.results["provision_cluster"][0]["cluster_id"]}] * quote.order.load_balancers


def _route(desk: Desk, quote: Quote) -> list[Args]:
    ids: list[JsonValue] = [balancer["load_balancer_id"] for balancer in desk.results["create_load_balancer"]]
    return [{"hostname": quote.order.hostname, "load_balancer_ids": ids}]


def _capture(desk: Desk, _quote: Quote) -> list[Args]:
    return [{"payment_id": desk.results["authorize_payment"][0]["payment_id"]}]


STEPS: Mapping[str, OrderStep] = {
    "reserve_stock": OrderStep((), _quote),
    "authorize_payment": OrderStep((), _payment),
    "provision_cluster": OrderStep(("reserve_stock", "authorize_payment"), _quote),
    "create_load_balancer": OrderStep(("provision_cluster",), _balancers),
    "register_domain_route": OrderStep(("create_load_balancer",), _route),
    "capture_payment": OrderStep(("register_domain_route",), _capture),
    "send_confirmation": OrderStep(("capture_payment",), _quote),
}
"""By tool, in the order in which one agent runs them."""


def _real_balancers(desk: Desk, quote: Quote) -> list[Args]:
    return [{"instance_ids": desk.results["launch_environment"][0]["instance_ids"]}] * quote.order.load_balancers


def _real_host_name(_desk: Desk, quote: Quote) -> list[Args]:
    return [{"hostname": quote.order.hostname}]


def _real_route(desk: Desk, quote: Quote) -> list[Args]:
    targets: list[JsonValue] = [balancer["target"] for balancer in desk.results["balance_instances"]]
    replaces = desk.results["read_host_name"][0]["records"]
    return [{"hostname": quote.order.hostname, "targets": targets, "replaces": replaces}]


def _real_wait(desk: Desk, _quote: Quote) -> list[Args]:
    return [{"load_balancer_arn": balancer["load_balancer_arn"]} for balancer in desk.results["balance_instances"]]


def _real_capture(desk: Desk, _quote: Quote) -> list[Args]:
    return [{"payment_id": desk.results["hold_order_payment"][0]["payment_id"]}]


REAL_STEPS: Mapping[str, OrderStep] = {
    "hold_order_payment": OrderStep((), partial(_payment, field="payment_method")),
    "launch_environment": OrderStep(("hold_order_payment",), _quote),
    "balance_instances": OrderStep(("launch_environment",), _real_balancers),
    "read_host_name": OrderStep(("balance_instances",), _real_host_name),
    "route_host_name": OrderStep(("read_host_name",), _real_route),
    "await_load_balancer": OrderStep(("route_host_name",), _real_wait),
    "capture_card_payment": OrderStep(("await_load_balancer",), _real_capture),
    "mail_confirmation": OrderStep(("capture_card_payment",), _quote),
}
"""The same order with the toolsets of real providers."""

_ONLY_REAL = REAL_STEPS.keys() - STEPS.keys()
