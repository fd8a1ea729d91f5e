"""Host names on Route 53: some records are replaced by others in one atomic batch.

A batch ``{DELETE the old records, CREATE the new ones}`` fails if a record was changed in the meantime, and so does the
reverse batch that undoes it. A TXT record next to the address names the step; DNS shows it to everyone. Two sagas that
route the same new host name both create this record, so only one of them succeeds.
Source: the documentation of ChangeResourceRecordSets.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.options import ListedEffect
from countermand.saga.model.pending import Pending
from countermand.saga.model.types import Frozen, JsonObject, StepContext, Undone
from countermand.tools.providers.aws.connection import SETTLES_WITHIN, Refused, Response, call, call_all
from countermand.tools.providers.aws.load_balancers import Target

HostName = Annotated[
    str, StringConstraints(to_lower=True, max_length=253, pattern=r"^([A-Za-z0-9-]{1,63}\.)+[A-Za-z0-9-]{2,63}$")
]

Records = tuple[JsonObject, ...]
"""Record sets, exactly as AWS returns them."""

_OWNER, _LABEL = "_countermand.", "countermand "


class RouteHostName(Frozen):
    """Lead a host name to load balancers."""

    hostname: HostName = Field(description="The host name, fully qualified.")
    targets: tuple[Target, ...] = Field(min_length=1, max_length=10, description="The load balancers' targets.")
    replaces: Records = Field(description="The current records, exactly as read_host_name returned them.")


class Routed(Frozen):
    """A host name that leads to load balancers."""

    hostname: str


class Zone(Response):
    """A hosted zone."""

    id: str
    name: str


class Zones(Response):
    """Hosted zones."""

    hosted_zones: tuple[Zone, ...] = ()


class RecordSets(Response):
    """A list of record sets."""

    resource_record_sets: Records = ()


class ChangeInfo(Response):
    """The progress of a change."""

    id: str
    status: str


class Changed(Response):
    """The response to a change."""

    change_info: ChangeInfo


async def current_records(hostname: str) -> Records:
    """The records of a host name that a route replaces."""
    return await _current(await _zone_of(hostname), hostname)


async def replace(step: StepContext, route: RouteHostName) -> Routed | Pending:
    """Point a host name at load balancers, if it has the expected records; pending until the change has propagated."""
    own = [(f"{route.hostname}.", "A"), (f"{_OWNER}{route.hostname}.", "TXT")]
    for record in route.replaces:
        if (record.get("Name"), record.get("Type")) not in own:
            raise ToolRefused(
                f"replaces: the {record.get('Type')} record of {record.get('Name')} is not an address of "
                f"{route.hostname}: pass exactly what read_host_name returned"
            )
    zone, made = await _zone_of(route.hostname), _records(step, route)
    try:
        changed = await _change(step, zone, route.replaces, made)
    except Refused:
        if not _same(await _current(zone, route.hostname), made):
            raise
        # An earlier attempt did it.
        return Routed(hostname=route.hostname)
    return await _spread(changed.id, route)


async def find_replacement(step: StepContext, route: RouteHostName) -> Routed | Pending | None:
    """Probe a step: return its result (or ``Pending``) if the host name has the step's records, and otherwise None."""
    if not _same(await current_records(route.hostname), _records(step, route)):
        return None
    return await _spread(step.reference, route) if step.reference else Routed(hostname=route.hostname)


async def _spread(change_id: str, route: RouteHostName) -> Routed | Pending:
    try:
        described = await call("route53", "get_change", Changed, Id=change_id)
    except ToolRefused as refused:
        raise ToolUnavailable(f"the change was made, but its status can't be read: {refused}") from None
    if described.change_info.status == "INSYNC":
        return Routed(hostname=route.hostname)
    return Pending(reference=change_id, deadline=SETTLES_WITHIN, message=f"{route.hostname} to reach all name servers")


async def restore(step: StepContext, route: RouteHostName, result: Routed | None) -> Undone:
    """Put the previous records back, unless the host name was changed since.

    Raises:
        ToolRefused: It was changed since, and is left as it is.
    """
    zone = await _zone_of(route.hostname)
    current = await _current(zone, route.hostname)
    if _same(current, _records(step, route)):
        try:
            await _change(step, zone, current, route.replaces)
        except Refused as refused:
            raise ToolUnavailable(f"the record of {route.hostname} could not be restored yet: {refused}") from None
        return Undone(effective=True, detail="previous record restored" if route.replaces else "record deleted")
    ours = any(_owner(record) == step.step_key for record in current)
    if ours or (result is not None and current != route.replaces):
        raise ToolRefused(f"the record of {route.hostname} was changed since, and is left as it is")
    # Restored by an earlier attempt, or never changed.
    return Undone(effective=result is not None)


