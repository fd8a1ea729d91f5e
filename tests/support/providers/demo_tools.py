"""Call the demo toolsets' tools directly, against the simulated providers, without a saga."""

from collections.abc import Awaitable, Callable

from pydantic import BaseModel

from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.types import ProbeResult, StepContext, UndoResult
from order_desk.cloud import create_load_balancer, provision_cluster
from order_desk.dns import register_domain_route
from order_desk.inventory import Quote, QuoteOrder, quote_order, reserve_stock
from order_desk.mail import send_confirmation
from order_desk.payments import authorize_payment, capture_payment
from tests.support.keys import step_context

ORDER = QuoteOrder(
    plan="medium", region="eu-west", email="ada@example.com", hostname="ada.example.dev", load_balancers=2, quantity=3
)


def step(no: int) -> StepContext:
    return step_context("session/t1", no)


def undo_of(call: StepContext) -> StepContext:
    return call.model_copy(update={"key": undo_key_of(call.step_key)})


async def forward(tool: DeclaredTool, call: StepContext, args: BaseModel) -> BaseModel:
    result: BaseModel = await tool.declaration.forward(call, args)
    return result


async def undo(tool: DeclaredTool, call: StepContext, args: BaseModel, result: BaseModel | None = None) -> UndoResult:
    assert tool.declaration.undo is not None
    return await tool.declaration.undo(undo_of(call), args, result)


async def probe(tool: DeclaredTool, call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
    assert tool.declaration.probe is not None
    probed: ProbeResult[BaseModel] = await tool.declaration.probe(call, args)
    return probed


async def quoted() -> Quote:
    return await quote_order.declaration.forward(step(1), ORDER)


async def for_quote() -> str:
    return (await quoted()).quote_id


async def payment() -> BaseModel:
    made = await authorize_payment.declaration.forward(
        step(2), authorize_payment.declaration.args(quote_id=await for_quote())
    )
    return capture_payment.declaration.args(payment_id=made.payment_id)


async def cluster() -> BaseModel:
    made = await provision_cluster.declaration.forward(
        step(2), provision_cluster.declaration.args(quote_id=await for_quote())
    )
    return create_load_balancer.declaration.args(cluster_id=made.cluster_id)


async def balancers() -> BaseModel:
    made = [await create_load_balancer.declaration.forward(step(no), await cluster()) for no in (3, 4)]
    return register_domain_route.declaration.args(
        hostname=ORDER.hostname, load_balancer_ids=tuple(balancer.load_balancer_id for balancer in made)
    )


async def reservation_args() -> BaseModel:
    return reserve_stock.declaration.args(quote_id=await for_quote())


async def authorization_args() -> BaseModel:
    return authorize_payment.declaration.args(quote_id=await for_quote())


async def cluster_args() -> BaseModel:
    return provision_cluster.declaration.args(quote_id=await for_quote())


async def mail_args() -> BaseModel:
    return send_confirmation.declaration.args(quote_id=await for_quote())


Arguments = Callable[[], Awaitable[BaseModel]]
COMPENSABLE: list[tuple[DeclaredTool, str, Arguments]] = [
    (reserve_stock, "inventory.reserve", reservation_args),
    (authorize_payment, "payments.authorize", authorization_args),
    (capture_payment, "payments.capture", payment),
    (provision_cluster, "cloud.create_cluster", cluster_args),
    (create_load_balancer, "cloud.create_load_balancer", cluster),
    (register_domain_route, "dns.register", balancers),
]
IRREVERSIBLE: list[tuple[DeclaredTool, str, Arguments]] = [(send_confirmation, "mail.send", mail_args)]
