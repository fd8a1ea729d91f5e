"""Network load balancers, each with its target group and listener.

Elastic Load Balancing has no tokens. The names are digests of the step's key, and creating the same name again with the
same settings succeeds. A deleted name is free again, so an undo is repeated when no call can still be running
(it is not fenced). Source: the documentation of CreateLoadBalancer and CreateTargetGroup.
"""

import hashlib

from pydantic import Field

from countermand.saga.model.errors import PresumedRefusal, ToolRefused, ToolUnavailable
from countermand.saga.model.pending import Pending
from countermand.saga.model.tool_options import ListedEffect
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools.providers.aws.connection import (
    KEY_TAG,
    PENDING_DEADLINE,
    AwsRefused,
    AwsResponse,
    call,
    call_all,
)
from countermand.tools.providers.aws.instances import InstanceResponse, ResourceTag, describe

PORT = 80

_TAGS_PER_CALL = 20
"""AWS describes the tags of at most this many resources in one call."""


class AliasTarget(FrozenModel):
    """What an alias record needs to lead to a load balancer: its DNS name, and the hosted zone of that name."""

    address: str = Field(pattern=r"^[A-Za-z0-9.-]{1,253}$")
    zone_id: str = Field(pattern=r"^[A-Z0-9]{1,32}$")


class LoadBalancer(FrozenModel):
    """A load balancer. It may still be starting."""

    load_balancer_arn: str
    target: AliasTarget


class BalancerStateResponse(AwsResponse):
    """A load balancer's state."""

    code: str


class LoadBalancerDescription(AwsResponse):
    """A load balancer at AWS."""

    load_balancer_arn: str
    dns_name: str = Field(alias="DNSName")
    canonical_hosted_zone_id: str
    state: BalancerStateResponse


class LoadBalancersResponse(AwsResponse):
    """Load balancers."""

    load_balancers: tuple[LoadBalancerDescription, ...] = ()


class TargetGroup(AwsResponse):
    """A target group at AWS."""

    target_group_arn: str


class TargetGroupsResponse(AwsResponse):
    """Target groups."""

    target_groups: tuple[TargetGroup, ...] = ()


class ListenersResponse(AwsResponse):
    """Listeners."""

    listeners: tuple[AwsResponse, ...] = ()


class TagDescription(AwsResponse):
    """A resource's tags."""

    resource_arn: str
    tags: tuple[ResourceTag, ...]


class TagsResponse(AwsResponse):
    """The tags of several resources."""

    tag_descriptions: tuple[TagDescription, ...]


async def create(step: StepContext, instance_ids: tuple[str, ...]) -> LoadBalancer:
    """Create a load balancer in front of instances, which may still be starting."""
    instances = await describe(*instance_ids)
    if missing := set(instance_ids) - {instance.instance_id for instance in instances}:
        raise _not_listed_yet(", ".join(sorted(missing)))
    stopped = [instance.instance_id for instance in instances if instance.state.name not in {"pending", "running"}]
    if stopped:
        raise ToolRefused(f"{', '.join(stopped)}: not running: name only instances that run, or are starting")
    if len({instance.vpc_id for instance in instances}) != 1:
        raise ToolRefused("the instances are not in one VPC: create a load balancer for each VPC")

    group = await _create_group(step, instances[0].vpc_id)
    try:
        balancer = await _create_balancer(step, group, instances)
    except AwsRefused as refused:
        # The target group exists by now. A refusal would tell the saga that there is nothing to undo.
        raise ToolUnavailable(f"created only in part: {refused}") from None
    if balancer.state.code == "failed":
        raise ToolUnavailable(f"created only in part: AWS could not set up {_resource_name(step)}")
    return _result(balancer)


async def _create_group(step: StepContext, vpc_id: str) -> TargetGroup:
    created = await call(
        "elbv2",
        "create_target_group",
        TargetGroupsResponse,
        Name=_resource_name(step),
        Protocol="TCP",
        Port=PORT,
        VpcId=vpc_id,
        # Instances that are named by their address can be registered before they run.
        TargetType="ip",
        Tags=_tags(step),
    )
    return created.target_groups[0]


async def _create_balancer(
    step: StepContext, group: TargetGroup, instances: list[InstanceResponse]
) -> LoadBalancerDescription:
    """Add the instances to the target group, and create a load balancer whose listener forwards to that group."""
    targets = [{"Id": instance.private_ip_address} for instance in instances]
    await call("elbv2", "register_targets", AwsResponse, TargetGroupArn=group.target_group_arn, Targets=targets)

    # A load balancer takes one subnet in each zone, and from there reaches the zone's other subnets.
    in_order = sorted(instances, key=lambda instance: instance.subnet_id)
    subnet_by_zone = {instance.placement.availability_zone: instance.subnet_id for instance in in_order}
    created = await call(
        "elbv2",
        "create_load_balancer",
        LoadBalancersResponse,
        Name=_resource_name(step),
        Type="network",
        Subnets=sorted(subnet_by_zone.values()),
        Tags=_tags(step),
    )
    balancer = created.load_balancers[0]

    await call(
        "elbv2",
        "create_listener",
        AwsResponse,
        LoadBalancerArn=balancer.load_balancer_arn,
        Protocol="TCP",
        Port=PORT,
        DefaultActions=[{"Type": "forward", "TargetGroupArn": group.target_group_arn}],
    )
    return balancer


