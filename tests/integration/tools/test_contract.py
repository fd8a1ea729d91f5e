"""Every tool of this package fulfils the tool contract; a new tool is checked once it is registered."""

import uuid
from collections.abc import Awaitable, Callable

import pytest
from pydantic import BaseModel

from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import StepContext
from order_desk.client import providers_at
from order_desk.cloud import create_load_balancer, provision_cluster
from order_desk.dns import look_up_addresses, look_up_domain, register_domain_route
from order_desk.inventory import QuoteOrder, quote_order, reserve_stock
from order_desk.mail import read_mail, send_confirmation
from order_desk.payments import authorize_payment, capture_payment
from order_desk.support import open_ticket
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO
from tests.support.contract import check_tool

HOST = "shop.example.com"

OURS = [tool for tool in DEMO.values() if tool.tracking is None]
"""The demo's tools. A restorable one needs a saga to read its object: see ``test_after_sales.py``."""


def _call(name: str) -> StepContext:
    """A call of another saga, used to set up the test."""
    return StepContext(saga_id="stage", step_no=1, key=f"stage:{name}")


async def _quote_id() -> str:
    return (await quote_order.declaration.forward(_call("quote"), await an_order())).quote_id


async def an_order() -> QuoteOrder:
    return QuoteOrder(plan="small", region="eu-west", email="ada@example.com", hostname=HOST, load_balancers=9)


async def a_reservation() -> BaseModel:
    return reserve_stock.declaration.args(quote_id=await _quote_id())


async def an_authorization() -> BaseModel:
    return authorize_payment.declaration.args(quote_id=await _quote_id())


async def a_capture() -> BaseModel:
    # A new payment and order for each call: a payment can be captured once, and a quote paid once per order.
    call = _call(uuid.uuid4().hex)
    order = call.model_copy(update={"saga_id": call.key})
    payment = await authorize_payment.declaration.forward(order, await an_authorization())
    return capture_payment.declaration.args(payment_id=payment.payment_id)


async def a_cluster() -> BaseModel:
    return provision_cluster.declaration.args(quote_id=await _quote_id())


async def a_load_balancer() -> BaseModel:
    made = await provision_cluster.declaration.forward(_call("cluster"), await a_cluster())
    return create_load_balancer.declaration.args(cluster_id=made.cluster_id)


async def a_route() -> BaseModel:
    balancer = await create_load_balancer.declaration.forward(_call("balancer"), await a_load_balancer())
    return register_domain_route.declaration.args(hostname=HOST, load_balancer_ids=(balancer.load_balancer_id,))


async def a_mail() -> BaseModel:
    return send_confirmation.declaration.args(quote_id=await _quote_id())


async def a_host_name() -> BaseModel:
    return look_up_addresses.declaration.args(hostname=HOST)


async def a_lookup() -> BaseModel:
    return look_up_domain.declaration.args(hostname=HOST)


async def an_inbox() -> BaseModel:
    return read_mail.declaration.args(sender="ada@example.com")


async def a_ticket() -> BaseModel:
    made = await provision_cluster.declaration.forward(_call("cluster"), await a_cluster())
    return open_ticket.declaration.args(cluster_id=made.cluster_id, subject="The shop is slow")


SAMPLES: dict[str, Callable[[], Awaitable[BaseModel]]] = {
    "quote_order": an_order,
    "reserve_stock": a_reservation,
    "authorize_payment": an_authorization,
    "capture_payment": a_capture,
    "provision_cluster": a_cluster,
    "create_load_balancer": a_load_balancer,
    "register_domain_route": a_route,
    "send_confirmation": a_mail,
    "look_up_addresses": a_host_name,
    "look_up_domain": a_lookup,
    "read_mail": an_inbox,
    "open_ticket": a_ticket,
}
"""By tool, a function that sets up a valid call and returns its arguments."""


@pytest.mark.parametrize("tool", OURS, ids=lambda tool: tool.name)
async def test_a_tool_fulfils_the_contract(tool: ToolSpec, world: WorldUnderTest) -> None:
    assert tool.name in SAMPLES, f"tool {tool.name!r} is registered, but SAMPLES has no arguments for it: add them"
    # The host name already has a record, which an undo must restore.
    await world.seed(
        records=[{"name": HOST, "values": ["203.0.113.7"]}],
        letters=[{"sender": "ada@example.com", "subject": "Hello", "body": "Is my shop up?"}],
    )
    async with providers_at(world.url):
        assert await check_tool(tool, SAMPLES[tool.name], world) == []
