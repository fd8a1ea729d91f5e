"""Cloud tools: clusters, and the load balancers in front of them."""

import asyncio
from datetime import timedelta
from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field

from countermand import (
    Call,
    FrozenModel,
    ProbeResult,
    StepContext,
    ToolUnavailable,
    UndoResult,
    compensable,
)
from countermand.tools import ListedEffect
from order_desk import client
from order_desk.fields import Identifier
from order_desk.inventory import Quote, find_quote, quote_total
from order_desk.world.models import cloud as wire
from order_desk.world.models.common import Page, UndoResponse

_ACTIVE = {"provisioning", "ready"}

POLL_INTERVAL = timedelta(seconds=0.2)
"""Time between two status checks of a cluster that is being provisioned."""


class Cluster(FrozenModel):
    """A cluster; its status is ``ready`` when the tool returns."""

    cluster_id: Identifier
    region: str
    status: str


class LoadBalancer(FrozenModel):
    """A load balancer and its address."""

    load_balancer_id: Identifier
    cluster_id: Identifier
    address: str


async def terminate_cluster(call: Call) -> UndoResult:
    """Terminate the cluster."""
    return client.as_undone(
        await client.undo("cloud.terminate_cluster", UndoResponse[wire.Cluster], call.key, call.undo_key)
    )


async def _find_cluster(call: Call) -> ProbeResult[Cluster]:
    probed = await client.probe("cloud.create_cluster", call.key, wire.Cluster, _cluster)
    if probed.result is None:
        return probed
    return ProbeResult(probed.answer, await _when_ready(probed.result))


async def _list_clusters() -> list[ListedEffect]:
    return [
        ListedEffect(key=made.key, kind="cluster", id=made.id, args={"quote_id": made.reference})
        for made in await client.read_all("cloud.list_clusters", Page[wire.Cluster])
        if made.status in _ACTIVE
    ]


@compensable(
    undo=terminate_cluster,
    undo_by="fenced_key",
    success=client.has_answered,
    probe=_find_cluster,
    probe_by="key",
    price=lambda call: quote_total(call.args["quote_id"]),
    alternatives=[],
    purchase="quote_id",
    paid_by="authorize_payment",
    timeout=timedelta(minutes=2),
    list_effects=_list_clusters,
    summary="servers",
    ids={"quote_id": "quote", "cluster_id": "cluster"},
)
@tool
async def provision_cluster(
    quote_id: Annotated[
        Identifier, Field(description="The quote's id; its plan, region and quantity are provisioned.")
    ],
    idempotency_key: str,
    call: StepContext,
) -> Cluster:
    """Provision the cluster of a quote, after its payment is authorized. Returns when the cluster is ready."""
    quote = await find_quote(quote_id)
    request = wire.CreateCluster(
        plan=quote.order.plan,
        region=quote.order.region,
        quantity=quote.order.quantity,
        reference=quote.quote_id,
    )
    account = client.account_of(call)
    made = await client.execute("cloud.create_cluster", wire.Cluster, request, key=idempotency_key, account=account)
    return await _when_ready(_cluster(made))


async def delete_load_balancer(call: Call) -> UndoResult:
    """Delete the load balancer."""
    return client.as_undone(
        await client.undo("cloud.delete_load_balancer", UndoResponse[wire.LoadBalancer], call.key, call.undo_key)
    )


async def _find_load_balancer(call: Call) -> ProbeResult[LoadBalancer]:
    return await client.probe("cloud.create_load_balancer", call.key, wire.LoadBalancer, _load_balancer)


async def _list_load_balancers() -> list[ListedEffect]:
    return [
        ListedEffect(key=made.key, kind="load_balancer", id=made.id, args={"cluster_id": made.cluster_id})
        for made in await client.read_all("cloud.list_load_balancers", Page[wire.LoadBalancer])
        if made.status in _ACTIVE
    ]


@compensable(
    undo=delete_load_balancer,
    undo_by="fenced_key",
    success=client.has_answered,
    probe=_find_load_balancer,
    probe_by="key",
    price="free",
    timeout=client.ATTEMPT_TIMEOUT,
    list_effects=_list_load_balancers,
    summary="load balancer",
    ids={"cluster_id": "cluster", "load_balancer_id": "load_balancer"},
)
@tool
async def create_load_balancer(
    cluster_id: Annotated[Identifier, Field(description="The cluster's id, as returned by provision_cluster.")],
    idempotency_key: str,
    call: StepContext,
) -> LoadBalancer:
    """Create one load balancer in front of a cluster. Call it once for each load balancer ordered."""
    request = wire.CreateLoadBalancer(cluster_id=cluster_id, within_quote=True)
    account = client.account_of(call)
    made = await client.execute(
        "cloud.create_load_balancer", wire.LoadBalancer, request, key=idempotency_key, account=account
    )
    return _load_balancer(made)


async def find_load_balancer(load_balancer_id: str, account: str | None) -> LoadBalancer:
    """Read a load balancer of an account by its id."""
    balancer = await client.read("cloud.get_load_balancer", wire.LoadBalancer, account=account, id=load_balancer_id)
    return _load_balancer(balancer)


async def find_quote_of_cluster(cluster_id: str) -> Quote:
    """Read the quote for which a cluster was provisioned."""
    return await find_quote((await client.read("cloud.get_cluster", wire.Cluster, id=cluster_id)).reference)


async def _when_ready(made: Cluster) -> Cluster:
    """Wait until a cluster is ready; the call's timeout bounds the wait."""
    while made.status == "provisioning":
        await asyncio.sleep(POLL_INTERVAL.total_seconds())
        try:
            made = _cluster(await client.read("cloud.get_cluster", wire.Cluster, id=made.cluster_id))
        except client.Refused as refused:
            # The cluster exists: failing to read its status does not mean that the call was refused.
            raise ToolUnavailable(
                f"cluster {made.cluster_id} was created, but its status can't be read: {refused}"
            ) from refused
    if made.status != "ready":
        raise ToolUnavailable(f"cluster {made.cluster_id} is {made.status}")
    return made


def _cluster(made: wire.Cluster) -> Cluster:
    return Cluster(cluster_id=made.id, region=made.region, status=made.status)


def _load_balancer(made: wire.LoadBalancer) -> LoadBalancer:
    return LoadBalancer(load_balancer_id=made.id, cluster_id=made.cluster_id, address=made.address)
