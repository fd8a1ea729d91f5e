"""Route 53: atomic change batches, and their propagation.

A batch is applied completely or not at all. DELETE must name exactly the current record, and CREATE fails if there is
one. Source: the documentation of ChangeResourceRecordSets in botocore.
"""

from typing import Literal

from pydantic import Field

from order_desk.world.wires.aws.models import Aws, timestamp
from order_desk.world.wires.aws.protocol import AwsFailure
from order_desk.world.wires.store import Store, StoredObject

ZONES = {f"Z0{number}COUNTERMAND": name for number, name in enumerate(("example.com.", "example.dev.", "example.org."))}
"""The account's hosted zones, by id."""


class ResourceRecord(Aws):
    """One value of a record."""

    value: str


class AliasTarget(Aws):
    """An AWS resource that a record points to."""

    hosted_zone_id: str
    DNSName: str = Field(alias="DNSName")
    evaluate_target_health: bool


class RecordSet(Aws):
    """All values of a name and type; several sets of one name need a ``SetIdentifier`` and a ``Weight``."""

    name: str
    type: Literal["A", "AAAA", "CNAME", "TXT"]
    set_identifier: str | None = Field(default=None, min_length=1, max_length=128)
    weight: int | None = Field(default=None, ge=0, le=255)
    TTL: int | None = Field(default=None, alias="TTL")
    resource_records: tuple[ResourceRecord, ...] | None = None
    alias_target: AliasTarget | None = None


class Change(Aws):
    """One change of a batch."""

    action: Literal["CREATE", "DELETE", "UPSERT"]
    resource_record_set: RecordSet


class ChangeBatch(Aws):
    """Changes that are applied together."""

    changes: tuple[Change, ...] = Field(min_length=1)
    comment: str | None = Field(default=None, max_length=256)


class ChangeResourceRecordSets(Aws):
    """A request to change records."""

    hosted_zone_id: str
    change_batch: ChangeBatch


class ChangeInfo(Aws):
    """The progress of a batch."""

    id: str
    status: Literal["PENDING", "INSYNC"]
    submitted_at: str
    comment: str | None = None


class Changed(Aws):
    """The response to a change."""

    change_info: ChangeInfo


class GetChange(Aws):
    """A request for the progress of a batch."""

    id: str


class ListRecords(Aws):
    """A request for records, from a name and type on."""

    hosted_zone_id: str
    start_record_name: str = ""
    start_record_type: str = ""
    max_items: int = Field(default=300, ge=1)


class Records(Aws):
    """One page of records."""

    resource_record_sets: tuple[RecordSet, ...]
    is_truncated: bool
    next_record_name: str | None = None
    next_record_type: str | None = None
    max_items: int


class ListZones(Aws):
    """A request for all hosted zones."""


class Zone(Aws):
    """A hosted zone."""

    id: str
    name: str
    caller_reference: str = "countermand"


class Zones(Aws):
    """Hosted zones in a response."""

    hosted_zones: tuple[Zone, ...]
    marker: str = ""
    is_truncated: bool = False
    max_items: int = 100


class RecordRow(StoredObject):
    """A stored record set."""

    zone: str
    record: RecordSet


class ChangeRow(StoredObject):
    """A stored batch, with the records that it replaced."""

    changed_at: float
    comment: str | None
    replaced: tuple[RecordSet, ...]
    created: tuple[RecordSet, ...]


def change_record_sets(store: Store, params: ChangeResourceRecordSets) -> Changed:
    """Apply a batch completely, or not at all."""
    zone = _zone(params.hosted_zone_id)
    before = {row.id: row for row in store.all(RecordRow) if row.zone == zone}
    after = dict(before)
    problems = [problem for change in params.change_batch.changes if (problem := _apply(after, zone, change))]
    if problems:
        raise AwsFailure("InvalidChangeBatch", f"[{', '.join(problems)}]")
    gone = [row for name, row in before.items() if after.get(name) != row]
    new = [row for name, row in after.items() if before.get(name) != row]
    for row in gone:
        store.delete(row)
    for row in new:
        store.put(row)
    return _record_change(store, params, tuple(row.record for row in gone), tuple(row.record for row in new))


