"""Checks one leaf: records against their receipt, the receipt against its key, steps against their verdicts."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from pydantic import TypeAdapter, ValidationError

from countermand.saga.audit.chain import Receipt, Signed, chain_head, content_hash, sha256
from countermand.saga.audit.entries import ApprovalEntry, Entry, OutcomeEntry, StepEntry, VerdictEntry
from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.findings import Finding, FindingKind
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.reader import Leaf, StoredReceipt
from countermand.saga.model.types import Outcome

_ENTRY: TypeAdapter[Entry] = TypeAdapter(Entry)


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
    """The leaf (None if its receipt is unreadable) and its findings."""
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
