"""Elastic Load Balancing v2: load balancers, target groups and listeners.

Creating the same name again with the same settings succeeds and changes nothing; with other settings it fails. There
are no tokens, and a deleted name is free again. Source: the operations' documentation in botocore.
"""

import hashlib
from typing import Literal

from pydantic import Field

from order_desk.world.wires.aws.ec2 import zone_of
from order_desk.world.wires.aws.models import Aws, Empty, Tag, key_of
from order_desk.world.wires.aws.protocol import AwsFailure
from order_desk.world.wires.store import Store, StoredObject

Name = Field(pattern="^[A-Za-z0-9]([A-Za-z0-9-]{0,30}[A-Za-z0-9])?$")
_ARN = "arn:aws:elasticloadbalancing:us-east-1:123456789012"


class CreateTargetGroup(Aws):
    """A request for a target group."""

    name: str = Name
    protocol: Literal["TCP", "HTTP"]
    port: int
    vpc_id: str
    target_type: Literal["instance", "ip"] = "instance"
    tags: tuple[Tag, ...] = ()


class TargetGroup(Aws):
    """A target group."""

    target_group_arn: str
    target_group_name: str


class TargetGroups(Aws):
    """Target groups in a response."""

    target_groups: tuple[TargetGroup, ...]


class Target(Aws):
    """A target: an instance's id, or its address."""

    id: str
    port: int | None = None


class RegisterTargets(Aws):
    """A request to add targets."""

    target_group_arn: str
    targets: tuple[Target, ...]


class CreateLoadBalancer(Aws):
    """A request for a load balancer."""

    name: str = Name
    subnets: tuple[str, ...] = Field(min_length=1)
    scheme: Literal["internet-facing", "internal"] = "internet-facing"
    type: Literal["application", "network"] = "application"
    tags: tuple[Tag, ...] = ()


class State(Aws):
    """A load balancer's state."""

    code: Literal["provisioning", "active"]


class LoadBalancer(Aws):
    """A load balancer."""

    load_balancer_arn: str
    load_balancer_name: str
    DNSName: str = Field(alias="DNSName")
    canonical_hosted_zone_id: str = "Z26RNL4JYFTOTI"
    state: State


class LoadBalancers(Aws):
    """Load balancers in a response."""

    load_balancers: tuple[LoadBalancer, ...]


class Action(Aws):
    """What a listener does with a connection."""

    type: Literal["forward"]
    target_group_arn: str


class CreateListener(Aws):
    """A request for a listener."""

    load_balancer_arn: str
    protocol: Literal["TCP", "HTTP"]
    port: int
    default_actions: tuple[Action, ...]


class Listener(Aws):
    """A listener."""

    listener_arn: str
    load_balancer_arn: str


class Listeners(Aws):
    """Listeners in a response."""

    listeners: tuple[Listener, ...]


class DescribeListeners(Aws):
    """A request for the listeners of a load balancer."""

    load_balancer_arn: str


class Describe(Aws):
    """A request for load balancers or target groups, by name or by ARN."""

    names: tuple[str, ...] = ()
    load_balancer_arns: tuple[str, ...] = ()


class DeleteLoadBalancer(Aws):
    """A request to delete a load balancer and its listeners."""

    load_balancer_arn: str


class DeleteTargetGroup(Aws):
    """A request to delete a target group that no listener uses."""

    target_group_arn: str


class DescribeTags(Aws):
    """A request for the tags of up to 20 resources."""

    resource_arns: tuple[str, ...] = Field(max_length=20)


class TagDescription(Aws):
    """A resource's tags."""

    resource_arn: str
    tags: tuple[Tag, ...]


class TagDescriptions(Aws):
    """Tags in a response."""

    tag_descriptions: tuple[TagDescription, ...]


class GroupRow(StoredObject):
    """A stored target group."""

    request: CreateTargetGroup
    targets: tuple[Target, ...] = ()


class BalancerRow(StoredObject):
    """A stored load balancer."""

    request: CreateLoadBalancer
    created_at: float


class ListenerRow(StoredObject):
    """A stored listener."""

    request: CreateListener


def create_target_group(store: Store, params: CreateTargetGroup) -> TargetGroups:
    """Create a target group, once for each name."""
    row = next((group for group in store.all(GroupRow) if group.request.name == params.name), None)
    if row is None:
        row = GroupRow(id=f"{_ARN}:targetgroup/{params.name}/{_suffix(store, params.name)}", request=params)
        store.put(row)
        store.call.record("do", "target_group", row.id)
    elif row.request != params:
        raise AwsFailure(
            "DuplicateTargetGroupName", "A target group with the same name exists, but with different settings"
        )
    return TargetGroups(target_groups=(_group(row),))


def register_targets(store: Store, params: RegisterTargets) -> Empty:
    """Add targets; those that are registered stay so."""
    row = _existing_group(store, params.target_group_arn)
    targets = tuple(dict.fromkeys((*row.targets, *params.targets)))
    store.put(row.model_copy(update={"targets": targets}))
    return Empty()


def create_load_balancer(store: Store, params: CreateLoadBalancer) -> LoadBalancers:
    """Create a load balancer, once for each name."""
    if len({zone_of(subnet) for subnet in params.subnets}) < len(params.subnets):
        raise AwsFailure(
            "InvalidConfigurationRequest",
            "A load balancer cannot be attached to multiple subnets in the same Availability Zone",
        )
    row = next((balancer for balancer in store.all(BalancerRow) if balancer.request.name == params.name), None)
    if row is None:
        kind = "net" if params.type == "network" else "app"
        arn = f"{_ARN}:loadbalancer/{kind}/{params.name}/{_suffix(store, params.name)}"
        row = BalancerRow(id=arn, request=params, created_at=store.call.now)
        store.put(row)
        store.call.record("do", "load_balancer", row.id)
    elif row.request != params:
        raise AwsFailure(
            "DuplicateLoadBalancerName", "A load balancer with the same name exists, but with different settings"
        )
    return LoadBalancers(load_balancers=(_balancer(store, row),))


