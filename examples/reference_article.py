"""The reference article's saga in one file: pay, provision, route. The DNS step fails, so the other two are undone.

Run ``python examples/reference_article.py``. It starts a Temporal server, the simulated providers and a worker.
"""

import asyncio
import json

from langchain_core.tools import tool
from pydantic import Field
from temporalio import workflow
from temporalio.worker import Worker

from countermand import (
    Call,
    CountermandPlugin,
    FrozenModel,
    ProbeResult,
    SagaRolledBack,
    StepContext,
    Toolset,
    UndoResult,
    compensable,
)
from countermand.saga import CompensationStatus, SagaOptions, workflow_saga
from countermand.testing import temporal_skipping
from countermand.tools import JsonObject, ProbeAnswer, derive_key
from order_desk import client
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.models import cloud, dns, payments
from order_desk.world.models.common import UndoResponse
from order_desk.world.server import serve_world


class ChargePayment(FrozenModel):
    """Charge an order. ``amount`` is in cents (minor units of US dollars)."""

    order_id: str
    amount: int = Field(gt=0)


class ProvisionServer(FrozenModel):
    """Provision the order's server."""

    order_id: str


class RegisterDomain(FrozenModel):
    """Route the order's host name to its server."""

    order_id: str
    server_id: str


class Receipt(FrozenModel):
    """The payment of an order."""

    payment_id: str


class Server(FrozenModel):
    """A provisioned server."""

    server_id: str


class Route(FrozenModel):
    """The DNS record of an order."""

    hostname: str


async def refund_charge(call: Call) -> UndoResult:
    """Refund the payment, or void it if it was authorized but not captured."""
    try:
        return client.as_undone(
            await client.undo("payments.refund", UndoResponse[payments.RefundAnswer], call.key, call.undo_key)
        )
    except client.Refused as refused:
        if refused.code != "payment_not_captured":
            raise
    return client.as_undone(
        await client.undo("payments.void", UndoResponse[payments.Payment], call.key, derive_key(call.undo_key, "void"))
    )


async def find_payment(call: Call) -> ProbeResult[Receipt]:
    """Check whether the charge landed. An authorized payment may still be about to be captured."""
    authorized = await client.probe("payments.authorize", call.key, payments.Payment, _receipt)
    if authorized.result is None:
        return authorized
    payment = await client.read("payments.get_payment", payments.Payment, id=authorized.result.payment_id)
    return authorized if payment.status == "captured" else ProbeResult(ProbeAnswer.UNKNOWN)


@compensable(
    undo=refund_charge,
    undo_by="fenced_key",
    probe=find_payment,
    probe_by="key",
    idempotent=True,
    price="free",
)
@tool(args_schema=ChargePayment)
async def charge_payment(call: StepContext, order_id: str, amount: int) -> Receipt:
    """Authorize the amount on the customer's card, then capture it."""
    request = payments.Authorize(amount=amount, currency="usd", reference=order_id)
    authorized = await client.execute("payments.authorize", payments.Payment, request, key=call.key)
    capture = payments.Capture(payment_id=authorized.id)
    return _receipt(
        await client.execute("payments.capture", payments.Payment, capture, key=derive_key(call.key, "capture"))
    )


async def terminate_server(call: Call) -> UndoResult:
    """Terminate the server."""
    return client.as_undone(
        await client.undo("cloud.terminate_cluster", UndoResponse[cloud.Cluster], call.key, call.undo_key)
    )


async def find_server(call: Call) -> ProbeResult[Server]:
    """Check whether the call created a server."""
    return await client.probe("cloud.create_cluster", call.key, cloud.Cluster, _server)


@compensable(
    undo=terminate_server,
    undo_by="fenced_key",
    probe=find_server,
    probe_by="key",
    idempotent=True,
    price="free",
)
async def provision_server(call: StepContext, order_id: str) -> Server:
    """Provision a small server in eu-west."""
    request = cloud.CreateCluster(plan="small", region="eu-west", reference=order_id)
    return _server(await client.execute("cloud.create_cluster", cloud.Cluster, request, key=call.key))


async def unregister_domain(call: Call) -> UndoResult:
    """Remove the record."""
    return client.as_undone(await client.undo("dns.unregister", UndoResponse[dns.Restored], call.key, call.undo_key))


async def find_route(call: Call) -> ProbeResult[Route]:
    """Check whether the call wrote its record."""
    return await client.probe("dns.register", call.key, dns.Registered, _route)


@compensable(
    undo=unregister_domain,
    undo_by="fenced_key",
    probe=find_route,
    probe_by="key",
    idempotent=True,
    price="free",
)
async def register_domain(call: StepContext, order_id: str, server_id: str) -> Route:
    """Create the host name's record; refused if the name already has one."""
    request = dns.Register(name=hostname_of(order_id), type="CNAME", values=[f"{server_id}.cloud.example.net"])
    return _route(await client.execute("dns.register", dns.Registered, request, key=call.key))


TOOLS = Toolset(charge_payment, provision_server, register_domain)


@workflow.defn
class AgentTransactionSagaWorkflow:
    """Pays for, provisions and routes an order, or undoes everything."""

    @workflow.run
    async def run(self, order_id: str, amount: float, options: SagaOptions) -> JsonObject:
        """Place the order; ``amount`` is in US dollars."""
        try:
            async with workflow_saga(options) as saga:
                await saga.run(charge_payment, ChargePayment(order_id=order_id, amount=round(amount * 100)))
                server = await saga.run(provision_server, ProvisionServer(order_id=order_id))
                await saga.run(register_domain, RegisterDomain(order_id=order_id, server_id=server.server_id))
        except SagaRolledBack as error:
            undone = [step for step in error.report.steps if step.compensation is CompensationStatus.DONE]
            return {
                "status": "rolled_back",
                "order_id": order_id,
                "error": error.message,
                "compensations_executed": len(undone),
            }
        return {"status": "completed", "order_id": order_id}


def hostname_of(order_id: str) -> str:
    """The host name of an order."""
    return f"{order_id.replace('_', '-')}.example.com"


def _receipt(payment: payments.Payment) -> Receipt:
    return Receipt(payment_id=payment.id)


def _server(cluster: cloud.Cluster) -> Server:
    return Server(server_id=cluster.id)


def _route(written: dns.Registered) -> Route:
    return Route(hostname=written.record.name)


async def main() -> None:
    """Place order ord_9901 for 149.00 USD. Its host name is already in use, so the order is rolled back."""
    taken: JsonObject = {"name": hostname_of("ord_9901"), "type": "CNAME", "values": ["other.example.net"]}
    async with (
        serve_world() as served,
        temporal_skipping(CountermandPlugin(TOOLS)) as temporal,
        providers_at(served.url),
    ):
        await WorldUnderTest(served.url).seed(records=[taken])
        async with Worker(temporal.client, task_queue="orders", workflows=[AgentTransactionSagaWorkflow]):
            outcome = await temporal.client.execute_workflow(
                AgentTransactionSagaWorkflow.run,
                args=["ord_9901", 149.00, SagaOptions(visibility=False)],
                id="order-ord_9901",
                task_queue="orders",
            )
    print(json.dumps(outcome, indent=2))


if __name__ == "__main__":
    asyncio.run(main())
