"""Finds the sagas that have left effects, and whose records were erased with their user.

A late copy of such a saga's request must not run. An erasure keeps nothing for that: the audit log has the saga's id
and its end anyway, and the id of a request's saga is derived from its key.
"""

from pydantic import TypeAdapter
from sqlalchemy import Connection, exists, func, select

from countermand.saga.audit.database import EntryRow, ReceiptRow, RecordRow
from countermand.saga.audit.entries import AuditEntry, CloseEntry, RevokeEntry, StepEntry
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import EffectKind
from countermand.saga.records.timestamps import microseconds

_ENTRY = TypeAdapter[AuditEntry](AuditEntry)


def erased_sagas(prefix: str, since: int, connection: Connection) -> list[str]:
    """Return those whose ids have a prefix, and whose records would not have expired. This scans all receipts.

    ``since`` is in microseconds since 1970.
    """
    rows = connection.execute(
        select(ReceiptRow.saga, EntryRow.body)
        .join(EntryRow, EntryRow.leaf == ReceiptRow.leaf)
        # A range would depend on the database's collation, and SQLite's LIKE ignores case.
        .where(func.substr(ReceiptRow.saga, 1, len(prefix)) == prefix)
        .where(~exists().where(RecordRow.saga == ReceiptRow.saga))
        .order_by(EntryRow.leaf, EntryRow.seq)
    )
    written: set[str] = set()
    revoked: set[str] = set()
    counting: set[str] = set()
    for saga_id, body in rows:
        match _ENTRY.validate_json(body):
            case StepEntry(effect=EffectKind.COMPENSABLE | EffectKind.IRREVERSIBLE):
                written.add(saga_id)
            case RevokeEntry():
                revoked.add(saga_id)
            # What a person has revoked must not come back with a copy of its request.
            case CloseEntry(state=SagaState.COMPENSATED) if saga_id not in revoked:
                counting.discard(saga_id)
            case CloseEntry(time=closed) if microseconds(closed) >= since:
                counting.add(saga_id)
            case _:
                pass
    return sorted(written & counting)
