"""Network load balancers, each with its target group and listener.

Elastic Load Balancing has no tokens. The names are digests of the step's key, and creating the same name again with the
same settings succeeds. A deleted name is free again, so an undo is repeated when no call can still be running
(``rejects_late_calls=False``). Source: the documentation of CreateLoadBalancer and CreateTargetGroup.
"""

import hashlib

from pydantic import Field

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.options import ListedEffect
from countermand.saga.model.pending import Pending
from countermand.saga.model.types import Frozen, ProbeAnswer, Probed, StepContext, Undone
from countermand.tools.providers.aws.connection import KEY_TAG, SETTLES_WITHIN, Refused, Response, call, call_all
from countermand.tools.providers.aws.instances import Tag, describe

PORT = 80

_TAGS_PER_CALL = 20


class Target(Frozen):
    """What an alias record needs to lead to a load balancer: its DNS name, and the hosted zone of that name."""

    address: str = Field(pattern=r"^[A-Za-z0-9.-]{1,253}$")
    zone_id: str = Field(pattern=r"^[A-Z0-9]{1,32}$")


class LoadBalancer(Frozen):
    """A load balancer. It may still be starting."""

    load_balancer_arn: str
    target: Target


class BalancerState(Response):
    """A load balancer's state."""

    code: str


class Balancer(Response):
    """A load balancer at AWS."""

    load_balancer_arn: str
    dns_name: str = Field(alias="DNSName")
    canonical_hosted_zone_id: str
    state: BalancerState


class Balancers(Response):
    """Load balancers."""

    load_balancers: tuple[Balancer, ...] = ()


class Group(Response):
    """A target group at AWS."""

    target_group_arn: str


class Groups(Response):
    """Target groups."""

    target_groups: tuple[Group, ...] = ()


class Listeners(Response):
    """Listeners."""

    listeners: tuple[Response, ...] = ()


class TagDescription(Response):
    """A resource's tags."""

    resource_arn: str
    tags: tuple[Tag, ...]


class TagDescriptions(Response):
    """The tags of several resources."""

    tag_descriptions: tuple[TagDescription, ...]


async def create(step: StepContext, instance_ids: tuple[str, ...]) -> LoadBalancer:
    """Create a load balancer in front of instances, which may still be starting."""
    instances = await describe(*instance_ids)
    if stopped := [instance.instance_id for instance in instances if instance.state.name not in {"pending", "running"}]:
        raise ToolRefused(f"{', '.join(stopped)}: not running: name only instances that run, or are starting")
    if len({instance.vpc_id for instance in instances}) != 1:
        raise ToolRefused("the instances are not in one VPC: create a load balancer for each VPC")
    tags = [{"Key": KEY_TAG, "Value": step.step_key}]
    name = _name(step)
    made = await call(
        "elbv2",
        "create_target_group",
        Groups,
        Name=name,
        Protocol="TCP",
        Port=PORT,
        VpcId=instances[0].vpc_id,
        # Targets by address can be registered before they run.
        TargetType="ip",
        Tags=tags,
    )
    group = made.target_groups[0].target_group_arn
    try:
        targets = [{"Id": instance.private_ip_address} for instance in instances]
        await call("elbv2", "register_targets", Response, TargetGroupArn=group, Targets=targets)
        subnets = sorted({instance.subnet_id for instance in instances})
        created = await call(
            "elbv2", "create_load_balancer", Balancers, Name=name, Type="network", Subnets=subnets, Tags=tags
        )
        balancer = created.load_balancers[0]
        await call(
            "elbv2",
            "create_listener",
            Response,
            LoadBalancerArn=balancer.load_balancer_arn,
            Protocol="TCP",
            Port=PORT,
            DefaultActions=[{"Type": "forward", "TargetGroupArn": group}],
        )
    except Refused as refused:
        # A part exists: this is not a refusal without an effect.
        raise ToolUnavailable(f"created only in part: {refused}") from None
    if balancer.state.code == "failed":
        raise ToolUnavailable(f"created only in part: AWS could not set up {name}")
    return _result(balancer)


