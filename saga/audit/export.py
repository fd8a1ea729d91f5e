"""Exports the audit log: as receipts with inclusion proofs, or as events for a SIEM."""

import json
from collections.abc import Callable, Iterable, Iterator

from countermand.saga.audit.chain import Tree, TreeHead, inclusion_ranges, leaf_hash, range_hash
from countermand.saga.audit.checks import read_leaf
from countermand.saga.audit.database import Leaf, LogReader
from countermand.saga.audit.entries import (
    ApprovalEntry,
    CloseEntry,
    Entry,
    OutcomeEntry,
    ResidualEntry,
    RestoreEntry,
    StepEntry,
    UndoEntry,
    VerdictEntry,
)
from countermand.saga.model.errors import AuditError
from countermand.saga.model.reports import Compensation, SagaState
from countermand.saga.model.types import Effect, JsonObject, Outcome

Proof = list[bytes]

VERSION = "1.3.0"

_APPLICATION, _API_ACTIVITY = 6, 6003
_CREATE, _READ, _DELETE, _OTHER = 1, 2, 4, 99
_INFORMATIONAL, _MEDIUM, _HIGH = 1, 3, 4
_SUCCESS, _FAILURE = 1, 2
_USER, _ADMIN, _SYSTEM = 1, 2, 3


# Exports receipts with inclusion proofs as JSON lines. examples/verify_audit.py verifies them without this code.
#
# The first line is the signed tree head. Every other line is a leaf: its receipt, entries and proof under that head.


def export(reader: LogReader) -> Iterator[str]:
    """Export the whole log.

    Raises:
        AuditError: The log is empty, or a receipt is missing.
    """
    head = _head(reader)
    tree = Tree()
    for leaf in reader.leaves():
        tree.append(leaf_hash(_body(leaf).encode()))
    return _lines(
        head,
        reader.leaves(),
        lambda leaf: [range_hash(leaves, tree.node) for leaves in inclusion_ranges(leaf, head.size)],
    )


def prove(reader: LogReader, saga_id: str) -> Iterator[str]:
    """Export the receipts of one saga, for a third party that must not see the others.

    Raises:
        AuditError: The log has no receipt of the saga.
    """
    leaves = reader.leaves_of(saga_id)
    if not leaves:
        raise AuditError(f"saga {saga_id!r} is not in the audit log: `countermand audit export` lists all sagas")
    head = _head(reader)
    return _lines(head, leaves, lambda leaf: reader.inclusion(leaf, head.size))


def _lines(head: TreeHead, leaves: Iterable[Leaf], proof: Callable[[int], Proof]) -> Iterator[str]:
    yield json.dumps({"type": "countermand.export/1", "head": head.model_dump(mode="json")})
    for leaf in leaves:
        yield json.dumps(
            {
                "leaf": leaf.number,
                "receipt": json.loads(_body(leaf)),
                "entries": [json.loads(body) for _, body in leaf.records],
                "proof": [sibling.hex() for sibling in proof(leaf.number)],
            }
        )


def _head(reader: LogReader) -> TreeHead:
    head = reader.head()
    if head is None:
        raise AuditError("the audit log is empty: no saga has been recorded yet")
    return head


def _body(leaf: Leaf) -> str:
    if leaf.receipt is None:
        raise AuditError(f"the receipt of leaf {leaf.number} is missing from the log: run `countermand audit verify`")
    return leaf.receipt.body


# Exports the log as events of the Open Cybersecurity Schema Framework (OCSF 1.3), for a SIEM.
#
# Each entry is one API Activity: https://schema.ocsf.io/1.3.0/classes/api_activity. Fields that the schema lacks are in
# ``unmapped``. The events have no proofs: the log remains the evidence.


def export_ocsf(reader: LogReader) -> Iterator[str]:
    """Every entry of the log as a line of JSON, in the order of the log.

    Raises:
        AuditError: A receipt is missing or unreadable.
    """
    tools: dict[str, str] = {}
    for leaf in reader.leaves():
        receipt, entries = read_leaf(leaf)
        for entry in entries:
            if isinstance(entry, StepEntry):
                tools[entry.key] = entry.tool
            yield json.dumps(_event(f"{leaf.number}.{entry.seq}", receipt.saga, entry, tools))


def _event(uid: str, saga_id: str, entry: Entry, tools: dict[str, str]) -> JsonObject:
    activity = _activity(entry)
    kind, _, name = entry.actor.partition(":")
    user_type = {"operator": _ADMIN, "customer": _USER, "user": _USER}.get(kind, _SYSTEM)
    tool = entry.tool if isinstance(entry, VerdictEntry) else tools.get(getattr(entry, "key", ""), "")
    return {
        "category_uid": _APPLICATION,
        "class_uid": _API_ACTIVITY,
        "activity_id": activity,
        "activity_name": entry.kind,
        "type_uid": _API_ACTIVITY * 100 + activity,
        "time": int(entry.time.timestamp() * 1000),
        "severity_id": _severity(entry),
        "status_id": _FAILURE if _failed(entry) else _SUCCESS,
        "metadata": {
            "version": VERSION,
            "uid": uid,
            "correlation_uid": saga_id,
            "product": {"name": "Countermand", "vendor_name": "Countermand"},
        },
        "actor": {"user": {"name": name or kind, "type_id": user_type}},
        "api": {"operation": f"{entry.kind} {tool}".strip()},
        "src_endpoint": {"svc_name": "countermand"},
        "resources": [{"uid": saga_id, "type": "saga"}],
        "unmapped": entry.model_dump(mode="json", exclude={"seq", "time", "actor", "kind"}, exclude_none=True),
    }


def _activity(entry: Entry) -> int:
    match entry:
        case StepEntry():
            return _READ if entry.effect is Effect.READ else _CREATE
        case UndoEntry():
            return _DELETE
        case _:
            return _OTHER


def _failed(entry: Entry) -> bool:
    match entry:
        case VerdictEntry():
            return entry.verdict == "refused"
        case ApprovalEntry():
            return not entry.granted
        case OutcomeEntry():
            return entry.outcome is not Outcome.DONE
        case UndoEntry():
            return entry.compensation is Compensation.FAILED
        case CloseEntry():
            return entry.state is not SagaState.COMMITTED
        case _:
            return False


def _severity(entry: Entry) -> int:
    """High where an effect remains that should not, or receipts are lost; medium for other failures."""
    remains = isinstance(entry, ResidualEntry | RestoreEntry) or (
        isinstance(entry, CloseEntry) and entry.state is SagaState.NEEDS_ATTENTION
    )
    return _HIGH if remains else _MEDIUM if _failed(entry) else _INFORMATIONAL
