"""EC2: run, describe and terminate instances.

Sources: https://docs.aws.amazon.com/ec2/latest/devguide/ec2-api-idempotency.html and
https://docs.aws.amazon.com/ec2/latest/devguide/eventual-consistency.html. A ``stale`` fault delays the visibility of
new instances.
"""

import hashlib

from pydantic import Field

from order_desk.world.wires.aws.models import Aws, Filter, Tag, key_of, page, timestamp
from order_desk.world.wires.aws.protocol import AwsFailure
from order_desk.world.wires.store import Store, StoredObject

TOKEN_KEPT_S = 24 * 60 * 60
"""A client token is valid for at least this time after its instances were terminated."""

LISTED_S = 60 * 60
"""Terminated instances remain visible for about an hour."""

STATES = {"pending": 0, "running": 16, "shutting-down": 32, "terminated": 48}


class TagSpecification(Aws):
    """The tags of a kind of resource."""

    resource_type: str
    tags: tuple[Tag, ...]


class RunInstances(Aws):
    """A request to launch instances."""

    image_id: str = Field(pattern="^ami-")
    instance_type: str
    min_count: int = Field(ge=1)
    max_count: int = Field(ge=1, le=100)
    client_token: str = Field(default="", max_length=64)
    subnet_id: str = "subnet-0a1b2c3d"
    security_group_ids: tuple[str, ...] = ()
    tag_specifications: tuple[TagSpecification, ...] = ()


class State(Aws):
    """An instance's state."""

    code: int
    name: str


class Placement(Aws):
    """Where an instance runs."""

    availability_zone: str


class Instance(Aws):
    """An instance in a response."""

    instance_id: str
    image_id: str
    instance_type: str
    client_token: str
    launch_time: str
    placement: Placement
    private_ip_address: str
    state: State
    subnet_id: str
    vpc_id: str = "vpc-0a1b2c3d"
    tags: tuple[Tag, ...]


class Reservation(Aws):
    """The instances of one launch."""

    reservation_id: str
    instances: tuple[Instance, ...]


class DescribeInstances(Aws):
    """A request for instances, by id or by filters."""

    instance_ids: tuple[str, ...] = ()
    filters: tuple[Filter, ...] = ()
    max_results: int = Field(default=1000, ge=5, le=1000)
    next_token: str | None = None


class Reservations(Aws):
    """One page of launches."""

    reservations: tuple[Reservation, ...]
    next_token: str | None


class TerminateInstances(Aws):
    """A request to terminate instances."""

    instance_ids: tuple[str, ...] = Field(min_length=1)


class StateChange(Aws):
    """An instance that is being terminated."""

    instance_id: str
    current_state: State
    previous_state: State


class StateChanges(Aws):
    """The response to a termination."""

    terminating_instances: tuple[StateChange, ...]


class InstanceRow(StoredObject):
    """A stored instance, and the request that launched it."""

    request: RunInstances
    launched_at: float
    terminated_at: float | None = None
    address: str


def run_instances(store: Store, params: RunInstances) -> Reservation:
    """Launch instances once for each client token."""
    now = store.call.now
    known = [
        instance
        for instance in _instances(store, kept_s=TOKEN_KEPT_S)
        if params.client_token and instance.request.client_token == params.client_token
    ]
    if known and known[0].request != params:
        raise AwsFailure(
            "IdempotentParameterMismatch",
            "The client token you have provided is associated with a resource with different parameters.",
        )
    if any(instance.terminated_at is not None for instance in known):
        raise AwsFailure(
            "IdempotentInstanceTerminated",
            "The client token you have provided is associated with a terminated instance.",
        )
    if not known:
        first = store.new_id("i", "-")
        for number in range(params.max_count):
            digest = hashlib.sha256(f"{first} {number}".encode()).digest()
            made = InstanceRow(
                id=f"i-{digest.hex()[:17]}", request=params, launched_at=now, address=f"10.0.{digest[0]}.{digest[1]}"
            )
            store.put(made)
            store.call.record("do", "instance", made.id)
            known.append(made)
    return _reservation(store, sorted(known, key=lambda instance: instance.id))


