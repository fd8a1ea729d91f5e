"""Host names on Route 53: some records are replaced by others in one atomic batch.

A batch ``{DELETE the old records, CREATE the new ones}`` fails if a record was changed in the meantime, and so does the
reverse batch that undoes it. A TXT record next to the address names the step; DNS shows it to everyone. Two sagas that
route the same new host name both create this record, so only one of them succeeds::

    shop.example.com.               A     alias of the load balancer
    _countermand.shop.example.com.  TXT   "countermand <the step's key>"

Source: the documentation of ChangeResourceRecordSets.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.pending import Pending
from countermand.saga.model.tool_options import ListedEffect
from countermand.saga.model.types import FrozenModel, JsonObject, StepContext, UndoResult
from countermand.tools.providers.aws.connection import PENDING_DEADLINE, AwsRefused, AwsResponse, call, call_all
from countermand.tools.providers.aws.load_balancers import AliasTarget

HostName = Annotated[
    str, StringConstraints(to_lower=True, max_length=253, pattern=r"^([A-Za-z0-9-]{1,63}\.)+[A-Za-z0-9-]{2,63}$")
]

Records = tuple[JsonObject, ...]
"""Record sets, exactly as AWS returns them."""

_MARKER_PREFIX = "_countermand."
"""Precedes the host name in the name of the marker: the TXT record that names the step."""

_LABEL = "countermand "
"""Precedes the step's key in a marker's text, and in the comment of a batch."""


class RouteHostName(FrozenModel):
    """Lead a host name to load balancers."""

    hostname: HostName = Field(description="The host name, fully qualified.")
    targets: tuple[AliasTarget, ...] = Field(min_length=1, max_length=10, description="The load balancers' targets.")
    replaces: Records = Field(description="The current records, exactly as read_host_name returned them.")


class RoutedHostName(FrozenModel):
    """A host name that leads to load balancers."""

    hostname: str


class HostedZone(AwsResponse):
    """A hosted zone."""

    id: str
    name: str


class HostedZonesResponse(AwsResponse):
    """Hosted zones."""

    hosted_zones: tuple[HostedZone, ...] = ()


class RecordSetsResponse(AwsResponse):
    """A list of record sets."""

    resource_record_sets: Records = ()


class ChangeInfo(AwsResponse):
    """The progress of a change."""

    id: str
    status: str


class ChangeResponse(AwsResponse):
    """The response to a change."""

    change_info: ChangeInfo


async def current_records(hostname: str) -> Records:
    """The records of a host name that a route replaces."""
    return await _read_records(await _zone_of(hostname), hostname)


async def replace(step: StepContext, route: RouteHostName) -> RoutedHostName | Pending:
    """Point a host name at load balancers, if it has the expected records; pending until the change has propagated."""
    # The batch deletes whatever ``replaces`` lists, so a model must not slip in the records of another host.
    allowed = _names_and_types(route.hostname)
    for record in route.replaces:
        if (record.get("Name"), record.get("Type")) not in allowed:
            raise ToolRefused(
                f"replaces: the {record.get('Type')} record of {record.get('Name')} is not an address of "
                f"{route.hostname}: pass exactly what read_host_name returned"
            )

    zone = await _zone_of(route.hostname)
    new_records = _records_of_step(step, route)
    try:
        change = await _change(step, zone, route.replaces, new_records)
    except AwsRefused:
        current = await _read_records(zone, route.hostname)
        if _are_same(current, new_records):
            # The batch failed because an earlier attempt of this step has already replaced the records.
            return RoutedHostName(hostname=route.hostname)
        raise
    return await _routed_once_propagated(change.id, route)


async def find_replacement(step: StepContext, route: RouteHostName) -> RoutedHostName | Pending | None:
    """Probe a step: return its result (or ``Pending``) if the host name has the step's records, and otherwise None."""
    if not _are_same(await current_records(route.hostname), _records_of_step(step, route)):
        return None
    if step.reference:
        # The call was pending, and its reference is the id of the change.
        return await _routed_once_propagated(step.reference, route)
    return RoutedHostName(hostname=route.hostname)


async def _routed_once_propagated(change_id: str, route: RouteHostName) -> RoutedHostName | Pending:
    """Return the result if a change has reached all name servers, and otherwise ``Pending``."""
    try:
        described = await call("route53", "get_change", ChangeResponse, Id=change_id)
    except ToolRefused as refused:
        # A refusal would tell the saga that there is nothing to undo.
        raise ToolUnavailable(f"the change was made, but its status can't be read: {refused}") from None
    if described.change_info.status == "INSYNC":
        return RoutedHostName(hostname=route.hostname)
    return Pending(
        reference=change_id, deadline=PENDING_DEADLINE, message=f"{route.hostname} to reach all name servers"
    )


async def restore(step: StepContext, route: RouteHostName, result: RoutedHostName | None) -> UndoResult:
    """Put the previous records back, unless the host name was changed since.

    Raises:
        ToolRefused: The host name was changed since, and is left as it is.
    """
    zone = await _zone_of(route.hostname)
    current = await _read_records(zone, route.hostname)
    if _are_same(current, _records_of_step(step, route)):
        try:
            await _change(step, zone, current, route.replaces)
        except AwsRefused as refused:
            # The records may have changed since they were read. The next attempt reads them again.
            raise ToolUnavailable(f"the record of {route.hostname} could not be restored yet: {refused}") from None
        return UndoResult(effective=True, detail="previous record restored" if route.replaces else "record deleted")

    # The current records are not the step's. Either the step is not in effect, or its records were edited.
    still_has_marker = any(_step_key_in(record) == step.step_key for record in current)
    # Without a result, other records may just mean that the step's batch has failed. With one, somebody has replaced
    # the step's records, unless the previous ones are back.
    was_routed = result is not None
    was_overwritten = was_routed and current != route.replaces
    if still_has_marker or was_overwritten:
        raise ToolRefused(f"the record of {route.hostname} was changed since, and is left as it is")
    # An earlier attempt of this undo has restored the records, or the step has never changed them.
    return UndoResult(effective=was_routed)


