"""Checks the records of closed sagas against the receipts that were signed with them."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pydantic import ValidationError
from sqlalchemy import Connection, select

from countermand.saga.audit.chain import Receipt, RecordSeal, sha256
from countermand.saga.audit.database import ClosingRow, ReceiptRow, RecordRow
from countermand.saga.audit.findings import Finding, FindingKind
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.leaf_checks import signature_fault


class StoredClosing(NamedTuple):
    """A closing's row, with the columns of its record that never change."""

    leaf: int
    saga: str
    execution: str
    tenant: str
    account: str | None
    started: int
    decided: int
    state: str
    nonce: bytes
    line: bytes
    body: bytes

    @property
    def seal(self) -> RecordSeal:
        """What its receipt signs."""
        # An edited row may have values of any type.
        parts = (sha256(value if isinstance(value, bytes) else repr(value).encode("utf-16")) for value in self)
        return RecordSeal(execution=str(self.execution), digest=sha256("".join(parts).encode()))


def closings_of(connection: Connection, record: int) -> list[StoredClosing]:
    """The closings of a record as they are stored, the one that is true last."""
    of_record = (RecordRow.saga, RecordRow.execution, RecordRow.tenant, RecordRow.account, RecordRow.started)
    own = (ClosingRow.decided, ClosingRow.state, ClosingRow.nonce, ClosingRow.line, ClosingRow.body)
    rows = connection.execute(
        select(ClosingRow.leaf, *of_record, *own)
        .join(RecordRow, RecordRow.id == ClosingRow.record)
        .where(ClosingRow.record == record)
        .order_by(ClosingRow.decided, ClosingRow.leaf)
    )
    return [StoredClosing._make(row) for row in rows]


def record_fault(
    connection: Connection, record: int, closings: Sequence[StoredClosing], keyring: Keyring
) -> str | None:
    """How a record with these closings differs from what was signed; None if it does not.

    Receipts from before its first closing don't count: a saga that was erased may close again.
    """
    if not closings:
        return "its record has no content"
    stored, latest = {closing.leaf: closing.seal for closing in closings}, closings[-1]
    receipts = select(ReceiptRow.leaf, ReceiptRow.body).where(ReceiptRow.saga == latest.saga)
    signed: dict[int, RecordSeal] = {}
    for leaf, body in connection.execute(receipts.where(ReceiptRow.leaf >= min(stored))).all():
        try:
            receipt = Receipt.model_validate_json(body)
        except ValidationError:
            return "a receipt of its record is unreadable"
        if fault := signature_fault(receipt, leaf, keyring):
            return f"a receipt of its record is not valid: {fault[1]}"
        if receipt.record and receipt.record.execution == latest.execution:
            signed[leaf] = receipt.record
    state = connection.execute(select(RecordRow.decided, RecordRow.state).filter_by(id=record)).one()
    if signed != stored or tuple(state) != (latest.decided, latest.state):
        return "its record differs from the one that was signed"
    return None


def check_records(connection: Connection, keyring: Keyring) -> Iterator[Finding]:
    """A finding for each record that was edited or inserted. One that is gone was erased, or has expired."""
    for record, saga in connection.execute(select(RecordRow.id, RecordRow.saga)).all():
        if fault := record_fault(connection, record, closings_of(connection, record), keyring):
            yield Finding(kind=FindingKind.RECORD_EDITED, message=fault, saga=str(saga))
