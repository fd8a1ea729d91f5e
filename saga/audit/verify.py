"""Verifies a log offline, against trusted keys, published heads and the sagas that Temporal lists.

Nothing in the database is trusted. The verifier checks each leaf (``receipt_checks.py``), and builds the Merkle tree
again from the receipts. It then compares that tree with three things:

- the log's own signed heads, which reveal a receipt that was changed or deleted;
- the stored nodes, from which proofs are made;
- the heads that were published elsewhere. If the log has 100 receipts and a head of size 120 was published, the last 20
  were deleted together with their heads, or a backup was restored.

``chain.py`` explains receipts, leaves and heads. ``countermand admin restore`` declares a restore by appending a
``RestoreEntry``.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from pydantic import ValidationError

from countermand.saga.audit.chain import EMPTY_ROOT, AuditReceipt, MerkleTree, Node, TreeHead, leaf_hash, sha256
from countermand.saga.audit.database import LogReader, StoredLeaf
from countermand.saga.audit.entries import CloseEntry, RestoreEntry
from countermand.saga.audit.keys import Keyring
from countermand.saga.audit.receipt_checks import (
    AuditFinding,
    AuditFindingKind,
    CheckedLeaf,
    VerificationReport,
    check_leaf,
    check_records,
    read_leaf,
    signature_fault,
)
from countermand.saga.audit.watermarks import RESTORES
from countermand.saga.model.reports import SagaState


def verify(reader: LogReader, keyring: Keyring, published: Iterable[TreeHead] = ()) -> VerificationReport:
    """Verify a whole log, and the records of closed sagas in its database.

    A log that was truncated together with its own heads, or restored from a backup, is a valid shorter log. Only
    published heads reveal it. The gap of a declared restore is a warning.
    """
    published_heads = tuple(published)
    verifier = _LogVerifier(reader, keyring)
    for leaf in reader.leaves():
        verifier.add_leaf(leaf)
    verifier.check_own_heads()
    verifier.check_stored_nodes()
    binding, gaps = sort_heads(published_heads, verifier.signed_roots, verifier.restores)
    verifier.check_published_heads(binding)
    verifier.findings += check_records(reader.connection, keyring)

    size = verifier.tree.size
    warnings = list(gaps)
    if not published_heads:
        warnings.append(_without_heads(size))
    return VerificationReport(
        receipts=verifier.receipts,
        size=size,
        root=verifier.tree.root(size).hex(),
        development_keys=tuple(sorted(key for key in verifier.keys if key.startswith("development-"))),
        findings=tuple(verifier.findings),
        closed={saga: frozenset(states) for saga, states in verifier.closed.items()},
        warnings=tuple(warnings),
    )


def reconcile(closed: Mapping[str, frozenset[str]], sagas: Iterable[tuple[str, SagaState]]) -> list[AuditFinding]:
    """Compare the log with the closed sagas that Temporal lists, as saga id and final state.

    A saga that is only in the log is not a finding: Temporal deletes histories after their retention.
    """
    findings: list[AuditFinding] = []
    for saga, state in sagas:
        states = closed.get(saga)
        if states is None:
            message = f"the saga is {state} in Temporal and missing from the log"
            findings.append(AuditFinding(kind=AuditFindingKind.ABSENT_FROM_LOG, message=message, saga=saga))
        elif state.value not in states:
            logged = " then ".join(sorted(states)) or "not closed"
            message = f"the saga is {state} in Temporal, but {logged} in the log"
            findings.append(AuditFinding(kind=AuditFindingKind.STATE_DIFFERS, message=message, saga=saga))
    return findings


def _without_heads(size: int) -> str:
    if size == 0:
        return "the log is empty, and without published heads it is unknown whether it ever had receipts"
    return "without published heads, it is unknown whether newer receipts were deleted, or the whole log was replaced"


class _LastReceipt(NamedTuple):
    """The number and the hash of a saga's last receipt so far, to which its next receipt must refer."""

    n: int = 0
    hash: str | None = None