async def list_routes() -> list[ListedEffect]:
    """The host names that steps changed."""
    listed: list[ListedEffect] = []
    zones = await call_all("route53", "list_hosted_zones", HostedZonesResponse)
    for zone in zones.hosted_zones:
        record_sets = await call_all("route53", "list_resource_record_sets", RecordSetsResponse, HostedZoneId=zone.id)
        for record in record_sets.resource_record_sets:
            name = str(record["Name"])
            step_key = _step_key_in(record)
            if name.startswith(_MARKER_PREFIX) and step_key:
                hostname = name.removeprefix(_MARKER_PREFIX).removesuffix(".")
                listed.append(ListedEffect(key=step_key, kind="route", id=hostname))
    return listed


async def _change(step: StepContext, zone_id: str, old: Records, new: Records) -> ChangeInfo:
    """Replace records by others in one batch."""
    batch = {"Comment": f"{_LABEL}{step.key}", "Changes": [*_changes("DELETE", old), *_changes("CREATE", new)]}
    changed = await call(
        "route53", "change_resource_record_sets", ChangeResponse, HostedZoneId=zone_id, ChangeBatch=batch
    )
    return changed.change_info


def _changes(action: Literal["CREATE", "DELETE"], records: Iterable[JsonObject]) -> list[JsonObject]:
    return [{"Action": action, "ResourceRecordSet": record} for record in records]


def _names_and_types(hostname: str) -> list[tuple[str, str]]:
    """The name and the type of the records that make up a route: the address, and the marker."""
    return [(f"{hostname}.", "A"), (f"{_MARKER_PREFIX}{hostname}.", "TXT")]


async def _read_records(zone_id: str, hostname: str) -> Records:
    """Return a host name's A records, followed by the TXT record that names the step which created them."""
    records: list[JsonObject] = []
    for name, kind in _names_and_types(hostname):
        listed = await call(
            "route53",
            "list_resource_record_sets",
            RecordSetsResponse,
            HostedZoneId=zone_id,
            StartRecordName=name,
            StartRecordType=kind,
        )
        # Route 53 starts the list at that name and type, and continues with the other records of the zone.
        matching = [
            record for record in listed.resource_record_sets if record["Name"] == name and record["Type"] == kind
        ]
        # ``_are_same`` compares in order, and this is the order of ``_records_of_step``.
        records += sorted(matching, key=lambda record: str(record.get("SetIdentifier")))
    return tuple(records)


async def _zone_of(hostname: str) -> str:
    """Return the id of a host name's most specific hosted zone: ``eu.example.com`` rather than ``example.com``."""
    zones = (await call_all("route53", "list_hosted_zones", HostedZonesResponse)).hosted_zones
    matching = [zone for zone in zones if f".{hostname}.".endswith(f".{zone.name}")]
    if not matching:
        raise ToolRefused(f"the account has no hosted zone for {hostname}")

    name = max((zone.name for zone in matching), key=len)
    zone_ids = [zone.id for zone in matching if zone.name == name]
    if len(zone_ids) > 1:
        # For example, a public and a private zone have the same name.
        raise ToolRefused(f"{hostname} is ambiguous: the account has {len(zone_ids)} hosted zones named {name}")
    return zone_ids[0]


def _records_of_step(step: StepContext, route: RouteHostName) -> Records:
    """Build a step's records: an alias for each load balancer, equally weighted, and a TXT record with its key."""
    aliases: list[JsonObject] = []
    for target in sorted(route.targets, key=lambda target: target.address):
        alias: JsonObject = {
            "HostedZoneId": target.zone_id,
            # As Route 53 returns it; otherwise the undo would not recognize the record.
            "DNSName": f"{target.address.lower().removesuffix('.')}.",
            "EvaluateTargetHealth": False,
        }
        weighting: JsonObject = {}
        if len(route.targets) > 1:
            # Several records of one name and type need an identifier and a weight each.
            weighting = {"SetIdentifier": target.address, "Weight": 1}
        aliases.append({"Name": f"{route.hostname}.", "Type": "A", **weighting, "AliasTarget": alias})

    marker: JsonObject = {
        "Name": f"{_MARKER_PREFIX}{route.hostname}.",
        "Type": "TXT",
        "TTL": 300,
        "ResourceRecords": [{"Value": f'"{_LABEL}{step.step_key}"'}],
    }
    return (*aliases, marker)


def _are_same(current: Records, made: Records) -> bool:
    """Whether the current records are the ones that a step made; AWS may return more fields."""
    if len(current) != len(made):
        return False
    return all(ours.items() <= found.items() for found, ours in zip(current, made, strict=True))


def _step_key_in(record: JsonObject) -> str:
    """Return the step's key in the text of a marker; empty for any other record."""
    values = record.get("ResourceRecords")
    if not isinstance(values, list) or not values:
        return ""
    first = values[0]
    if not isinstance(first, dict):
        return ""
    text = str(first.get("Value", "")).strip('"')
    return text.removeprefix(_LABEL) if text.startswith(_LABEL) else ""
