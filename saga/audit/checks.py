"""Checks the parts of an audit log: each leaf against its receipt, and each saga's record against its seal."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import Literal, NamedTuple

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection, func, select

from countermand.saga.audit.chain import Receipt, RecordSeal, Signed, chain_head, content_hash, sha256
from countermand.saga.audit.database import (
    HOUR,
    ClaimRow,
    ClosingRow,
    CountRow,
    Leaf,
    ReceiptRow,
    RecordRow,
    StoredReceipt,
    TermRow,
)
from countermand.saga.audit.entries import ApprovalEntry, Entry, OutcomeEntry, StepEntry, VerdictEntry
from countermand.saga.audit.keys import Keyring
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import Frozen, Outcome
from countermand.saga.storage.envelope import content_of

_ENTRY: TypeAdapter[Entry] = TypeAdapter(Entry)


# The result of verifying an audit log.


class FindingKind(StrEnum):
    """The kinds of damage that verification detects; docs/concepts/audit.md explains them."""

    ENTRY_EDITED = "entry_edited"
    ENTRY_DELETED = "entry_deleted"
    ENTRY_INSERTED = "entry_inserted"
    ENTRIES_SWAPPED = "entries_swapped"
    STEP_WITHOUT_VERDICT = "step_without_verdict"
    RECEIPT_MISSING = "receipt_missing"
    RECEIPT_BROKEN = "receipt_broken"
    BAD_SIGNATURE = "bad_signature"
    UNKNOWN_KEY = "unknown_key"
    RETIRED_KEY = "retired_key"
    TREE_EDITED = "tree_edited"
    HEAD_MISMATCH = "head_mismatch"
    HEAD_MISSING = "head_missing"
    CUT_OFF = "cut_off"
    ROLLED_BACK = "rolled_back"
    FORK = "fork"
    RECORD_EDITED = "record_edited"
    INDEX_EDITED = "index_edited"
    CLAIM_MISSING = "claim_missing"
    ABSENT_FROM_LOG = "absent_from_log"
    STATE_DIFFERS = "state_differs"


class Finding(Frozen):
    """One defect. ``receipt`` counts from 1 in its saga, ``entry`` from 1 in its receipt, ``leaf`` from 0."""

    kind: FindingKind
    message: str
    saga: str | None = None
    receipt: int | None = None
    entry: int | None = None
    leaf: int | None = None
    size: int | None = None

    @property
    def place(self) -> str:
        """The location in readable form."""
        parts = {
            "saga": self.saga,
            "receipt": self.receipt,
            "entry": self.entry,
            "leaf": self.leaf,
            "head of size": self.size,
        }
        return ", ".join(f"{name} {value}" for name, value in parts.items() if value is not None) or "the log"


class Verification(Frozen):
    """What was verified, and the findings.

    ``closed`` holds the states in which each saga closed according to the log, for ``verify.reconcile``. ``warnings``
    say what could not be verified.
    """

    receipts: int
    size: int
    root: str
    development_keys: tuple[str, ...]
    findings: tuple[Finding, ...]
    closed: dict[str, frozenset[str]]
    warnings: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


# Checks one leaf: records against their receipt, the receipt against its key, steps against their verdicts.


class CheckedLeaf(NamedTuple):
    """A readable receipt and its entries; no entries if the leaf has findings."""

    receipt: Receipt
    entries: tuple[Entry, ...]


SignatureFault = Literal[FindingKind.UNKNOWN_KEY, FindingKind.RETIRED_KEY, FindingKind.BAD_SIGNATURE]


def signature_fault(statement: Signed, leaf: int, keyring: Keyring) -> tuple[SignatureFault, str] | None:
    """What is wrong with the signature of a statement that was made at this leaf; None if it is valid."""
    key = keyring.find(statement.key)
    if key is None:
        return FindingKind.UNKNOWN_KEY, f"signed with {statement.key}, which is not in the keyring"
    if not key.verifies(statement.signed_bytes(), statement.signature):
        return (
            FindingKind.BAD_SIGNATURE,
            f"the signature of {statement.key} is invalid: the content was edited after signing",
        )
    if not key.covers(leaf):
        until = "on" if key.until is None else f"to {key.until - 1}"
        return FindingKind.RETIRED_KEY, f"signed with {key.id}, which is trusted only from leaf {key.since} {until}"
    return None


def check_leaf(
    stored: StoredReceipt, records: Sequence[tuple[int, str]], leaf: int, keyring: Keyring
) -> tuple[CheckedLeaf | None, list[Finding]]:
    """Verify one leaf. Returns its parsed content (None if its receipt is unreadable) and the findings."""
    broken = Finding(
        kind=FindingKind.RECEIPT_BROKEN,
        message="the receipt is unreadable",
        saga=stored.saga,
        receipt=stored.n,
        leaf=leaf,
    )
    try:
        receipt = Receipt.model_validate_json(stored.body)
    except ValidationError:
        return None, [broken]
    findings: list[Finding] = []

    def report(kind: FindingKind, message: str, entry: int | None = None) -> None:
        findings.append(broken.model_copy(update={"kind": kind, "message": message, "entry": entry}))

    fault = signature_fault(receipt, leaf, keyring)
    if fault:
        report(*fault)
    if (stored.saga, stored.n, stored.content) != (receipt.saga, receipt.n, content_hash(receipt.digests)):
        report(
            FindingKind.RECEIPT_BROKEN,
            f"its row does not match it: saga {receipt.saga!r}, receipt {receipt.n}",
        )
    if chain_head(receipt.saga, receipt.n, receipt.previous, receipt.digests) != receipt.head:
        report(FindingKind.RECEIPT_BROKEN, "its hash chain does not end in its head")
    for difference in _differences(receipt.digests, records):
        report(*difference)
    if findings:
        return CheckedLeaf(receipt, ()), findings
    try:
        entries = read_entries(body for _, body in records)
    except ValidationError:
        report(FindingKind.RECEIPT_BROKEN, "a newer version of Countermand wrote an entry: upgrade to verify it")
        return CheckedLeaf(receipt, ()), findings
    for seq, message in _steps_without_verdict(entries):
        report(FindingKind.STEP_WITHOUT_VERDICT, message, seq)
    return CheckedLeaf(receipt, entries), findings


def read_leaf(leaf: Leaf) -> CheckedLeaf:
    """The content of a leaf, without verifying it.

    Raises:
        AuditError: The leaf is unreadable.
    """
    try:
        if leaf.receipt is not None:
            receipt = Receipt.model_validate_json(leaf.receipt.body)
            return CheckedLeaf(receipt, read_entries(body for _, body in leaf.records))
    except ValidationError:
        pass
    raise AuditError(f"leaf {leaf.number} is unreadable: run `countermand audit verify`")


def read_entries(bodies: Iterable[str]) -> tuple[Entry, ...]:
    """Parse records as entries.

    Raises:
        pydantic.ValidationError: A record is not a valid entry.
    """
    return tuple(_ENTRY.validate_json(body) for body in bodies)


def _differences(signed: Sequence[str], records: Sequence[tuple[int, str]]) -> Iterator[tuple[FindingKind, str, int]]:
    """How the records differ from the signed digests: kind, message and entry number of each difference."""
    stored = {seq: sha256(body.encode()) for seq, body in records}
    expected = dict(enumerate(signed, start=1))
    if stored == expected:
        return
    missing = Counter(signed) - Counter(stored.values())
    added = Counter(stored.values()) - Counter(signed)
    for seq in sorted(expected.keys() | stored.keys()):
        was, now = expected.get(seq), stored.get(seq)
        if was == now:
            continue
        deleted, inserted = was is not None and missing[was] > 0, now is not None and added[now] > 0
        if deleted and inserted:
            yield FindingKind.ENTRY_EDITED, "the entry differs from the signed one", seq
        elif deleted:
            yield FindingKind.ENTRY_DELETED, "the entry that was signed here is missing", seq
        elif inserted:
            yield FindingKind.ENTRY_INSERTED, "the entry was never signed", seq
        elif not missing and not added:
            origin = next((number for number, digest in expected.items() if digest == now), None)
            yield FindingKind.ENTRIES_SWAPPED, f"the entry here was signed as entry {origin}", seq


def _ran_unapproved(entries: Sequence[Entry]) -> set[int]:
    """Steps that ran without a prior approval, whether or not their verdict required one."""
    approved: set[int] = set()
    ran: set[int] = set()
    for entry in entries:
        if isinstance(entry, ApprovalEntry):
            (approved.add if entry.granted else approved.discard)(entry.step_no)
        elif isinstance(entry, OutcomeEntry) and entry.outcome is not Outcome.REFUSED:
            ran |= {entry.step_no} - approved
    return ran


def _steps_without_verdict(entries: Sequence[Entry]) -> Iterator[tuple[int, str]]:
    """Steps that ran without the guard's permission."""
    verdicts: dict[int | None, VerdictEntry] = {}
    unapproved = _ran_unapproved(entries)
    for entry in entries:
        match entry:
            case VerdictEntry():
                verdicts[entry.step_no] = entry
            case StepEntry():
                verdict = verdicts.get(entry.step_no)
                step = f"step {entry.step_no} ({entry.tool})"
                if verdict is None or (verdict.tool, verdict.args) != (entry.tool, entry.args):
                    yield entry.seq, f"{step} ran, but there is no verdict of the guard on these arguments"
                elif verdict.verdict == "refused":
                    yield entry.seq, f"{step} ran, but the guard refused it by {verdict.rule}"
                elif verdict.verdict == "needs_approval" and entry.step_no in unapproved:
                    yield entry.seq, f"{step} ran, but without the approval that {verdict.rule} requires"
            case _:
                pass


