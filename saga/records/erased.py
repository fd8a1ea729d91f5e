"""Finds the sagas that have left effects, and whose records were erased with their user.

A late copy of such a saga's request must not run. An erasure keeps nothing for that: the audit log has the saga's id
and its end anyway, and the id of a request's saga is derived from its key.
"""

from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter

from pydantic import TypeAdapter
from sqlalchemy import Connection, exists, func, select

from countermand.saga.audit.database import EntryRow, ReceiptRow, RecordRow
from countermand.saga.audit.entries import AuditEntry, CloseEntry, OutcomeEntry, RevokeEntry, StepEntry, UndoEntry
from countermand.saga.model.reports import CompensationStatus, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind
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
        .order_by(ReceiptRow.saga, EntryRow.leaf, EntryRow.seq)
    )
    erased: list[str] = []
    for saga_id, of_saga in groupby(rows, itemgetter(0)):
        entries = [_ENTRY.validate_json(body) for _, body in of_saga]
        if _had_effect(entries) and _still_counts(entries, since):
            erased.append(saga_id)
    return sorted(erased)


def _had_effect(entries: Iterable[AuditEntry]) -> bool:
    """Whether a saga has closed with an effect of its own. Only then is it certain to have had a record."""
    writes: set[str] = set()
    undone: set[str] = set()
    for entry in entries:
        match entry:
            case StepEntry(effect=EffectKind.COMPENSABLE | EffectKind.IRREVERSIBLE):
                writes.add(entry.key)
            case OutcomeEntry(outcome=CallOutcome.REFUSED) | OutcomeEntry(repeated=True):
                writes.discard(entry.key)
            case UndoEntry(compensation=CompensationStatus.DONE | CompensationStatus.NOOP):
                undone.add(entry.key)
            # A saga may commit after it has undone an optional call. One that is rolled back has a record anyway.
            case CloseEntry(state=SagaState.COMMITTED) if writes <= undone:
                pass
            case CloseEntry() if writes:
                return True
            case _:
                pass
    return False


def _still_counts(entries: Iterable[AuditEntry], since: int) -> bool:
    """Whether a saga has closed since this time, and not by a complete rollback, after which it may be tried again."""
    is_revoked = False
    counts = False
    for entry in entries:
        match entry:
            case RevokeEntry():
                is_revoked = True
            # What a person has revoked must not come back with a copy of its request.
            case CloseEntry(state=SagaState.COMPENSATED) if not is_revoked:
                counts = False
            case CloseEntry(time=closed) if microseconds(closed) >= since:
                counts = True
            case _:
                pass
    return counts
