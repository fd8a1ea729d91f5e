"""EC2 instances: launched once for each step, and terminated.

A launch sends the step's key as its client token. If the launch is repeated, EC2 returns the same
instances. It keeps the token until at least 24 hours after their termination, so a repeat that arrives late
launches nothing.

But a token that was never used can't be blocked. An undo that finds no instance is therefore repeated when no launch
can still be running (it is not fenced), and it polls, because a new instance can be missing from lists.
Source: https://docs.aws.amazon.com/ec2/latest/devguide/ec2-api-idempotency.html.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.pending import Pending
from countermand.saga.model.tool_options import ListedEffect
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from countermand.tools.providers.aws.connection import (
    KEY_TAG,
    PENDING_DEADLINE,
    TOOL_TAG,
    AwsRefused,
    AwsResponse,
    call,
    call_all,
    poll,
    visible_within,
)

TERMINATION_DELAY = timedelta(seconds=15)
"""Delay before an instance that is not visible yet is polled again."""

_LISTED_WITHIN = timedelta(minutes=5)
"""How long EC2 may deny that a new instance exists. Source: "Eventual consistency" in its developer guide."""

_GONE = frozenset({"shutting-down", "terminated"})


@dataclass(frozen=True, kw_only=True)
class LaunchSpec:
    """The instances to launch.

    Attributes:
        tool: The name of the tool that launches them.
        image_id: The image.
        instance_type: The instance type.
        count: The number of instances.
        subnet_id: The subnet; by default one of the account's default network.
    """

    tool: str
    image_id: str
    instance_type: str
    count: int = 1
    subnet_id: str | None = None


class LaunchedInstances(FrozenModel):
    """Launched instances. They may still be starting.

    Attributes:
        instance_ids: Their ids at EC2.
    """

    instance_ids: tuple[str, ...]


class InstanceStateResponse(AwsResponse):
    """An instance's state."""

    name: str


class ResourceTag(AwsResponse):
    """A tag."""

    key: str
    value: str


class Placement(AwsResponse):
    """Where an instance runs."""

    availability_zone: str = ""


class InstanceResponse(AwsResponse):
    """An instance at EC2."""

    instance_id: str
    state: InstanceStateResponse
    placement: Placement = Placement()
    private_ip_address: str = ""
    subnet_id: str = ""
    vpc_id: str = ""
    tags: tuple[ResourceTag, ...] = ()


class ReservationResponse(AwsResponse):
    """The instances of one launch."""

    instances: tuple[InstanceResponse, ...] = ()


class DescribeInstancesResponse(AwsResponse):
    """EC2's response to ``describe_instances``: one reservation for each launch."""

    reservations: tuple[ReservationResponse, ...] = ()


async def launch(step: StepContext, wanted: LaunchSpec) -> LaunchedInstances:
    """Launch instances. A repeat of the step gets the instances of the first attempt."""
    tags = [{"Key": KEY_TAG, "Value": step.step_key}, {"Key": TOOL_TAG, "Value": wanted.tool}]
    subnet = {} if wanted.subnet_id is None else {"SubnetId": wanted.subnet_id}
    reservation = await call(
        "ec2",
        "run_instances",
        ReservationResponse,
        ImageId=wanted.image_id,
        InstanceType=wanted.instance_type,
        MinCount=wanted.count,
        MaxCount=wanted.count,
        ClientToken=_token(step),
        TagSpecifications=[{"ResourceType": "instance", "Tags": tags}],
        **subnet,
    )
    if any(instance.state.name in _GONE for instance in reservation.instances):
        # The step was undone. EC2 still knows the client token, and returned the old instances.
        raise ToolRefused("an earlier attempt launched these instances, and they were terminated since")
    return _result(reservation.instances)


async def find_launch(step: StepContext) -> ProbeResult[LaunchedInstances]:
    """Whether a step's instances were launched, and are not terminated."""
    alive = [instance for instance in await _launched(step) if instance.state.name not in _GONE]
    if not alive:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    return ProbeResult(ProbeAnswer.LANDED, _result(alive))


