"""Checks the parts of an audit log: each leaf against its receipt, and each saga's record against its digest.

A check says not only that something was changed, but what. If the amount in a saga's third entry is edited in the
database, that entry's hash no longer is the third digest of the signed receipt, and the finding is ``entry_edited`` at
entry 3. ``verify.py`` runs these checks over a whole log, and adds the checks of the tree.

Any row may have been written by an attacker, so a row that can't be parsed is a finding and not an exception.

``chain.py`` explains receipts and leaves. Each workflow that closes a saga adds a version to its record, and the
receipt of the same append signs that version's digest.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Literal, NamedTuple

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection, bindparam, select

from countermand.saga.audit.chain import (
    AuditReceipt,
    SagaRecordDigest,
    SignedStatement,
    chain_head,
    content_hash,
    sha256,
)
from countermand.saga.audit.database import (
    OncePerClaimRow,
    ReceiptRow,
    RecordRow,
    RecordVersionRow,
    SearchTermRow,
    StoredEntry,
    StoredLeaf,
    StoredReceipt,
)
from countermand.saga.audit.entries import ApprovalEntry, AuditEntry, OutcomeEntry, StepEntry, VerdictEntry
from countermand.saga.audit.keys import Keyring
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import CallOutcome, FrozenModel
from countermand.saga.storage.envelope import content_of

_ENTRY: TypeAdapter[AuditEntry] = TypeAdapter(AuditEntry)


# The result of verifying an audit log.


class AuditFindingKind(StrEnum):
    """The kinds of damage that verification detects."""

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


class AuditFinding(FrozenModel):
    """One defect. ``receipt`` counts from 1 in its saga, ``entry`` from 1 in its receipt, ``leaf`` from 0."""

    kind: AuditFindingKind
    message: str
    saga: str | None = None
    receipt: int | None = None
    entry: int | None = None
    leaf: int | None = None
    size: int | None = None

    @property
    def location(self) -> str:
        """The location in readable form."""
        parts = {
            "saga": self.saga,
            "receipt": self.receipt,
            "entry": self.entry,
            "leaf": self.leaf,
            "head of size": self.size,
        }
        return ", ".join(f"{name} {value}" for name, value in parts.items() if value is not None) or "the log"


class VerificationReport(FrozenModel):
    """What was verified, and the findings.

    ``closed`` holds the states in which each saga closed according to the log, for ``verify.reconcile``. ``warnings``
    say what could not be verified.
    """

    receipts: int
    size: int
    root: str
    development_keys: tuple[str, ...]
    findings: tuple[AuditFinding, ...]
    closed: dict[str, frozenset[str]]
    warnings: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


# Checks one leaf: entries against their receipt, the receipt against its key, steps against their verdicts.


class CheckedLeaf(NamedTuple):
    """A readable receipt and its entries; no entries if the leaf has findings."""

    receipt: AuditReceipt
    entries: tuple[AuditEntry, ...]


class SignatureFault(NamedTuple):
    """Why a signature is not accepted."""

    kind: Literal[AuditFindingKind.UNKNOWN_KEY, AuditFindingKind.RETIRED_KEY, AuditFindingKind.BAD_SIGNATURE]
    message: str


def signature_fault(statement: SignedStatement, leaf: int, keyring: Keyring) -> SignatureFault | None:
    """Check the signature of a receipt or a head that was made at this leaf. Returns None if it is valid."""
    key = keyring.find(statement.key)
    if key is None:
        return SignatureFault(AuditFindingKind.UNKNOWN_KEY, f"signed with {statement.key}, which is not in the keyring")
    if not key.verifies(statement.signed_bytes(), statement.signature):
        message = f"the signature of {statement.key} is invalid: the content was edited after signing"
        return SignatureFault(AuditFindingKind.BAD_SIGNATURE, message)
    if not key.covers(leaf):
        # A key may have been retired because it was stolen, so it counts only for the leaves of its own time.
        until = "on" if key.until is None else f"to {key.until - 1}"
        message = f"signed with {key.id}, which is trusted only from leaf {key.since} {until}"
        return SignatureFault(AuditFindingKind.RETIRED_KEY, message)
    return None


def check_leaf(
    stored: StoredReceipt, rows: Sequence[StoredEntry], leaf: int, keyring: Keyring
) -> tuple[CheckedLeaf | None, list[AuditFinding]]:
    """Verify one leaf. Returns its parsed content (None if its receipt is unreadable) and the findings."""
    if not _has_declared_types(stored, rows):
        message = "a column of the receipt or of an entry has a value of the wrong type"
        return None, [AuditFinding(kind=AuditFindingKind.RECEIPT_BROKEN, message=message, leaf=leaf)]

    findings: list[AuditFinding] = []

    def report(kind: AuditFindingKind, message: str, entry: int | None = None) -> None:
        findings.append(
            AuditFinding(kind=kind, message=message, saga=stored.saga, receipt=stored.n, entry=entry, leaf=leaf)
        )

    try:
        receipt = AuditReceipt.model_validate_json(stored.body)
    except ValidationError:
        report(AuditFindingKind.RECEIPT_BROKEN, "the receipt is unreadable")
        return None, findings

    # Are the receipt and the entries the ones that were signed?
    if fault := signature_fault(receipt, leaf, keyring):
        report(fault.kind, fault.message)
    for message in _faults_of(receipt, stored):
        report(AuditFindingKind.RECEIPT_BROKEN, message)
    for kind, message, seq in _differences(receipt.digests, rows):
        report(kind, message, seq)
    if findings:
        return CheckedLeaf(receipt, ()), findings

    # They are authentic. Do they show that the policy allowed every step?
    try:
        entries = read_entries(row.body for row in rows)
    except ValidationError:
        report(AuditFindingKind.RECEIPT_BROKEN, "a newer version of Countermand wrote an entry: upgrade to verify it")
        return CheckedLeaf(receipt, ()), findings
    for seq, message in _steps_without_verdict(entries):
        report(AuditFindingKind.STEP_WITHOUT_VERDICT, message, seq)
    return CheckedLeaf(receipt, entries), findings


def _faults_of(receipt: AuditReceipt, stored: StoredReceipt) -> Iterator[str]:
    """Describe where a receipt contradicts the columns of its row, or itself."""
    if (stored.saga, stored.n, stored.content) != (receipt.saga, receipt.n, content_hash(receipt.digests)):
        yield f"its row does not match it: saga {receipt.saga!r}, receipt {receipt.n}"
    if chain_head(receipt.saga, receipt.n, receipt.previous, receipt.digests) != receipt.head:
        yield "its hash chain does not end in its head"


def _has_declared_types(stored: StoredReceipt, rows: Sequence[StoredEntry]) -> bool:
    """Whether a leaf's columns have their types. SQLite stores any value in any column."""
    numbers = [stored.n, *(row.seq for row in rows)]
    texts = [stored.saga, stored.content, stored.body, *(row.body for row in rows)]
    return all(type(number) is int for number in numbers) and all(type(text) is str for text in texts)