class _LogVerifier:
    """One pass over a log: ``add_leaf`` for all leaves in order, and then the ``check_`` methods in their order.

    Attributes:
        tree: The Merkle tree, as built again from the receipts.
        signed_roots: By size, the roots of the log's own heads whose signatures are valid.
        restores: By leaf, the entries that declare a restore.
        receipts: The number of receipts that were found.
        keys: The ids of the keys that have signed them.
        closed: By saga, the states in which it has closed.
        findings: The defects so far.
    """

    def __init__(self, reader: LogReader, keyring: Keyring) -> None:
        self._reader = reader
        self._keyring = keyring
        self._max_leaves = reader.max_leaves()
        self._last_receipts: dict[str, _LastReceipt] = {}
        self.tree = MerkleTree()
        self.signed_roots: dict[int, str] = {}
        self.restores: dict[int, RestoreEntry] = {}
        self.receipts = 0
        self.keys: set[str] = set()
        self.closed: dict[str, set[str]] = {}
        self.findings: list[AuditFinding] = []

    def add_leaf(self, leaf: StoredLeaf) -> None:
        """Check a leaf and add it to the tree, after any leaves before it that are missing."""
        if self._is_foreign(leaf):
            saga = leaf.receipt.saga if leaf.receipt else None
            n = leaf.receipt.n if leaf.receipt else None
            message = "the row is not a leaf of this log: it was inserted"
            self._report(AuditFindingKind.RECEIPT_BROKEN, message, saga=saga, receipt=n, leaf=leaf.number)
            return

        while self.tree.size < leaf.number:
            self._add_missing_leaf(self.tree.size)
        if leaf.receipt is None:
            self._add_missing_leaf(leaf.number)
            return

        body = leaf.receipt.body.encode()
        self.receipts += 1
        self.tree.append(leaf_hash(body))
        checked, leaf_findings = check_leaf(leaf.receipt, leaf.entry_rows, leaf.number, self._keyring)
        self.findings += leaf_findings
        if checked is not None:
            self._check_follows_previous(checked.receipt, leaf.number, sha256(body))
            self._record_content(checked, leaf.number)

    def check_own_heads(self) -> None:
        """Check the log's own heads: there must be one per size, with the root of the leaves up to that size."""
        leaves = self.tree.size
        stored_sizes: set[int] = set()
        has_mismatch = False
        for size, body in self._reader.heads():
            stored_sizes.add(size)
            head = self._authentic_head(size, body)
            if head is None:
                continue
            self.signed_roots[size] = head.root
            # A changed receipt changes all later roots, so only the first mismatch says where it is.
            if not has_mismatch and size <= leaves and not self._matches_tree(head):
                has_mismatch = True
                message = "the head does not match the receipts before it: one of them was changed"
                self._report(AuditFindingKind.HEAD_MISMATCH, message, size=size)

        signed = max(self.signed_roots, default=0)
        if signed > leaves:
            message = f"the log has {leaves} receipts but signed {signed}: the last {signed - leaves} were deleted"
            self._report(AuditFindingKind.CUT_OFF, message, leaf=leaves)

        missing = [size for size in range(1, leaves + 1) if size not in stored_sizes]
        if missing:
            message = f"{len(missing)} of the {leaves} heads that this log signed are missing, starting with this one"
            self._report(AuditFindingKind.HEAD_MISSING, message, size=missing[0])

    def check_stored_nodes(self) -> None:
        """Compare the stored tree nodes, which proofs are computed from, with the receipts."""
        wrong: list[Node] = []
        count = 0
        for level, index, value in self._reader.nodes():
            count += 1
            # A level has half as many complete subtrees as the level below.
            is_in_tree = level >= 0 and 0 <= index < (self.tree.size >> level)
            if not is_in_tree or self.tree.node((level, index)) != value:
                wrong.append((level, index))

        if wrong:
            level, index = min(wrong)
            its_first_leaf = index << level
            message = f"{len(wrong)} stored tree nodes do not match the receipts, first: (level, index) {min(wrong)}"
            self._report(AuditFindingKind.TREE_EDITED, message, leaf=its_first_leaf)
        elif count < self.tree.nodes:
            self._report(
                AuditFindingKind.TREE_EDITED, f"{self.tree.nodes - count} nodes are missing from the stored tree"
            )

    def check_published_heads(self, heads: Iterable[TreeHead]) -> None:
        """Compare the log with published heads. Reports the earliest fork, and the largest head past its end."""
        leaves = self.tree.size
        published_roots: dict[int, str] = {}
        forks: list[TreeHead] = []
        beyond_end: list[TreeHead] = []
        for head in heads:
            # A root that the log has signed itself was checked with the log's own heads.
            is_in_log = head.root == self.signed_roots.get(head.size)
            fault = None if is_in_log else signature_fault(head, head.size - 1, self._keyring)
            if fault:
                self._report(fault.kind, f"published head: {fault.message}", size=head.size)
                continue

            first_root_of_size = published_roots.setdefault(head.size, head.root)
            if head.root != first_root_of_size:
                # Two different trees of one size were published.
                forks.append(head)
            elif is_in_log:
                continue
            elif head.size > leaves:
                beyond_end.append(head)
            elif not self._matches_tree(head):
                forks.append(head)

        if forks:
            first = min(forks, key=lambda head: head.size)
            message = f"a different head was published on {first.time:%Y-%m-%d %H:%M}: it forked or was rewritten"
            self._report(AuditFindingKind.FORK, message, size=first.size)
        if beyond_end:
            newest = max(beyond_end, key=lambda head: head.size)
            message = (
                f"the log has {leaves} receipts, but {newest.size} were published on {newest.time:%Y-%m-%d %H:%M}: "
                f"the last {newest.size - leaves} were deleted, or an older backup was restored"
            )
            self._report(AuditFindingKind.ROLLED_BACK, message, leaf=leaves)

    def _is_foreign(self, leaf: StoredLeaf) -> bool:
        """Whether a leaf's rows were inserted by someone else: the log can't have had a leaf with that number.

        Trusting such a number would report every number before it as a deleted receipt.
        """
        # A leaf whose receipt was deleted still has its node in the tree. Entries with neither count as inserted.
        has_only_entries = leaf.receipt is None and self._reader.node((0, leaf.number)) is None
        return has_only_entries or not 0 <= leaf.number < self._max_leaves

    def _add_missing_leaf(self, leaf: int) -> None:
        # Use the stored hash in place of the receipt's, so that intact heads and nodes are not reported as well. If
        # that is gone too, any hash serves to keep the later leaves in their places.
        self.tree.append(self._reader.node((0, leaf)) or EMPTY_ROOT)
        self._report(AuditFindingKind.RECEIPT_MISSING, "the receipt of this leaf is missing: it was deleted", leaf=leaf)

    def _check_follows_previous(self, receipt: AuditReceipt, leaf: int, body_hash: str) -> None:
        """Check that a receipt has the next number in its saga, and names the hash of that saga's last receipt."""
        last = self._last_receipts.get(receipt.saga, _LastReceipt())
        self._last_receipts[receipt.saga] = _LastReceipt(receipt.n, body_hash)

        expected_n = last.n + 1
        if receipt.n > expected_n:
            message = f"receipts {expected_n} to {receipt.n - 1} of the saga are missing"
            self._report(AuditFindingKind.RECEIPT_MISSING, message, saga=receipt.saga, receipt=expected_n)
        elif receipt.n != expected_n or receipt.previous != last.hash:
            message = "the receipt does not follow the saga's previous receipt"
            self._report(AuditFindingKind.RECEIPT_BROKEN, message, saga=receipt.saga, receipt=receipt.n, leaf=leaf)

    def _record_content(self, checked: CheckedLeaf, leaf: int) -> None:
        """Keep what later checks and the result need of a leaf: its key, a declared restore, and its saga's closes."""
        self.keys.add(checked.receipt.key)

        first_entry = checked.entries[0] if checked.entries else None
        if isinstance(first_entry, RestoreEntry):
            self.restores[leaf] = first_entry

        states = self.closed.setdefault(checked.receipt.saga, set())
        states.update(entry.state.value for entry in checked.entries if isinstance(entry, CloseEntry))

    def _authentic_head(self, size: int, body: str) -> TreeHead | None:
        """Parse one of the log's own heads and check its signature. If either fails, report that and return None."""
        try:
            head = TreeHead.model_validate_json(body)
        except ValidationError:
            head = None
        if head is None or head.size != size:
            self._report(AuditFindingKind.HEAD_MISMATCH, "the head is unreadable or of another size", size=size)
            return None

        # The head of a size is signed together with the last leaf that it covers.
        if fault := signature_fault(head, size - 1, self._keyring):
            self._report(fault.kind, fault.message, size=size)
            return None
        return head

    def _matches_tree(self, head: TreeHead) -> bool:
        return self.tree.root(head.size).hex() == head.root

    def _report(
        self,
        kind: AuditFindingKind,
        message: str,
        *,
        saga: str | None = None,
        receipt: int | None = None,
        leaf: int | None = None,
        size: int | None = None,
    ) -> None:
        self.findings.append(AuditFinding(kind=kind, message=message, saga=saga, receipt=receipt, leaf=leaf, size=size))