async def find(step: StepContext, _args: object) -> Probed[LoadBalancer]:
    """Whether a step's load balancer exists. It is complete once it has its listener."""
    balancer, group = await _balancer(step), await _group(step)
    if balancer is None:
        return Probed(ProbeAnswer.NOT_LANDED if group is None else ProbeAnswer.UNKNOWN)
    described = await call("elbv2", "describe_listeners", Listeners, LoadBalancerArn=balancer.load_balancer_arn)
    complete = described.listeners and balancer.state.code != "failed"
    return Probed(ProbeAnswer.LANDED, _result(balancer)) if complete else Probed(ProbeAnswer.UNKNOWN)


async def delete(step: StepContext) -> Undone | Pending:
    """Delete a step's load balancer and its target group."""
    balancer, group = await _balancer(step), await _group(step)
    if balancer is not None:
        await call("elbv2", "delete_load_balancer", Response, LoadBalancerArn=balancer.load_balancer_arn)
    try:
        if group is not None:
            await call("elbv2", "delete_target_group", Response, TargetGroupArn=group.target_group_arn)
    except Refused as refused:
        if refused.code != "ResourceInUse":
            raise
        return Pending(reference=_name(step), deadline=SETTLES_WITHIN, message="the load balancer to disappear")
    return Undone(effective=balancer is not None or group is not None)


async def is_active(arn: str) -> bool:
    """Whether a load balancer has started. Raises ``ToolRefused`` if it never will."""
    described = await call("elbv2", "describe_load_balancers", Balancers, LoadBalancerArns=[arn])
    states = {balancer.state.code for balancer in described.load_balancers}
    if "failed" in states:
        raise ToolRefused(f"AWS could not set up {arn}: undo it, and create another one")
    return states == {"active"}


async def list_load_balancers() -> list[ListedEffect]:
    """The load balancers that steps created; of a call that failed halfway, this may be only the target group."""
    groups = (await call_all("elbv2", "describe_target_groups", Groups)).target_groups
    balancers = (await call_all("elbv2", "describe_load_balancers", Balancers)).load_balancers
    by_step = await _by_step([group.target_group_arn for group in groups])
    by_step |= await _by_step([balancer.load_balancer_arn for balancer in balancers])
    return [ListedEffect(key=key, kind="load_balancer", id=arn) for key, arn in by_step.items()]


async def _by_step(arns: list[str]) -> dict[str, str]:
    """Map step keys to ARNs, for those of the given resources that are tagged with a step's key."""
    by_step: dict[str, str] = {}
    for start in range(0, len(arns), _TAGS_PER_CALL):
        some = arns[start : start + _TAGS_PER_CALL]
        described = await call("elbv2", "describe_tags", TagDescriptions, ResourceArns=some)
        by_step |= {
            tag.value: description.resource_arn
            for description in described.tag_descriptions
            for tag in description.tags
            if tag.key == KEY_TAG
        }
    return by_step


async def _balancer(step: StepContext) -> Balancer | None:
    try:
        described = await call("elbv2", "describe_load_balancers", Balancers, Names=[_name(step)])
    except Refused as refused:
        if refused.code != "LoadBalancerNotFound":
            raise
        return None
    return described.load_balancers[0]


async def _group(step: StepContext) -> Group | None:
    try:
        described = await call("elbv2", "describe_target_groups", Groups, Names=[_name(step)])
    except Refused as refused:
        if refused.code != "TargetGroupNotFound":
            raise
        return None
    return described.target_groups[0]


def _name(step: StepContext) -> str:
    """Derive a resource name from the step's key. AWS allows at most 32 letters, digits and hyphens."""
    return f"cm-{hashlib.sha256(step.step_key.encode()).hexdigest()[:28]}"


def _result(balancer: Balancer) -> LoadBalancer:
    return LoadBalancer(
        load_balancer_arn=balancer.load_balancer_arn,
        target=Target(address=balancer.dns_name, zone_id=balancer.canonical_hosted_zone_id),
    )