async def terminate(step: StepContext, result: LaunchedInstances | None) -> UndoResult | Pending:
    """Terminate a step's instances; pending while they shut down."""
    if result is None:
        # The launch's response was lost, so its instances are looked up by the client token.
        result = _result(await _launched(step))
    ids = result.instance_ids
    if not ids:
        return UndoResult(effective=False)

    # EC2 terminates nothing if one of the ids is unknown to it, so only those that it lists are sent.
    listed = await describe(*ids)
    if alive := [instance.instance_id for instance in listed if instance.state.name not in _GONE]:
        try:
            await call("ec2", "terminate_instances", AwsResponse, InstanceIds=alive)
        except AwsRefused as refused:
            raise _retryable_if_not_found(refused) from None
        listed = await describe(*ids)

    # An instance is missing both just after its launch and long after its termination. Only time tells which, so the
    # reference has the time at which the undo began.
    began = (step.undo_reference or "").partition("@")[2] or str(int(time.time()))
    may_still_appear = len(listed) < len(ids) and time.time() < int(began) + _LISTED_WITHIN.total_seconds()
    if may_still_appear or any(instance.state.name != "terminated" for instance in listed):
        return Pending(reference=f"{ids[0]}@{began}", deadline=PENDING_DEADLINE, message="the instances to shut down")
    if not listed:
        return UndoResult(effective=False, detail="EC2 no longer lists them")
    return UndoResult(effective=True, detail=f"terminated {', '.join(_result(listed).instance_ids)}")


async def describe(*instance_ids: str) -> list[InstanceResponse]:
    """Read those of these instances that EC2 lists. Unlike ``InstanceIds``, a filter allows others to be missing."""
    return await _matching({"instance-id": instance_ids})


async def list_instances(tool: str) -> list[ListedEffect]:
    """The instances that a tool launched and that are not terminated, as one effect for each step."""
    states = ["pending", "running", "stopping", "stopped"]
    ids_by_step: dict[str, list[str]] = {}
    for instance in await _matching({f"tag:{TOOL_TAG}": [tool], "instance-state-name": states}):
        step_key = next(tag.value for tag in instance.tags if tag.key == KEY_TAG)
        ids_by_step.setdefault(step_key, []).append(instance.instance_id)
    return [ListedEffect(key=key, kind="instances", id=",".join(sorted(ids))) for key, ids in ids_by_step.items()]


def _token(step: StepContext) -> str:
    """A launch's client token. A key of 0.4 was the step's id, and could be too long, so its digest was sent."""
    return sha256(step.step_key.encode()).hexdigest() if step.step_key == step.step_id else step.step_key


async def _launched(step: StepContext) -> list[InstanceResponse]:
    """Find a step's instances by its client token. This polls, because EC2 can take some time to list new ones."""
    return await poll(lambda: _matching({"client-token": [_token(step)]}), within=visible_within())


def _retryable_if_not_found(refused: AwsRefused) -> ToolRefused | ToolUnavailable:
    """Convert a "not found" refusal to a retryable error, since a new instance may not be visible yet."""
    if refused.code == "InvalidInstanceID.NotFound":
        return ToolUnavailable(str(refused), retry_after=TERMINATION_DELAY)
    return refused


async def _matching(wanted: Mapping[str, Sequence[str]]) -> list[InstanceResponse]:
    filters = [{"Name": name, "Values": values} for name, values in wanted.items()]
    described = await call_all("ec2", "describe_instances", DescribeInstancesResponse, Filters=filters)
    return [instance for reservation in described.reservations for instance in reservation.instances]


def _result(instances: list[InstanceResponse] | tuple[InstanceResponse, ...]) -> LaunchedInstances:
    return LaunchedInstances(instance_ids=tuple(sorted(instance.instance_id for instance in instances)))
