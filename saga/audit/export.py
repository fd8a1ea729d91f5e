"""Exports the audit log: as receipts with inclusion proofs, or as events for a SIEM.

``chain.py`` explains receipts, leaves and heads.
"""

import json
from collections.abc import Callable, Iterable, Iterator

from countermand.saga.audit.chain import MerkleTree, TreeHead, inclusion_ranges, leaf_hash, range_hash
from countermand.saga.audit.database import LogReader, StoredLeaf
from countermand.saga.audit.entries import (
    ApprovalEntry,
    AuditEntry,
    CloseEntry,
    OutcomeEntry,
    ResidualEntry,
    RestoreEntry,
    StepEntry,
    UndoEntry,
    VerdictEntry,
)
from countermand.saga.audit.receipt_checks import read_leaf
from countermand.saga.model.errors import AuditError
from countermand.saga.model.reports import CompensationStatus, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject

Proof = list[bytes]

VERSION = "1.3.0"
"""The version of OCSF. The numbers below are from its schema."""

_CATEGORY_APPLICATION = 6
_CLASS_API_ACTIVITY = 6003

_ACTIVITY_CREATE = 1
_ACTIVITY_READ = 2
_ACTIVITY_DELETE = 4
_ACTIVITY_OTHER = 99

_SEVERITY_INFORMATIONAL = 1
_SEVERITY_MEDIUM = 3
_SEVERITY_HIGH = 4

_STATUS_SUCCESS = 1
_STATUS_FAILURE = 2

_USER_REGULAR = 1
_USER_ADMIN = 2
_USER_SYSTEM = 3


# Exports receipts with inclusion proofs as JSON lines. examples/verify_audit.py verifies them without this code.
#
# The first line is the signed tree head. Every other line is a leaf: its receipt, entries and proof under that head.


def export(reader: LogReader) -> Iterator[str]:
    """Export the whole log.

    Raises:
        AuditError: The log is empty, or a receipt is missing.
    """
    head = _head(reader)
    # Every leaf needs a proof, so build the tree in memory once, and spare a query for each.
    tree = MerkleTree()
    for leaf in reader.leaves():
        tree.append(leaf_hash(_body(leaf).encode()))

    def proof_of(leaf: int) -> Proof:
        return [range_hash(leaves, tree.node) for leaves in inclusion_ranges(leaf, head.size)]

    return _lines(head, reader.leaves(), proof_of)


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


def _lines(head: TreeHead, leaves: Iterable[StoredLeaf], proof: Callable[[int], Proof]) -> Iterator[str]:
    yield json.dumps({"type": "countermand.export/1", "head": head.model_dump(mode="json")})
    for leaf in leaves:
        yield json.dumps(
            {
                "leaf": leaf.number,
                "receipt": json.loads(_body(leaf)),
                "entries": [json.loads(row.body) for row in leaf.entry_rows],
                "proof": [sibling.hex() for sibling in proof(leaf.number)],
            }
        )


def _head(reader: LogReader) -> TreeHead:
    head = reader.head()
    if head is None:
        raise AuditError("the audit log is empty: no saga has been recorded yet")
    return head


def _body(leaf: StoredLeaf) -> str:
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
    # The entries of an outcome and an undo name only their step's key. Its tool is in the step's earlier entry.
    tool_by_key: dict[str, str] = {}
    for leaf in reader.leaves():
        receipt, entries = read_leaf(leaf)
        for entry in entries:
            if isinstance(entry, StepEntry):
                tool_by_key[entry.key] = entry.tool
            yield json.dumps(_event(f"{leaf.number}.{entry.seq}", receipt.saga, entry, tool_by_key))


def _event(uid: str, saga_id: str, entry: AuditEntry, tool_by_key: dict[str, str]) -> JsonObject:
    """Convert an entry to an OCSF event."""
    activity = _activity(entry)
    # An actor is "operator:ada", or only a role, such as "janitor".
    role, _, name = entry.actor.partition(":")
    user_type = {"operator": _USER_ADMIN, "customer": _USER_REGULAR, "user": _USER_REGULAR}.get(role, _USER_SYSTEM)
    step_key = getattr(entry, "key", "")
    tool = entry.tool if isinstance(entry, VerdictEntry) else tool_by_key.get(step_key, "")

    return {
        "category_uid": _CATEGORY_APPLICATION,
        "class_uid": _CLASS_API_ACTIVITY,
        "activity_id": activity,
        "activity_name": entry.kind,
        "type_uid": _CLASS_API_ACTIVITY * 100 + activity,
        "time": int(entry.time.timestamp() * 1000),
        "severity_id": _severity(entry),
        "status_id": _STATUS_FAILURE if _failed(entry) else _STATUS_SUCCESS,
        "metadata": {
            "version": VERSION,
            "uid": uid,
            "correlation_uid": saga_id,
            "product": {"name": "Countermand", "vendor_name": "Countermand"},
        },
        "actor": {"user": {"name": name or role, "type_id": user_type}},
        "api": {"operation": f"{entry.kind} {tool}".strip()},
        "src_endpoint": {"svc_name": "countermand"},
        "resources": [{"uid": saga_id, "type": "saga"}],
        "unmapped": entry.model_dump(mode="json", exclude={"seq", "time", "actor", "kind"}, exclude_none=True),
    }


def _activity(entry: AuditEntry) -> int:
    match entry:
        case StepEntry():
            return _ACTIVITY_READ if entry.effect is EffectKind.READ else _ACTIVITY_CREATE
        case UndoEntry():
            return _ACTIVITY_DELETE
        case _:
            return _ACTIVITY_OTHER


def _failed(entry: AuditEntry) -> bool:
    match entry:
        case VerdictEntry():
            return entry.verdict == "refused"
        case ApprovalEntry():
            return not entry.granted
        case OutcomeEntry():
            return entry.outcome is not CallOutcome.DONE
        case UndoEntry():
            return entry.compensation is CompensationStatus.FAILED
        case CloseEntry():
            return entry.state is not SagaState.COMMITTED
        case _:
            return False


def _severity(entry: AuditEntry) -> int:
    """High where an effect remains that should not, or receipts are lost; medium for other failures."""
    if isinstance(entry, ResidualEntry | RestoreEntry):
        return _SEVERITY_HIGH
    if isinstance(entry, CloseEntry) and entry.state is SagaState.NEEDS_ATTENTION:
        return _SEVERITY_HIGH
    if _failed(entry):
        return _SEVERITY_MEDIUM
    return _SEVERITY_INFORMATIONAL