# Declared restores: finds the published heads that cover receipts which were lost in a restore.


class ClassifiedTreeHeads(NamedTuple):
    """The published heads that a log must still match, and a description of each restore's gap."""

    binding: list[TreeHead]
    gaps: list[str]


def sort_heads(
    published: Iterable[TreeHead], roots: Mapping[int, str], restores: Mapping[int, RestoreEntry]
) -> ClassifiedTreeHeads:
    """Separate the published heads that the log must match from those that a declared restore explains.

    Say that a log of 120 receipts is restored from a backup with 100. The entry that declares this becomes leaf 100.
    The heads of sizes 101 to 120 that were published before then cover lost receipts, and are excused. Once a head
    of the restored log that includes leaf 100 has been published, that restore excuses no later head.

    Args:
        published: The heads, in the order of their publication, which does not depend on any clock.
        roots: The roots of the log's own heads, by size.
        restores: The restore entries, by leaf number, which is also the size of the backup.
    """
    binding: list[TreeHead] = []
    lost: dict[int, list[TreeHead]] = {leaf: [] for leaf in restores}
    # The restores that, as far as the heads have been read, have not happened yet.
    upcoming: list[int] = sorted(restores)
    for head in published:
        is_in_log = roots.get(head.size) == head.root
        if is_in_log:
            # A head of this log that covers a restore's entry was signed after that restore.
            upcoming = [leaf for leaf in upcoming if leaf >= head.size]

        # A lost head covers more leaves than the backup had, and was signed before the restore was declared.
        excusing: list[int] = [leaf for leaf in upcoming if head.size > leaf and head.time < restores[leaf].time]
        if excusing:
            lost[excusing[0]].append(head)
        else:
            binding.append(head)

    gaps = [_describe_gap(leaf, restores[leaf], heads) for leaf, heads in lost.items()]
    return ClassifiedTreeHeads(binding, gaps)


def _describe_gap(leaf: int, restore: RestoreEntry, lost: list[TreeHead]) -> str:
    declared = f"on {restore.time:%Y-%m-%d %H:%M}, {restore.actor} declared a restore of the first {leaf} receipts"
    if not lost:
        return f"{declared}; no published head shows how many later ones are lost"
    last = max(lost, key=lambda head: head.size)
    return f"{declared}: the next {last.size - leaf}, published until {last.time:%Y-%m-%d %H:%M}, are lost"


def unexplained_heads(reader: LogReader, published: Iterable[TreeHead]) -> list[TreeHead]:
    """The published heads that the log lacks without a declared restore. It checks no signature: ``verify`` does."""
    roots = {size: TreeHead.model_validate_json(body).root for size, body in reader.heads()}
    restores: dict[int, RestoreEntry] = {}
    for leaf in reader.leaves_of(RESTORES):
        for entry in read_leaf(leaf).entries:
            if isinstance(entry, RestoreEntry):
                restores[leaf.number] = entry

    binding = sort_heads(published, roots, restores).binding
    return [head for head in binding if roots.get(head.size) != head.root]