def read_leaf(leaf: StoredLeaf) -> CheckedLeaf:
    """The content of a leaf, without verifying it.

    Raises:
        AuditError: The leaf is unreadable.
    """
    if leaf.receipt is not None:
        with suppress(ValidationError):
            receipt = AuditReceipt.model_validate_json(leaf.receipt.body)
            return CheckedLeaf(receipt, read_entries(row.body for row in leaf.entry_rows))
    raise AuditError(f"leaf {leaf.number} is unreadable: run `countermand audit verify`")


def read_entries(bodies: Iterable[str]) -> tuple[AuditEntry, ...]:
    """Parse stored entries.

    Raises:
        pydantic.ValidationError: A body is not a valid entry.
    """
    return tuple(_ENTRY.validate_json(body) for body in bodies)


def _differences(signed: Sequence[str], rows: Sequence[StoredEntry]) -> Iterator[tuple[AuditFindingKind, str, int]]:
    """Compare stored entries with the signed digests. Yields the kind, message and entry number of each difference.

    Deleting one entry can shift all later ones. So an entry in the wrong place is reported only if that is all that
    has happened; otherwise the findings name just the entries that are missing or new.
    """
    stored = {row.seq: sha256(row.body.encode()) for row in rows}
    expected = dict(enumerate(signed, start=1))
    if stored == expected:
        return

    # The digests that were signed and are nowhere in the rows, and the reverse.
    missing = Counter(signed) - Counter(stored.values())
    added = Counter(stored.values()) - Counter(signed)
    for seq in sorted(expected.keys() | stored.keys()):
        signed_here = expected.get(seq)
        stored_here = stored.get(seq)
        if signed_here == stored_here:
            continue

        is_deleted = signed_here in missing
        is_inserted = stored_here in added
        if is_deleted and is_inserted:
            yield AuditFindingKind.ENTRY_EDITED, "the entry differs from the signed one", seq
        elif is_deleted:
            yield AuditFindingKind.ENTRY_DELETED, "the entry that was signed here is missing", seq
        elif is_inserted:
            yield AuditFindingKind.ENTRY_INSERTED, "the entry was never signed", seq
        elif not missing and not added:
            origin = next((number for number, digest in expected.items() if digest == stored_here), None)
            yield AuditFindingKind.ENTRIES_SWAPPED, f"the entry here was signed as entry {origin}", seq