def describe_instances(store: Store, params: DescribeInstances) -> Reservations:
    """The instances that are visible now."""
    rows = _instances(store, kept_s=LISTED_S)
    if missing := sorted(set(params.instance_ids) - {row.id for row in rows}):
        raise _not_found(missing)
    rows = [row for row in rows if not params.instance_ids or row.id in params.instance_ids]
    rows = [row for row in rows if all(_matches(store, row, wanted) for wanted in params.filters)]
    shown, following = page(list(rows), params.next_token, params.max_results)
    return Reservations(reservations=tuple(_reservation(store, [instance]) for instance in shown), next_token=following)


def terminate_instances(store: Store, params: TerminateInstances) -> StateChanges:
    """Terminate instances, or none if one of them is not visible. Repeating it changes nothing."""
    rows = [row for row in _instances(store, kept_s=LISTED_S) if row.id in params.instance_ids]
    if missing := sorted(set(params.instance_ids) - {row.id for row in rows}):
        raise _not_found(missing)
    changes: list[StateChange] = []
    for row in sorted(rows, key=lambda row: row.id):
        before = _state(store, row)
        if row.terminated_at is None:
            row = row.model_copy(update={"terminated_at": store.call.now})  # noqa: PLW2901 - its next version
            store.put(row)
            store.call.record("undo", "instance", row.id)
        changes.append(StateChange(instance_id=row.id, previous_state=before, current_state=_state(store, row)))
    return StateChanges(terminating_instances=tuple(changes))


def _instances(store: Store, *, kept_s: float) -> list[InstanceRow]:
    """All instances but those that were terminated more than ``kept_s`` seconds ago."""
    now = store.call.now
    return [row for row in store.all(InstanceRow) if row.terminated_at is None or row.terminated_at + kept_s > now]


def _not_found(ids: list[str]) -> AwsFailure:
    return AwsFailure("InvalidInstanceID.NotFound", f"The instance IDs '{', '.join(ids)}' do not exist")


def _state(store: Store, row: InstanceRow) -> State:
    now, settings = store.call.now, store.call.settings
    if row.terminated_at is not None:
        name = "terminated" if row.terminated_at + settings.terminate_delay_s <= now else "shutting-down"
    else:
        name = "running" if row.launched_at + settings.provision_delay_s <= now else "pending"
    return State(code=STATES[name], name=name)


def _tags(row: InstanceRow) -> tuple[Tag, ...]:
    return tuple(
        tag
        for specification in row.request.tag_specifications
        if specification.resource_type == "instance"
        for tag in specification.tags
    )


def _matches(store: Store, row: InstanceRow, wanted: Filter) -> bool:
    tags = {tag.key: tag.value for tag in _tags(row)}
    match wanted.name:
        case "client-token":
            return row.request.client_token in wanted.values
        case "instance-id":
            return row.id in wanted.values
        case "instance-state-name":
            return _state(store, row).name in wanted.values
        case "tag-key":
            return bool(tags.keys() & set(wanted.values))
        case name if name.startswith("tag:"):
            return tags.get(name.removeprefix("tag:")) in wanted.values
        case name:
            raise AwsFailure("InvalidParameterValue", f"The filter '{name}' is invalid")


def _reservation(store: Store, rows: list[InstanceRow]) -> Reservation:
    instances = tuple(
        Instance(
            instance_id=row.id,
            image_id=row.request.image_id,
            instance_type=row.request.instance_type,
            client_token=row.request.client_token,
            launch_time=timestamp(row.launched_at),
            placement=Placement(availability_zone=zone_of(row.request.subnet_id)),
            private_ip_address=row.address,
            state=_state(store, row),
            subnet_id=row.request.subnet_id,
            tags=_tags(row),
        )
        for row in rows
    )
    return Reservation(reservation_id=f"r-{rows[0].id.removeprefix('i-')}", instances=instances)


def zone_of(subnet_id: str) -> str:
    """A subnet's zone. Every subnet exists, and those whose ids end alike are in one zone."""
    return f"us-east-1{subnet_id[-1]}"


def key_of_launch(params: RunInstances) -> str:
    """The step's key in the tags of a launch."""
    return key_of(tuple(tag for specification in params.tag_specifications for tag in specification.tags))
