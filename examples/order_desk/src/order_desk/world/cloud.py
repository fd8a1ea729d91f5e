"""Cloud provider: clusters and the load balancers in front of them, with an asynchronous lifecycle."""

import hashlib

from sqlalchemy import func, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import ResourceRow
from order_desk.world.errors import ApiError
from order_desk.world.idempotency import probe
from order_desk.world.inventory import get_quote
from order_desk.world.ledger import ActiveEffect
from order_desk.world.models.cloud import (
    CloudState,
    Cluster,
    CreateCluster,
    CreateLoadBalancer,
    LoadBalancer,
)
from order_desk.world.models.common import ById, PlanName, ProbeRequest, Region, Undo, UndoResponse
from order_desk.world.operations import (
    Call,
    Provider,
    all_rows,
    by_own_id,
    effect,
    get_and_list,
    read,
    resource_id,
    undo_target,
)

_ACTIVE = ("provisioning", "ready")
_NEXT_STATUS = {"provisioning": "ready", "terminating": "terminated", "deleting": "deleted"}


class LifecycleRow(ResourceRow, kw_only=True):
    """A resource that changes status asynchronously: a transition ends at ``settles_at``."""

    __abstract__ = True

    status: Mapped[str] = mapped_column(index=True)
    settles_at: Mapped[float]


class ClusterRow(LifecycleRow, kw_only=True):
    """A cluster."""

    __tablename__ = "clusters"

    plan: Mapped[PlanName]
    region: Mapped[Region]
    quantity: Mapped[int]
    reference: Mapped[str]


class LoadBalancerRow(LifecycleRow, kw_only=True):
    """A load balancer."""

    __tablename__ = "load_balancers"

    cluster_id: Mapped[str] = mapped_column(index=True)
    address: Mapped[str]
    reference: Mapped[str]


def create_cluster(call: Call, body: CreateCluster) -> Cluster:
    """Start provisioning a cluster, within the region's quota."""
    active_in_region = select(func.count()).where(ClusterRow.region == body.region, ClusterRow.status.in_(_ACTIVE))
    if (call.session.scalar(active_in_region) or 0) >= call.settings.cluster_quota:
        raise ApiError(
            409,
            "quota_exceeded",
            f"region: {body.region} has reached its quota of {call.settings.cluster_quota} clusters.",
        )
    row = ClusterRow(
        id=resource_id("clu", call),
        key=call.key,
        created_at=call.now,
        status="provisioning",
        settles_at=call.now + call.settings.provision_delay_s,
        **body.model_dump(),
    )
    call.session.add(row)
    call.record("do", "cluster", row.id)
    settle(call)
    return Cluster.model_validate(row)


def terminate_cluster(call: Call, body: Undo) -> UndoResponse[Cluster]:
    """Start terminating a cluster. Its load balancers must be deleted first."""
    row = undo_target(call, ClusterRow, "cluster", body)
    if row is None or row.status not in _ACTIVE:
        return UndoResponse[Cluster](outcome="noop", result=None)
    dependents = select(LoadBalancerRow.id).where(
        LoadBalancerRow.cluster_id == row.id, LoadBalancerRow.status.in_(_ACTIVE)
    )
    if load_balancers := call.session.scalars(dependents).all():
        raise ApiError(
            409, "has_dependents", f"Delete the load balancers of {row.id} first: {', '.join(load_balancers)}."
        )
    row.status, row.settles_at = "terminating", call.now + call.settings.terminate_delay_s
    call.record("undo", "cluster", row.id)
    settle(call)
    return UndoResponse[Cluster](outcome="done", result=Cluster.model_validate(row))


