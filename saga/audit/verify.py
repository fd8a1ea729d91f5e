"""Verifies a log offline, against trusted keys, published heads and the sagas that Temporal lists."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from pydantic import ValidationError

from countermand.saga.audit.chain import EMPTY_ROOT, Receipt, Tree, TreeHead, leaf_hash, sha256
from countermand.saga.audit.checks import (
    Finding,
    FindingKind,
    Verification,
    check_leaf,
    check_records,
    read_leaf,
    signature_fault,
)
from countermand.saga.audit.database import Leaf, LogReader
from countermand.saga.audit.entries import CloseEntry, RestoreEntry
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.watermarks import RESTORES
from countermand.saga.model.reports import SagaState


def verify(reader: LogReader, keyring: Keyring, published: Iterable[TreeHead] = ()) -> Verification:
    """Verify a whole log, and the records of closed sagas in its database.

    A log that was truncated together with its own heads, or restored from a backup, is a valid shorter log. Only
    published heads reveal it. The gap of a declared restore is a warning.
    """
    known = tuple(published)
    check = _Check(reader, keyring)
    for leaf in reader.leaves():
        check.leaf(leaf)
    check.heads()
    check.nodes()
    binding, gaps = sort_heads(known, check.roots, check.restores)
    check.published(binding)
    check.findings += check_records(reader.connection, keyring)
    return Verification(
        receipts=check.receipts,
        size=check.tree.size,
        root=check.tree.root(check.tree.size).hex(),
        development_keys=tuple(sorted(key for key in check.keys if key.startswith("development-"))),
        findings=tuple(check.findings),
        closed={saga: frozenset(states) for saga, states in check.closed.items()},
        warnings=(*gaps, *(() if known else [_without_heads(check.tree.size)])),
    )


def reconcile(closed: Mapping[str, frozenset[str]], sagas: Iterable[tuple[str, SagaState]]) -> list[Finding]:
    """Compare the log with the closed sagas that Temporal lists, as saga id and final state.

    A saga that is only in the log is not a finding: Temporal deletes histories after their retention.
    """
    findings: list[Finding] = []
    for saga, state in sagas:
        states = closed.get(saga)
        if states is None:
            message = f"the saga is {state} in Temporal and missing from the log"
            findings.append(Finding(kind=FindingKind.ABSENT_FROM_LOG, message=message, saga=saga))
        elif state.value not in states:
            message = f"the saga is {state} in Temporal, but {' then '.join(sorted(states)) or 'not closed'} in the log"
            findings.append(Finding(kind=FindingKind.STATE_DIFFERS, message=message, saga=saga))
    return findings


def _without_heads(size: int) -> str:
    if size == 0:
        return "the log is empty, and without published heads it is unknown whether it ever had receipts"
    return "without published heads, it is unknown whether newer receipts were deleted, or the whole log was replaced"


class _Check:
    """One pass over a log."""

    def __init__(self, reader: LogReader, keyring: Keyring) -> None:
        self._reader = reader
        self._keyring = keyring
        self._max_leaves = reader.max_leaves()
        self._latest: dict[str, tuple[int, str]] = {}
        self.roots: dict[int, str] = {}
        self.restores: dict[int, RestoreEntry] = {}
        self.tree = Tree()
        self.receipts = 0
        self.keys: set[str] = set()
        self.findings: list[Finding] = []
        self.closed: dict[str, set[str]] = {}

    def leaf(self, leaf: Leaf) -> None:
        """Check a leaf. Call it for all leaves in order."""
        orphaned = leaf.receipt is None and self._reader.node((0, leaf.number)) is None
        if orphaned or not 0 <= leaf.number < self._max_leaves:
            message = "the row is not a leaf of this log: it was inserted"
            saga, n = (leaf.receipt.saga, leaf.receipt.n) if leaf.receipt else (None, None)
            self._report(FindingKind.RECEIPT_BROKEN, message, saga=saga, receipt=n, leaf=leaf.number)
            return
        while self.tree.size < leaf.number:
            self._missing(self.tree.size)
        if leaf.receipt is None:
            self._missing(leaf.number)
            return
        self.receipts += 1
        self.tree.append(leaf_hash(leaf.receipt.body.encode()))
        checked, leaf_findings = check_leaf(leaf.receipt, leaf.records, leaf.number, self._keyring)
        self.findings += leaf_findings
        if checked is None:
            return
        receipt = checked.receipt
        self.keys.add(receipt.key)
        self._in_sequence(receipt, leaf.number, sha256(leaf.receipt.body.encode()))
        if checked.entries and isinstance(restore := checked.entries[0], RestoreEntry):
            self.restores[leaf.number] = restore
        states = self.closed.setdefault(receipt.saga, set())
        states |= {entry.state.value for entry in checked.entries if isinstance(entry, CloseEntry)}

    def heads(self) -> None:
        """Check the log's own heads: one per size, each with the root of the leaves up to that size."""
        held = self.tree.size
        present: set[int] = set()
        consistent = True
        for size, body in self._reader.heads():
            present.add(size)
            head = self._readable(size, body)
            if head is None:
                continue
            fault = signature_fault(head, size - 1, self._keyring)
            if fault:
                self._report(*fault, size=size)
                continue
            self.roots[size] = head.root
            if consistent and size <= held and self.tree.root(size).hex() != head.root:
                consistent = False
                message = "the head does not match the receipts before it: one of them was changed"
                self._report(FindingKind.HEAD_MISMATCH, message, size=size)
        signed = max(self.roots, default=0)
        if signed > held:
            message = f"the log has {held} receipts but signed {signed}: the last {signed - held} were deleted"
            self._report(FindingKind.CUT_OFF, message, leaf=held)
        missing = [size for size in range(1, held + 1) if size not in present]
        if missing:
            message = f"{len(missing)} of the {held} heads that this log signed are missing, starting with this one"
            self._report(FindingKind.HEAD_MISSING, message, size=missing[0])

    def nodes(self) -> None:
        """Compare the stored tree nodes, which proofs are computed from, with the receipts."""
        wrong: list[tuple[int, int]] = []
        count = 0
        for level, index, value in self._reader.nodes():
            count += 1
            exists = level >= 0 and 0 <= index < self.tree.size >> level
            if not exists or self.tree.node((level, index)) != value:
                wrong.append((level, index))
        if wrong:
            level, index = min(wrong)
            message = f"{len(wrong)} stored tree nodes do not match the receipts, first: (level, index) {min(wrong)}"
            self._report(FindingKind.TREE_EDITED, message, leaf=index << level)
        elif count < self.tree.nodes:
            self._report(FindingKind.TREE_EDITED, f"{self.tree.nodes - count} nodes are missing from the stored tree")

    def published(self, heads: Iterable[TreeHead]) -> None:
        """Compare the log with published heads."""
        held = self.tree.size
        roots: dict[int, str] = {}
        newest: TreeHead | None = None
        forks: list[TreeHead] = []
        for head in heads:
            own = self.roots.get(head.size)
            fault = None if head.root == own else signature_fault(head, head.size - 1, self._keyring)
            if fault:
                self._report(fault[0], f"published head: {fault[1]}", size=head.size)
            elif roots.setdefault(head.size, head.root) != head.root:
                forks.append(head)
            elif head.root == own:
                continue
            elif head.size <= held:
                if self.tree.root(head.size).hex() != head.root:
                    forks.append(head)
            elif newest is None or head.size > newest.size:
                newest = head
        if forks:
            first = min(forks, key=lambda head: head.size)
            message = f"a different head was published on {first.time:%Y-%m-%d %H:%M}: it forked or was rewritten"
            self._report(FindingKind.FORK, message, size=first.size)
        if newest:
            message = (
                f"the log has {held} receipts, but {newest.size} were published on {newest.time:%Y-%m-%d %H:%M}: "
                f"the last {newest.size - held} were deleted, or an older backup was restored"
            )
            self._report(FindingKind.ROLLED_BACK, message, leaf=held)

    def _in_sequence(self, receipt: Receipt, leaf: int, body_hash: str) -> None:
        n, previous = self._latest.get(receipt.saga, (0, None))
        self._latest[receipt.saga] = receipt.n, body_hash
        if receipt.n > n + 1:
            message = f"receipts {n + 1} to {receipt.n - 1} of the saga are missing"
            self._report(FindingKind.RECEIPT_MISSING, message, saga=receipt.saga, receipt=n + 1)
        elif (receipt.n, receipt.previous) != (n + 1, previous):
            message = "the receipt does not follow the saga's previous receipt"
            self._report(FindingKind.RECEIPT_BROKEN, message, saga=receipt.saga, receipt=receipt.n, leaf=leaf)

    def _missing(self, leaf: int) -> None:
        # Use the stored hash in place of the receipt's, so that intact heads and nodes are not reported as well.
        self.tree.append(self._reader.node((0, leaf)) or EMPTY_ROOT)
        self._report(FindingKind.RECEIPT_MISSING, "the receipt of this leaf is missing: it was deleted", leaf=leaf)

    def _readable(self, size: int, body: str) -> TreeHead | None:
        try:
            head = TreeHead.model_validate_json(body)
        except ValidationError:
            head = None
        if head is None or head.size != size:
            self._report(FindingKind.HEAD_MISMATCH, "the head is unreadable or of another size", size=size)
            return None
        return head

    def _report(
        self,
        kind: FindingKind,
        message: str,
        *,
        saga: str | None = None,
        receipt: int | None = None,
        leaf: int | None = None,
        size: int | None = None,
    ) -> None:
        self.findings.append(Finding(kind=kind, message=message, saga=saga, receipt=receipt, leaf=leaf, size=size))