def _apply(records: dict[str, RecordRow], zone: str, change: Change) -> str | None:
    """Apply one change to a zone's records; returns the problem, if there is one."""
    record = _normalized(change.resource_record_set)
    shown = f"resource record set [name='{record.name}', type='{record.type}']"
    row = RecordRow(id=f"{zone}/{record.name}/{record.type}/{record.set_identifier or ''}", zone=zone, record=record)
    if not f".{record.name}".endswith(f".{ZONES[zone]}"):
        return f"RRSet with DNS name {record.name} is not permitted in zone {ZONES[zone]}"
    if change.action == "DELETE":
        current = records.pop(row.id, None)
        reason = "it was not found" if current is None else "the values provided do not match the current values"
        return None if current == row else f"Tried to delete {shown} but {reason}"
    if change.action == "CREATE" and row.id in records:
        return f"Tried to create {shown} but it already exists"
    if _conflicts(record, [value.record for value in records.values() if value.id != row.id]):
        return f"{shown} conflicts with another one of that name"
    records[row.id] = row
    return None


def get_change(store: Store, params: GetChange) -> Changed:
    """The progress of a batch."""
    row = store.find(ChangeRow, params.id)
    if row is None:
        raise AwsFailure("NoSuchChange", f"Could not find resource with ID: {params.id}", status=404)
    return _changed(store, row)


def list_record_sets(store: Store, params: ListRecords) -> Records:
    """Records by name, with the name's labels reversed, and by type."""
    zone = _zone(params.hosted_zone_id)
    start = (_order(_normalized_name(params.start_record_name)), params.start_record_type)
    records = sorted(
        (row.record for row in store.all(RecordRow) if row.zone == zone),
        key=lambda record: (_order(record.name), record.type, record.set_identifier or ""),
    )
    records = [record for record in records if (_order(record.name), record.type) >= start]
    shown, rest = records[: params.max_items], records[params.max_items :]
    return Records(
        resource_record_sets=tuple(shown),
        is_truncated=bool(rest),
        next_record_name=rest[0].name if rest else None,
        next_record_type=rest[0].type if rest else None,
        max_items=params.max_items,
    )


def list_zones(_store: Store, _params: ListZones) -> Zones:
    """All hosted zones."""
    return Zones(hosted_zones=tuple(Zone(id=f"/hostedzone/{zone}", name=name) for zone, name in ZONES.items()))


def key_of_change(params: ChangeResourceRecordSets) -> str:
    """The step's key in the comment of a batch."""
    return (params.change_batch.comment or "").removeprefix("countermand ")


def _record_change(
    store: Store, params: ChangeResourceRecordSets, replaced: tuple[RecordSet, ...], created: tuple[RecordSet, ...]
) -> Changed:
    """Store a batch. One that restores what an earlier batch replaced is an undo in the ledger."""
    reverse = _as_set(replaced), _as_set(created)
    undoes = any((_as_set(row.created), _as_set(row.replaced)) == reverse for row in store.all(ChangeRow))
    row = ChangeRow(
        id=store.new_id("C", "").upper(),
        changed_at=store.call.now,
        comment=params.change_batch.comment,
        replaced=replaced,
        created=created,
    )
    store.put(row)
    name = params.change_batch.changes[0].resource_record_set.name
    store.call.record("undo" if undoes else "do", "record", _normalized_name(name))
    return _changed(store, row)


def _as_set(records: tuple[RecordSet, ...]) -> set[str]:
    return {record.model_dump_json() for record in records}


def _changed(store: Store, row: ChangeRow) -> Changed:
    propagated = row.changed_at + store.call.settings.propagation_delay_s <= store.call.now
    return Changed(
        change_info=ChangeInfo(
            id=f"/change/{row.id}",
            status="INSYNC" if propagated else "PENDING",
            submitted_at=timestamp(row.changed_at),
            comment=row.comment,
        )
    )


def _zone(identity: str) -> str:
    zone = identity.removeprefix("/hostedzone/")
    if zone not in ZONES:
        raise AwsFailure("NoSuchHostedZone", f"No hosted zone found with ID: {zone}", status=404)
    return zone


def _conflicts(record: RecordSet, others: list[RecordSet]) -> bool:
    """A CNAME allows no other record of its name, and a simple record no weighted one of its name and type."""
    named = [other for other in others if other.name == record.name]
    alone = any("CNAME" in {record.type, row.type} and record.type != row.type for row in named)
    simple = [row for row in named if row.type == record.type and (row.weight is None or record.weight is None)]
    return alone or bool(simple)


def _normalized(record: RecordSet) -> RecordSet:
    if (record.alias_target is None) == (record.resource_records is None):
        raise AwsFailure("InvalidInput", "Specify either an alias target or resource records with a TTL")
    if (record.set_identifier is None) != (record.weight is None):
        raise AwsFailure("InvalidInput", "SetIdentifier and Weight need each other")
    return record.model_copy(update={"name": _normalized_name(record.name)})


def _normalized_name(name: str) -> str:
    return f"{name.lower().removesuffix('.')}." if name else ""


def _order(name: str) -> list[str]:
    return name.removesuffix(".").split(".")[::-1] if name else []