# Checks the records of closed sagas against the receipts that were signed with them.


class Indexed(Frozen):
    """The rows that a closing adds to other tables.

    Attributes:
        terms: Its search terms.
        claims: The ``once_per`` actions of its steps that stay in effect.
    """

    terms: tuple[str, ...]
    claims: tuple[str, ...]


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
    indexed: str
    line: bytes
    body: bytes

    @property
    def seal(self) -> RecordSeal:
        """The digest of this closing, which its receipt signs. It stays the same when the payload key is replaced."""
        signed = self._replace(line=content_of(self.line), body=content_of(self.body))
        # An edited row may have values of any type.
        parts = (sha256(value if isinstance(value, bytes) else repr(value).encode("utf-16")) for value in signed)
        return RecordSeal(execution=str(self.execution), digest=sha256("".join(parts).encode()))


def closings_of(connection: Connection, record: int) -> list[StoredClosing]:
    """Read a record's closings without verifying them, in order of decision: the last has the current state."""
    of_record = (RecordRow.saga, RecordRow.execution, RecordRow.tenant, RecordRow.account, RecordRow.started)
    own = (ClosingRow.decided, ClosingRow.state, ClosingRow.nonce, ClosingRow.indexed, ClosingRow.line, ClosingRow.body)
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

    Receipts before the first stored closing are ignored, because an erased saga may close again.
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
    """Yield a finding for each edited or inserted record. Missing records count as erased or expired."""
    for record, saga in connection.execute(select(RecordRow.id, RecordRow.saga)).all():
        closings = closings_of(connection, record)
        if fault := record_fault(connection, record, closings, keyring):
            yield Finding(kind=FindingKind.RECORD_EDITED, message=fault, saga=str(saga))
        else:
            yield from _check_indexed(connection, record, closings)
    yield from _check_counts(connection)