async def find(step: StepContext) -> ProbeResult[LoadBalancer]:
    """Probe a step's load balancer. If only some of its parts exist, the answer is ``UNKNOWN``."""
    balancer = await _find_balancer(step)
    group = await _find_group(step)
    if balancer is None and group is None:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    if balancer is None:
        return ProbeResult(ProbeAnswer.UNKNOWN)

    # The listener is the last part that ``create`` makes.
    described = await call("elbv2", "describe_listeners", ListenersResponse, LoadBalancerArn=balancer.load_balancer_arn)
    if not described.listeners or balancer.state.code == "failed":
        return ProbeResult(ProbeAnswer.UNKNOWN)
    return ProbeResult(ProbeAnswer.LANDED, _result(balancer))


async def delete(step: StepContext) -> UndoResult | Pending:
    """Delete a step's load balancer and its target group, or whichever of them exists."""
    balancer = await _find_balancer(step)
    group = await _find_group(step)

    if balancer is not None:
        await call("elbv2", "delete_load_balancer", AwsResponse, LoadBalancerArn=balancer.load_balancer_arn)
    if group is not None:
        try:
            await call("elbv2", "delete_target_group", AwsResponse, TargetGroupArn=group.target_group_arn)
        except AwsRefused as refused:
            if refused.code != "ResourceInUse":
                raise
            # A deleted load balancer keeps using its target group for a while.
            return Pending(
                reference=_resource_name(step), deadline=PENDING_DEADLINE, message="the load balancer to disappear"
            )
    return UndoResult(effective=balancer is not None or group is not None)


async def is_active(arn: str) -> bool:
    """Whether a load balancer has started. Raises ``ToolRefused`` if it never will."""
    balancer = await _describe_balancer(LoadBalancerArns=[arn])
    if balancer is None:
        raise _not_listed_yet(arn)
    if balancer.state.code == "failed":
        raise ToolRefused(f"AWS could not set up {arn}: undo it, and create another one")
    # An impaired load balancer forwards traffic too, and only can't grow.
    return balancer.state.code in {"active", "active_impaired"}


def _not_listed_yet(what: str) -> PresumedRefusal:
    """The error for a resource that may be too new for AWS's lists. The call has had no effect, and is retried."""
    return PresumedRefusal(f"AWS does not list {what}: check that it exists in this region", busy=True)


async def list_load_balancers() -> list[ListedEffect]:
    """The load balancers that steps created; of a call that failed halfway, this may be only the target group."""
    groups = (await call_all("elbv2", "describe_target_groups", TargetGroupsResponse)).target_groups
    balancers = (await call_all("elbv2", "describe_load_balancers", LoadBalancersResponse)).load_balancers

    arns_by_step = await _arns_by_step([group.target_group_arn for group in groups])
    # A step that has both is listed by its load balancer.
    arns_by_step.update(await _arns_by_step([balancer.load_balancer_arn for balancer in balancers]))
    return [ListedEffect(key=key, kind="load_balancer", id=arn) for key, arn in arns_by_step.items()]


async def _arns_by_step(arns: list[str]) -> dict[str, str]:
    """Map step keys to ARNs, for those of the given resources that are tagged with a step's key."""
    by_step: dict[str, str] = {}
    for start in range(0, len(arns), _TAGS_PER_CALL):
        batch = arns[start : start + _TAGS_PER_CALL]
        described = await call("elbv2", "describe_tags", TagsResponse, ResourceArns=batch)
        for resource in described.tag_descriptions:
            for tag in resource.tags:
                if tag.key == KEY_TAG:
                    by_step[tag.value] = resource.resource_arn
    return by_step


async def _find_balancer(step: StepContext) -> LoadBalancerDescription | None:
    return await _describe_balancer(Names=[_resource_name(step)])


async def _describe_balancer(**selection: list[str]) -> LoadBalancerDescription | None:
    try:
        described = await call("elbv2", "describe_load_balancers", LoadBalancersResponse, **selection)
    except AwsRefused as refused:
        if refused.code != "LoadBalancerNotFound":
            raise
        return None
    return described.load_balancers[0]


async def _find_group(step: StepContext) -> TargetGroup | None:
    try:
        described = await call("elbv2", "describe_target_groups", TargetGroupsResponse, Names=[_resource_name(step)])
    except AwsRefused as refused:
        if refused.code != "TargetGroupNotFound":
            raise
        return None
    return described.target_groups[0]


def _resource_name(step: StepContext) -> str:
    """Derive a resource name from the step's key. AWS allows at most 32 letters, digits and hyphens."""
    return f"cm-{hashlib.sha256(step.step_key.encode()).hexdigest()[:28]}"


def _tags(step: StepContext) -> list[dict[str, str]]:
    """The tags by which ``list_load_balancers`` attributes a resource to its step."""
    return [{"Key": KEY_TAG, "Value": step.step_key}]


def _result(balancer: LoadBalancerDescription) -> LoadBalancer:
    return LoadBalancer(
        load_balancer_arn=balancer.load_balancer_arn,
        target=AliasTarget(address=balancer.dns_name, zone_id=balancer.canonical_hosted_zone_id),
    )