# Declared restores: finds the published heads that cover receipts which were lost in a restore.


class SortedHeads(NamedTuple):
    """The published heads that a log must still match, and a description of each restore's gap."""

    binding: list[TreeHead]
    gaps: list[str]


def sort_heads(
    published: Iterable[TreeHead], roots: Mapping[int, str], restores: Mapping[int, RestoreEntry]
) -> SortedHeads:
    """Separate the published heads that the log must match from those that a declared restore explains.

    Args:
        published: The heads, in the order of their publication, which does not depend on any clock.
        roots: The roots of the log's own heads, by size.
        restores: The restore entries, by leaf number, which is also the size of the backup.
    """
    binding: list[TreeHead] = []
    lost: dict[int, list[TreeHead]] = {leaf: [] for leaf in restores}
    still_to_come = sorted(restores)
    for head in published:
        if roots.get(head.size) == head.root:
            still_to_come = [leaf for leaf in still_to_come if leaf >= head.size]
        leaf = next((leaf for leaf in still_to_come if leaf < head.size and head.time < restores[leaf].time), None)
        (binding if leaf is None else lost[leaf]).append(head)
    return SortedHeads(binding, [_gap(leaf, restores[leaf], heads) for leaf, heads in lost.items()])


def _gap(leaf: int, restore: RestoreEntry, lost: list[TreeHead]) -> str:
    declared = f"on {restore.time:%Y-%m-%d %H:%M}, {restore.actor} declared a restore of the first {leaf} receipts"
    if not lost:
        return f"{declared}; no published head shows how many later ones are lost"
    last = max(lost, key=lambda head: head.size)
    return f"{declared}: the next {last.size - leaf}, published until {last.time:%Y-%m-%d %H:%M}, are lost"


def unexplained_heads(reader: LogReader, published: Iterable[TreeHead]) -> list[TreeHead]:
    """The published heads that the log lacks without a declared restore. It checks no signature: ``verify`` does."""
    roots = {size: TreeHead.model_validate_json(body).root for size, body in reader.heads()}
    restores = {
        leaf.number: entry
        for leaf in reader.leaves_of(RESTORES)
        for entry in read_leaf(leaf).entries
        if isinstance(entry, RestoreEntry)
    }
    return [head for head in sort_heads(published, roots, restores).binding if roots.get(head.size) != head.root]