def _ran_unapproved(entries: Sequence[AuditEntry]) -> set[int]:
    """Return the steps that ran without a prior approval, whether or not their verdict required one."""
    approved: set[int] = set()
    unapproved: set[int] = set()
    for entry in entries:
        if isinstance(entry, ApprovalEntry):
            if entry.granted:
                approved.add(entry.step_no)
            else:
                approved.discard(entry.step_no)
        elif isinstance(entry, OutcomeEntry):
            may_have_effect = entry.outcome is not CallOutcome.REFUSED
            if may_have_effect and entry.step_no not in approved:
                unapproved.add(entry.step_no)
    return unapproved


def _steps_without_verdict(entries: Sequence[AuditEntry]) -> Iterator[tuple[int, str]]:
    """Find the steps that ran without the guard's permission. Yields the number of each one's entry, and a message."""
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


class RecordIndexRows(FrozenModel):
    """The rows that a record version adds to other tables.

    Attributes:
        terms: Its search terms.
        claims: The ``once_per`` actions of its steps that stay in effect.
    """

    terms: tuple[str, ...]
    claims: tuple[str, ...]


class StoredSagaRecord(NamedTuple):
    """A record version's row, with the columns of its record that never change."""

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
    def digest(self) -> SagaRecordDigest:
        """The digest of this version, which its receipt signs. It stays the same when the payload key is replaced."""
        # ``rekey`` rewrites the key part of an envelope, so only the content part is signed.
        columns = self._replace(line=content_of(self.line), body=content_of(self.body))
        digests = ""
        for value in columns:
            # An edited row may have values of any type, and ``repr`` takes them all.
            data = value if isinstance(value, bytes) else repr(value).encode("utf-16")
            digests += sha256(data)
        return SagaRecordDigest(execution=str(self.execution), digest=sha256(digests.encode()))


# These are built once: they run for each record that is read, and building one takes longer than running it.
_VERSIONS = (
    select(RecordVersionRow.leaf)
    .add_columns(RecordRow.saga, RecordRow.execution, RecordRow.tenant, RecordRow.account, RecordRow.started)
    .add_columns(RecordVersionRow.decided, RecordVersionRow.state, RecordVersionRow.nonce, RecordVersionRow.indexed)
    .add_columns(RecordVersionRow.line, RecordVersionRow.body)
    .join(RecordRow, RecordRow.id == RecordVersionRow.record)
    .where(RecordVersionRow.record == bindparam("record"))
    .order_by(RecordVersionRow.decided, RecordVersionRow.leaf)
)
_RECEIPTS_SINCE = select(ReceiptRow.leaf, ReceiptRow.body).where(
    ReceiptRow.saga == bindparam("saga"), ReceiptRow.leaf >= bindparam("leaf")
)
_CURRENT_STATE = select(RecordRow.decided, RecordRow.state).filter_by(id=bindparam("record"))


