"""Exports the log as events of the Open Cybersecurity Schema Framework (OCSF 1.3), for a SIEM.

Each entry is one API Activity: https://schema.ocsf.io/1.3.0/classes/api_activity. Fields that the schema lacks are in
``unmapped``. The events have no proofs: the log remains the evidence.
"""

import json
from collections.abc import Iterator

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
from countermand.saga.audit.leaf_checks import read_leaf
from countermand.saga.audit.reader import LogReader
from countermand.saga.model.reports import Compensation, SagaState
from countermand.saga.model.types import Effect, JsonObject, Outcome

VERSION = "1.3.0"

_APPLICATION, _API_ACTIVITY = 6, 6003
_CREATE, _READ, _DELETE, _OTHER = 1, 2, 4, 99
_INFORMATIONAL, _MEDIUM, _HIGH = 1, 3, 4
_SUCCESS, _FAILURE = 1, 2
_USER, _ADMIN, _SYSTEM = 1, 2, 3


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