async def list_routes() -> list[ListedEffect]:
    """The host names that steps changed."""
    listed: list[ListedEffect] = []
    for zone in (await call_all("route53", "list_hosted_zones", Zones)).hosted_zones:
        record_sets = await call_all("route53", "list_resource_record_sets", RecordSets, HostedZoneId=zone.id)
        for record in record_sets.resource_record_sets:
            name, owner = str(record["Name"]), _owner(record)
            if name.startswith(_OWNER) and owner:
                hostname = name.removeprefix(_OWNER).removesuffix(".")
                listed.append(ListedEffect(key=owner, kind="route", id=hostname))
    return listed


async def _change(step: StepContext, zone_id: str, old: Records, new: Records) -> ChangeInfo:
    """Replace records by others in one batch."""
    batch = {"Comment": f"{_LABEL}{step.key}", "Changes": [*_changes("DELETE", old), *_changes("CREATE", new)]}
    changed = await call("route53", "change_resource_record_sets", Changed, HostedZoneId=zone_id, ChangeBatch=batch)
    return changed.change_info


def _changes(action: Literal["CREATE", "DELETE"], records: Iterable[JsonObject]) -> list[JsonObject]:
    return [{"Action": action, "ResourceRecordSet": record} for record in records]


async def _current(zone_id: str, hostname: str) -> Records:
    """Return a host name's A records, followed by the TXT record that names the step which created them."""
    records: list[JsonObject] = []
    for name, kind in ((f"{hostname}.", "A"), (f"{_OWNER}{hostname}.", "TXT")):
        listed = await call(
            "route53",
            "list_resource_record_sets",
            RecordSets,
            HostedZoneId=zone_id,
            StartRecordName=name,
            StartRecordType=kind,
        )
        matching = [
            record for record in listed.resource_record_sets if (record["Name"], record["Type"]) == (name, kind)
        ]
        records += sorted(matching, key=lambda record: str(record.get("SetIdentifier")))
    return tuple(records)


async def _zone_of(hostname: str) -> str:
    """The most specific hosted zone of a host name."""
    zones = (await call_all("route53", "list_hosted_zones", Zones)).hosted_zones
    matching = [zone for zone in zones if f".{hostname}.".endswith(f".{zone.name}")]
    if not matching:
        raise ToolRefused(f"the account has no hosted zone for {hostname}")
    name = max((zone.name for zone in matching), key=len)
    zone_id, *others = (zone.id for zone in matching if zone.name == name)
    if others:
        # Such as a public and a private one.
        raise ToolRefused(f"{hostname} is ambiguous: the account has {1 + len(others)} hosted zones named {name}")
    return zone_id


def _records(step: StepContext, route: RouteHostName) -> Records:
    """Build a step's records: an alias for each load balancer, equally weighted, and a TXT record with its key."""
    aliases: list[JsonObject] = []
    for target in sorted(route.targets, key=lambda target: target.address):
        alias: JsonObject = {
            "HostedZoneId": target.zone_id,
            # As Route 53 returns it; otherwise the undo would not recognize the record.
            "DNSName": f"{target.address.lower().removesuffix('.')}.",
            "EvaluateTargetHealth": False,
        }
        shared: JsonObject = {"SetIdentifier": target.address, "Weight": 1} if len(route.targets) > 1 else {}
        aliases.append({"Name": f"{route.hostname}.", "Type": "A", **shared, "AliasTarget": alias})
    owner: JsonObject = {"Value": f'"{_LABEL}{step.step_key}"'}
    marker: JsonObject = {
        "Name": f"{_OWNER}{route.hostname}.",
        "Type": "TXT",
        "TTL": 300,
        "ResourceRecords": [owner],
    }
    return (*aliases, marker)


def _same(current: Records, made: Records) -> bool:
    """Whether the current records are the ones that a step made; AWS may return more fields."""
    pairs = zip(current, made, strict=False)
    return len(current) == len(made) and all(record.items() <= pair.items() for pair, record in pairs)


def _owner(record: JsonObject) -> str:
    """The step's key in a TXT record."""
    values = record.get("ResourceRecords")
    first = values[0] if isinstance(values, list) and values else None
    text = str(first.get("Value", "")).strip('"') if isinstance(first, dict) else ""
    return text.removeprefix(_LABEL) if text.startswith(_LABEL) else ""