def versions_of(connection: Connection, record: int) -> list[StoredSagaRecord]:
    """Read a record's versions without verifying them, in order of decision: the last has the current state."""
    return [StoredSagaRecord._make(row) for row in connection.execute(_VERSIONS, {"record": record})]


def record_fault(
    connection: Connection, record: int, versions: Sequence[StoredSagaRecord], keyring: Keyring
) -> str | None:
    """Say how a record with these versions differs from what was signed; None if it does not.

    Each version must have a receipt with its digest, and each such receipt must have its version. Otherwise, deleting
    the version of a revocation would make the saga look committed again. Receipts before the first stored version are
    ignored, because an erased saga may close again.
    """
    if not versions:
        return "its record has no content"
    latest = versions[-1]
    stored = {version.leaf: version.digest for version in versions}

    signed: dict[int, SagaRecordDigest] = {}
    for leaf, body in connection.execute(_RECEIPTS_SINCE, {"saga": latest.saga, "leaf": min(stored)}).all():
        try:
            receipt = AuditReceipt.model_validate_json(body)
        except ValidationError:
            return "a receipt of its record is unreadable"
        if fault := signature_fault(receipt, leaf, keyring):
            return f"a receipt of its record is not valid: {fault.message}"
        # The other receipts of this saga id came without a record, or belong to another saga that had the same id.
        if receipt.record and receipt.record.execution == latest.execution:
            signed[leaf] = receipt.record

    # These two columns of the record change over time, so no digest covers them. They must be the latest version's.
    row = connection.execute(_CURRENT_STATE, {"record": record}).one()
    is_up_to_date = row.decided == latest.decided and row.state == latest.state
    if signed != stored or not is_up_to_date:
        return "its record differs from the one that was signed"
    return None


def check_records(connection: Connection, keyring: Keyring) -> Iterator[AuditFinding]:
    """Yield a finding for each edited or inserted record. Missing records count as erased or expired."""
    for record, saga in connection.execute(select(RecordRow.id, RecordRow.saga)).all():
        versions = versions_of(connection, record)
        if fault := record_fault(connection, record, versions, keyring):
            yield AuditFinding(kind=AuditFindingKind.RECORD_EDITED, message=fault, saga=str(saga))
        else:
            yield from _check_indexed(connection, record, versions)


def _check_indexed(connection: Connection, record: int, versions: Sequence[StoredSagaRecord]) -> Iterator[AuditFinding]:
    """Compare a record's search terms and claims with those that its authentic versions list."""
    latest = versions[-1]
    indexed = [RecordIndexRows.model_validate_json(version.indexed) for version in versions]

    # A record has the terms of all its versions.
    signed: set[tuple[str, str, int]] = set()
    for of_version in indexed:
        signed.update((term, latest.tenant, latest.started) for term in of_version.terms)
    stored = connection.execute(
        select(SearchTermRow.term, SearchTermRow.tenant, SearchTermRow.started).filter_by(record=record)
    )
    if set(map(tuple, stored)) != signed:
        message = "its search terms differ from the signed ones, so a search may miss it, or find it wrongly"
        yield AuditFinding(kind=AuditFindingKind.INDEX_EDITED, message=message, saga=latest.saga)

    # Only the latest version says which steps are still in effect.
    for action in indexed[-1].claims:
        if connection.scalar(select(OncePerClaimRow.action).filter_by(action=action)) is None:
            message = f"its claim of {action} was deleted, so once_per may let that call be made again"
            yield AuditFinding(kind=AuditFindingKind.CLAIM_MISSING, message=message, saga=latest.saga)