def create_load_balancer(call: Call, body: CreateLoadBalancer) -> LoadBalancer:
    """Start provisioning a load balancer in front of an active cluster."""
    cluster = by_own_id(call, ClusterRow, "cluster", body.cluster_id)
    if cluster.status not in _ACTIVE:
        raise ApiError(409, "cluster_gone", f"cluster_id: {cluster.id} is {cluster.status}.")
    if body.within_quote:
        _require_quoted(call, cluster)
    identity = resource_id("lb", call)
    row = LoadBalancerRow(
        id=identity,
        key=call.key,
        created_at=call.now,
        status="provisioning",
        settles_at=call.now + call.settings.provision_delay_s,
        address=_address(identity),
        **body.model_dump(exclude={"within_quote"}),
    )
    call.session.add(row)
    call.record("do", "load_balancer", row.id)
    settle(call)
    return LoadBalancer.model_validate(row)


def _require_quoted(call: Call, cluster: ClusterRow) -> None:
    """Refuse a load balancer that is not in the cluster's quote, so that it would not be paid for."""
    quoted = get_quote(call, ById(id=cluster.reference)).load_balancers
    active = select(func.count()).where(LoadBalancerRow.cluster_id == cluster.id, LoadBalancerRow.status.in_(_ACTIVE))
    if (call.session.scalar(active) or 0) >= quoted:
        raise ApiError(
            409,
            "quota_exceeded",
            f"cluster_id: {cluster.id} has all load balancers of its quote ({quoted}): quote another order for more.",
        )


def delete_load_balancer(call: Call, body: Undo) -> UndoResponse[LoadBalancer]:
    """Start deleting a load balancer."""
    row = undo_target(call, LoadBalancerRow, "load balancer", body)
    if row is None or row.status not in _ACTIVE:
        return UndoResponse[LoadBalancer](outcome="noop", result=None)
    row.status, row.settles_at = "deleting", call.now + call.settings.terminate_delay_s
    call.record("undo", "load_balancer", row.id)
    settle(call)
    return UndoResponse[LoadBalancer](outcome="done", result=LoadBalancer.model_validate(row))


def settle(call: Call) -> None:
    """Apply the status transitions that are due."""
    for table in (ClusterRow, LoadBalancerRow):
        due = select(table).where(table.status.in_(_NEXT_STATUS), table.settles_at <= call.now)
        for row in call.session.scalars(due):
            row.status = _NEXT_STATUS[row.status]


def tables(session: Session) -> CloudState:
    """All of the provider's tables."""
    return CloudState(
        clusters=[Cluster.model_validate(row) for row in all_rows(session, ClusterRow)],
        load_balancers=[LoadBalancer.model_validate(row) for row in all_rows(session, LoadBalancerRow)],
    )


def active_effects(session: Session) -> list[ActiveEffect]:
    """Clusters and load balancers that are not being removed."""
    kinds = (("cluster", ClusterRow), ("load_balancer", LoadBalancerRow))
    return [
        ActiveEffect(provider="cloud", kind=kind, id=row.id, key=row.key)
        for kind, table in kinds
        for row in session.scalars(select(table).where(table.status.in_(_ACTIVE)).order_by(table.seq))
    ]


def _address(identity: str) -> str:
    """An address from 198.18.0.0/15, which RFC 2544 reserves for tests."""
    first, two, three = hashlib.sha256(identity.encode()).digest()[:3]
    return f"198.{18 + first % 2}.{two}.{three}"


PROVIDER = Provider(
    name="cloud",
    operations=(
        effect("cloud.create_cluster", CreateCluster, create_cluster),
        effect("cloud.terminate_cluster", Undo, terminate_cluster, undoes=("cloud.create_cluster",)),
        effect("cloud.create_load_balancer", CreateLoadBalancer, create_load_balancer),
        effect("cloud.delete_load_balancer", Undo, delete_load_balancer, undoes=("cloud.create_load_balancer",)),
        *get_and_list("cloud", "cluster", ClusterRow, Cluster),
        *get_and_list("cloud", "load balancer", LoadBalancerRow, LoadBalancer, own_only=True),
        read("cloud.probe", ProbeRequest, probe),
    ),
    active_effects=active_effects,
    settle=settle,
)