def _check_indexed(connection: Connection, record: int, closings: Sequence[StoredClosing]) -> Iterator[Finding]:
    """Compare a record's search terms and claims with those that its authentic closings list."""
    latest = closings[-1]
    indexed = [Indexed.model_validate_json(closing.indexed) for closing in closings]
    signed = {(term, latest.tenant, latest.started) for each in indexed for term in each.terms}
    stored = connection.execute(select(TermRow.term, TermRow.tenant, TermRow.started).filter_by(record=record))
    if set(map(tuple, stored)) != signed:
        message = "its search terms differ from the signed ones, so a search may miss it, or find it wrongly"
        yield Finding(kind=FindingKind.INDEX_EDITED, message=message, saga=latest.saga)
    for action in indexed[-1].claims:
        if connection.scalar(select(ClaimRow.action).filter_by(action=action)) is None:
            message = f"its claim of {action} was deleted, so once_per may let that call be made again"
            yield Finding(kind=FindingKind.CLAIM_MISSING, message=message, saga=latest.saga)


def _check_counts(connection: Connection) -> Iterator[Finding]:
    groups = (RecordRow.tenant, (RecordRow.started // HOUR).label("hour"), RecordRow.state, RecordRow.failed_tool)
    actual = connection.execute(select(*groups, func.count()).group_by(*groups))
    stored = connection.execute(
        select(CountRow.tenant, CountRow.hour, CountRow.state, CountRow.failed_tool, CountRow.sagas)
    )
    if set(map(tuple, actual)) != set(map(tuple, stored)):
        yield Finding(kind=FindingKind.INDEX_EDITED, message="the counts of the overview differ from the records")
