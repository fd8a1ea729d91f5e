"""Every tool of this package fulfils the tool contract; a new tool is checked once it is registered."""

import uuid
from collections.abc import Awaitable, Callable

import pytest
from pydantic import BaseModel

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import StepContext
from order_desk.client import providers_at
from order_desk.cloud import CreateLoadBalancer, ProvisionCluster, create_load_balancer, provision_cluster
from order_desk.dns import LookUpDomain, RegisterDomainRoute
from order_desk.inventory import QuoteOrder, ReserveStock, quote_order
from order_desk.mail import ReadMail, SendConfirmation
from order_desk.pack import DEMO
from order_desk.payments import AuthorizePayment, CapturePayment, authorize_payment
from order_desk.testing import WorldUnderTest
from tests.support.contract import check_tool

HOST = "shop.example.com"

OURS = list(DEMO.values())
"""The tools of the demo toolset; other tests declare more tools in this process."""


def _call(name: str) -> StepContext:
    """A call of another saga, used to set up the test."""
    return StepContext(saga_id="stage", step_no=1, key=f"stage:{name}")


async def _quote_id() -> str:
    return (await quote_order.declaration.forward(_call("quote"), await an_order())).quote_id


async def an_order() -> QuoteOrder:
    return QuoteOrder(plan="small", region="eu-west", email="ada@example.com", hostname=HOST, load_balancers=9)


async def a_reservation() -> ReserveStock:
    return ReserveStock(quote_id=await _quote_id())


async def an_authorization() -> AuthorizePayment:
    return AuthorizePayment(quote_id=await _quote_id())


async def a_capture() -> CapturePayment:
    # A new payment and order for each call: a payment can be captured once, and a quote paid once per order.
    call = _call(uuid.uuid4().hex)
    order = call.model_copy(update={"saga_id": call.key})
    payment = await authorize_payment.declaration.forward(order, await an_authorization())
    return CapturePayment(payment_id=payment.payment_id)


async def a_cluster() -> ProvisionCluster:
    return ProvisionCluster(quote_id=await _quote_id())


async def a_load_balancer() -> CreateLoadBalancer:
    made = await provision_cluster.declaration.forward(_call("cluster"), await a_cluster())
    return CreateLoadBalancer(cluster_id=made.cluster_id)


async def a_route() -> RegisterDomainRoute:
    balancer = await create_load_balancer.declaration.forward(_call("balancer"), await a_load_balancer())
    return RegisterDomainRoute(hostname=HOST, load_balancer_ids=(balancer.load_balancer_id,))


async def a_mail() -> SendConfirmation:
    return SendConfirmation(quote_id=await _quote_id())


async def a_lookup() -> LookUpDomain:
    return LookUpDomain(hostname=HOST)


async def an_inbox() -> ReadMail:
    return ReadMail(sender="ada@example.com")


SAMPLES: dict[str, Callable[[], Awaitable[BaseModel]]] = {
    "quote_order": an_order,
    "reserve_stock": a_reservation,
    "authorize_payment": an_authorization,
    "capture_payment": a_capture,
    "provision_cluster": a_cluster,
    "create_load_balancer": a_load_balancer,
    "register_domain_route": a_route,
    "send_confirmation": a_mail,
    "look_up_domain": a_lookup,
    "read_mail": an_inbox,
}
"""By tool, a function that sets up a valid call and returns its arguments."""


@pytest.mark.parametrize("tool", OURS, ids=lambda tool: tool.name)
async def test_a_tool_fulfils_the_contract(tool: AnyTool, world: WorldUnderTest) -> None:
    assert tool.name in SAMPLES, f"tool {tool.name!r} is registered, but SAMPLES has no arguments for it: add them"
    # The host name already has a record, which an undo must restore.
    await world.seed(
        records=[{"name": HOST, "values": ["203.0.113.7"]}],
        letters=[{"sender": "ada@example.com", "subject": "Hello", "body": "Is my shop up?"}],
    )
    async with providers_at(world.url):
        assert await check_tool(tool, SAMPLES[tool.name], world) == []