def create_listener(store: Store, params: CreateListener) -> Listeners:
    """Create a listener, once for each port."""
    if store.find(BalancerRow, params.load_balancer_arn) is None:
        raise AwsFailure("LoadBalancerNotFound", "One or more load balancers not found")
    for action in params.default_actions:
        _existing_group(store, action.target_group_arn)
    same_port = [row for row in _listeners(store, params.load_balancer_arn) if row.request.port == params.port]
    if same_port and same_port[0].request != params:
        raise AwsFailure("DuplicateListener", "A listener already exists on this port for this load balancer")
    arn = f"{params.load_balancer_arn.replace(':loadbalancer/', ':listener/')}/{params.port}"
    store.put(ListenerRow(id=arn, request=params))
    return Listeners(listeners=(Listener(listener_arn=arn, load_balancer_arn=params.load_balancer_arn),))


def describe_load_balancers(store: Store, params: Describe) -> LoadBalancers:
    """Load balancers, by name, by ARN or all."""
    wanted = {*params.names, *params.load_balancer_arns}
    rows = [
        balancer for balancer in store.all(BalancerRow) if not wanted or {balancer.request.name, balancer.id} & wanted
    ]
    if len(rows) < len(wanted):
        raise AwsFailure("LoadBalancerNotFound", f"Load balancers '[{', '.join(sorted(wanted))}]' not found")
    return LoadBalancers(load_balancers=tuple(_balancer(store, row) for row in rows))


def describe_target_groups(store: Store, params: Describe) -> TargetGroups:
    """Target groups, by name or all."""
    rows = [group for group in store.all(GroupRow) if not params.names or group.request.name in params.names]
    if len(rows) < len(params.names):
        raise AwsFailure("TargetGroupNotFound", "One or more target groups not found")
    return TargetGroups(target_groups=tuple(map(_group, rows)))


def describe_listeners(store: Store, params: DescribeListeners) -> Listeners:
    """The listeners of a load balancer."""
    if store.find(BalancerRow, params.load_balancer_arn) is None:
        raise AwsFailure("LoadBalancerNotFound", "One or more load balancers not found")
    rows = _listeners(store, params.load_balancer_arn)
    return Listeners(
        listeners=tuple(Listener(listener_arn=row.id, load_balancer_arn=params.load_balancer_arn) for row in rows)
    )


def describe_tags(store: Store, params: DescribeTags) -> TagDescriptions:
    """The tags of load balancers and target groups."""
    rows = [store.find(BalancerRow, arn) or store.find(GroupRow, arn) for arn in params.resource_arns]
    if None in rows:
        raise AwsFailure("LoadBalancerNotFound", "One or more load balancers not found")
    described = tuple(TagDescription(resource_arn=row.id, tags=row.request.tags) for row in rows if row)
    return TagDescriptions(tag_descriptions=described)


def delete_load_balancer(store: Store, params: DeleteLoadBalancer) -> Empty:
    """Delete a load balancer with its listeners; succeeds if it does not exist."""
    if row := store.find(BalancerRow, params.load_balancer_arn):
        store.delete(row)
        store.call.record("undo", "load_balancer", row.id)
        for listener in _listeners(store, row.id):
            store.delete(listener)
    return Empty()


def delete_target_group(store: Store, params: DeleteTargetGroup) -> Empty:
    """Delete a target group; succeeds if it does not exist."""
    listeners = [action for listener in store.all(ListenerRow) for action in listener.request.default_actions]
    if any(action.target_group_arn == params.target_group_arn for action in listeners):
        raise AwsFailure("ResourceInUse", f"Target group '{params.target_group_arn}' is currently in use by a listener")
    if row := store.find(GroupRow, params.target_group_arn):
        store.delete(row)
        store.call.record("undo", "target_group", row.id)
    return Empty()


def key_of_creation(params: CreateLoadBalancer | CreateTargetGroup) -> str:
    """The step's key in the tags of a new resource."""
    return key_of(params.tags)


def _existing_group(store: Store, arn: str) -> GroupRow:
    row = store.find(GroupRow, arn)
    if row is None:
        raise AwsFailure("TargetGroupNotFound", f"Target group '{arn}' not found")
    return row


def _listeners(store: Store, arn: str) -> list[ListenerRow]:
    return [row for row in store.all(ListenerRow) if row.request.load_balancer_arn == arn]


def _suffix(store: Store, name: str) -> str:
    return hashlib.sha256(f"{name} {store.call.now}".encode()).hexdigest()[:16]


def _group(row: GroupRow) -> TargetGroup:
    return TargetGroup(target_group_arn=row.id, target_group_name=row.request.name)


def _balancer(store: Store, row: BalancerRow) -> LoadBalancer:
    ready = row.created_at + store.call.settings.provision_delay_s <= store.call.now
    return LoadBalancer(
        load_balancer_arn=row.id,
        load_balancer_name=row.request.name,
        DNSName=f"{row.request.name}-{row.id[-16:]}.elb.us-east-1.amazonaws.com",
        state=State(code="active" if ready else "provisioning"),
    )
