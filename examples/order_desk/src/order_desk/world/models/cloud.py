"""Models of the cloud provider."""

from typing import Literal

from pydantic import Field

from order_desk.world.models.common import PlanName, Quantity, Reference, Region, WireModel


class CreateCluster(WireModel):
    """Create a cluster; ``quantity`` is its number of machines."""

    plan: PlanName
    region: Region
    quantity: Quantity = 1
    reference: Reference = ""


class CreateLoadBalancer(WireModel):
    """Create a load balancer in front of a cluster."""

    cluster_id: str
    reference: Reference = ""
    within_quote: bool = Field(
        default=False, description="Refuse it if the quote that the cluster refers to includes no more load balancers."
    )


class Cluster(WireModel):
    """A cluster; it is usable when ``ready``."""

    id: str
    status: Literal["provisioning", "ready", "terminating", "terminated"]
    plan: PlanName
    region: Region
    quantity: int
    reference: str
    key: str
    created_at: float = Field(description="Seconds since the epoch.")


class LoadBalancer(WireModel):
    """A load balancer; its IPv4 ``address`` is assigned immediately."""

    id: str
    status: Literal["provisioning", "ready", "deleting", "deleted"]
    cluster_id: str
    address: str
    reference: str
    key: str
    created_at: float = Field(description="Seconds since the epoch.")


class CloudState(WireModel):
    """All of the provider's tables."""

    clusters: list[Cluster]
    load_balancers: list[LoadBalancer]
