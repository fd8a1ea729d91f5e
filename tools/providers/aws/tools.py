"""The tools of the AWS toolset."""

from datetime import timedelta
from functools import partial
from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field, StringConstraints

from countermand.saga.model.pending import Pending
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, JsonObject, StepContext, UndoResult
from countermand.tools.call import Call
from countermand.tools.decorators import compensable, read_only
from countermand.tools.providers.aws import instances, load_balancers, route53
from countermand.tools.providers.aws.connection import PENDING_DEADLINE
from countermand.tools.providers.aws.instances import LaunchedInstances, LaunchSpec
from countermand.tools.providers.aws.load_balancers import LoadBalancer
from countermand.tools.providers.aws.route53 import AliasTarget, HostName, Records, RoutedHostName, RouteHostName
from countermand.tools.results import has_returned

InstanceId = Annotated[str, StringConstraints(pattern=r"^i-[0-9a-f]{8,17}$")]

CREATE_TIMEOUT = timedelta(seconds=15)
"""The timeout of calls that create something."""

VISIBLE_WITHIN = timedelta(seconds=15)
"""AWS's lookups are eventually consistent."""


class LaunchInstances(FrozenModel):
    """Launch EC2 instances."""

    image_id: Annotated[str, StringConstraints(pattern=r"^ami-[0-9a-f]{8,17}$")] = Field(description="The image.")
    instance_type: Annotated[str, StringConstraints(pattern=r"^[a-z0-9-]+\.[a-z0-9-]+$")] = Field(
        description="The instance type, such as t3.small."
    )
    count: int = Field(default=1, ge=1, le=100, description="Number of instances.")
    subnet_id: Annotated[str, StringConstraints(pattern=r"^subnet-[0-9a-f]{8,17}$")] | None = Field(
        default=None, description="The subnet; by default one of the default network."
    )


async def terminate_instances(call: Call[LaunchedInstances]) -> UndoResult | Pending:
    """Terminate the instances."""
    return await instances.terminate(call.step, call.result_or_none)


@compensable(
    undo=terminate_instances,
    undo_by="key",
    success=has_returned,
    probe=lambda call: instances.find_launch(call.step),
    probe_by="key",
    idempotent=True,
    # The price depends on the account, so bound the spending by a limit on the number of calls.
    price="free",
    timeout=CREATE_TIMEOUT,
    visible_within=VISIBLE_WITHIN,
    provider="ec2",
    list_effects=partial(instances.list_instances, "launch_instances"),
    ids={"instance_ids": "instance"},
).on_worker
@tool(args_schema=LaunchInstances)
async def launch_instances(
    call: StepContext, image_id: str, instance_type: str, count: int, subnet_id: str | None
) -> LaunchedInstances:
    """Launch EC2 instances. They start within a minute or two."""
    wanted = LaunchSpec(
        tool="launch_instances", image_id=image_id, instance_type=instance_type, count=count, subnet_id=subnet_id
    )
    return await instances.launch(call, wanted)


class BalanceInstances(FrozenModel):
    """Create a load balancer in front of instances."""

    instance_ids: tuple[InstanceId, ...] = Field(min_length=1, description="The instances, as launched.")


async def delete_balancer(call: Call) -> UndoResult | Pending:
    """Delete the load balancer and its target group."""
    return await load_balancers.delete(call.step)


@compensable(
    undo=delete_balancer,
    undo_by="key",
    success=has_returned,
    probe=lambda call: load_balancers.find(call.step),
    probe_by="key",
    idempotent=True,
    price="free",
    timeout=CREATE_TIMEOUT,
    visible_within=VISIBLE_WITHIN,
    provider="elb",
    list_effects=load_balancers.list_load_balancers,
    ids={"instance_ids": "instance", "result.target.zone_id": "zone"},
).on_worker
@tool(args_schema=BalanceInstances)
async def balance_instances(call: StepContext, instance_ids: tuple[InstanceId, ...]) -> LoadBalancer:
    """Create a network load balancer in front of instances, on port 80. It starts within some minutes."""
    return await load_balancers.create(call, instance_ids)


class ReadHostName(FrozenModel):
    """Read the address records of a host name."""

    hostname: HostName = Field(description="The host name, fully qualified.")


class HostNameRecords(FrozenModel):
    """A host name's records in Route 53, exactly as AWS returns them."""

    records: tuple[JsonObject, ...]


@read_only(provider="route53", sensitive=False).on_worker
@tool(args_schema=ReadHostName)
async def read_host_name(hostname: HostName) -> HostNameRecords:
    """Read the current address records of a host name in Route 53. Needed before the host name is routed."""
    return HostNameRecords(records=await route53.current_records(hostname))


async def restore_host_name(call: Call[RoutedHostName]) -> UndoResult:
    """Restore the previous records, unless they were changed since."""
    return await route53.restore(call.step, RouteHostName(**call.args), call.result_or_none)


@compensable(
    undo=restore_host_name,
    undo_by="key",
    success=has_returned,
    probe=lambda call: route53.find_replacement(call.step, RouteHostName(**call.args)),
    probe_by="key",
    idempotent=True,
    price="free",
    timeout=CREATE_TIMEOUT,
    visible_within=VISIBLE_WITHIN,
    provider="route53",
    list_effects=route53.list_routes,
    ids={"zone_id": "zone"},
).on_worker
@tool(args_schema=RouteHostName)
async def route_host_name(
    call: StepContext, hostname: HostName, targets: tuple[AliasTarget, ...], replaces: Records
) -> RoutedHostName | Pending:
    """Lead a host name to load balancers. It is refused if the current records are not the given ones."""
    return await route53.replace(call, RouteHostName(hostname=hostname, targets=targets, replaces=replaces))


class AwaitLoadBalancer(FrozenModel):
    """Wait until a load balancer is active."""

    load_balancer_arn: str = Field(pattern="^arn:aws", description="The load balancer.")


class ActiveLoadBalancer(FrozenModel):
    """A load balancer that forwards traffic."""

    load_balancer_arn: str


@read_only(provider="elb", sensitive=False).on_worker
@tool(args_schema=AwaitLoadBalancer)
async def await_load_balancer(load_balancer_arn: str) -> ActiveLoadBalancer | Pending:
    """Wait until a load balancer is active."""
    if not await load_balancers.is_active(load_balancer_arn):
        return Pending(reference=load_balancer_arn, deadline=PENDING_DEADLINE, message="the load balancer to start")
    return ActiveLoadBalancer(load_balancer_arn=load_balancer_arn)


TOOLS = Toolset(launch_instances, balance_instances, read_host_name, route_host_name, await_load_balancer)
