"""Exports the audit log as JSON Lines, which examples/verify_audit.py verifies without this code.

The first line has the signed tree head, and counts the receipts that are ``left_out``. Every other line is a leaf: its
receipt, entries and proof under that head. It is marked if its saga's id has an earlier receipt that is left out.
``chain.py`` explains receipts, leaves and heads.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

from pydantic import ValidationError

from countermand.saga.audit.chain import AuditReceipt, MerkleTree, TreeHead, inclusion_ranges, leaf_hash, range_hash
from countermand.saga.audit.database import LogReader, StoredLeaf
from countermand.saga.audit.entries import VerdictEntry
from countermand.saga.audit.receipt_checks import read_entries
from countermand.saga.model.errors import AuditError
from countermand.saga.model.user_accounts import stored_name

Proof = list[bytes]


def export(reader: LogReader, tenant: str | None = None) -> Iterator[str]:
    """Export the whole log, or the receipts that are known to be one tenant's.

    Raises:
        AuditError: The log is empty, or a receipt is missing.
    """
    head = _head(reader)
    # Every leaf needs a proof, so build the tree in memory once, and spare a query for each.
    tree = MerkleTree()
    for leaf in reader.leaves():
        tree.append(leaf_hash(leaf.require_receipt().body.encode()))

    def proof_of(leaf: int) -> Proof:
        return [range_hash(leaves, tree.node) for leaves in inclusion_ranges(leaf, head.size)]

    if tenant is None:
        return _lines(head, {"left_out": {}}, reader.leaves(), proof_of)
    tenants = _tenants_of(reader.leaves())
    wanted = stored_name(tenant)
    left_out = Counter("other_tenants" if each else "unknown_tenant" for each in tenants.values() if each != wanted)
    own = (leaf for leaf in reader.leaves() if tenants[leaf.number] == wanted)
    return _lines(head, {"tenant": wanted, "left_out": left_out}, own, proof_of)


def of_tenant(leaves: Sequence[StoredLeaf], tenant: str) -> list[StoredLeaf]:
    """Return a saga's leaves without those of other tenants, who may have used its id before or after."""
    tenants = _tenants_of(leaves)
    return [leaf for leaf in leaves if tenants[leaf.number] in {None, stored_name(tenant)}]


def _tenants_of(leaves: Iterable[StoredLeaf]) -> dict[int, str | None]:
    """Return the stored tenant of each leaf; None if nothing shows it.

    Until 0.7, only a verdict named a tenant. A receipt without one has the tenant of another that signs a version of
    the same record, which may come later; or else that of its saga's receipt before it.
    """
    receipts: list[tuple[int, str, str | None, str | None]] = []
    by_record: dict[tuple[str, str | None], str] = {}
    for leaf in leaves:
        stored = leaf.require_receipt()
        execution = named = None
        # A row that was edited is for the verification to report.
        with suppress(ValidationError):
            for entry in read_entries(row.body for row in leaf.entry_rows):
                named = entry.principal.tenant if isinstance(entry, VerdictEntry) else entry.tenant or named
            record = AuditReceipt.model_validate_json(stored.body).record
            execution = record and record.execution
        receipts.append((leaf.number, stored.saga, execution, named))
        if execution and named:
            by_record[stored.saga, execution] = named

    tenants: dict[int, str | None] = {}
    latest: dict[str, str | None] = {}
    for number, saga, execution, named in receipts:
        tenants[number] = latest[saga] = named or by_record.get((saga, execution)) or latest.get(saga)
    return tenants


def prove(reader: LogReader, saga_id: str) -> Iterator[str]:
    """Export the receipts of one saga, for a third party that must not see the others.

    Raises:
        AuditError: The log has no receipt of the saga.
    """
    leaves = reader.leaves_of(saga_id)
    if not leaves:
        raise AuditError(f"saga {saga_id!r} is not in the audit log: `countermand audit export` lists all sagas")
    head = _head(reader)
    extent = {"left_out": {"other_sagas": head.size - len(leaves)}}
    return _lines(head, extent, leaves, lambda leaf: reader.inclusion(leaf, head.size))


def _lines(
    head: TreeHead, extent: Mapping[str, object], leaves: Iterable[StoredLeaf], proof: Callable[[int], Proof]
) -> Iterator[str]:
    yield json.dumps({"type": "countermand.export/1", "head": head.model_dump(mode="json"), **extent})
    last: dict[str, int] = {}
    for leaf in leaves:
        receipt = leaf.require_receipt()
        line = {
            "leaf": leaf.number,
            "receipt": json.loads(receipt.body),
            "entries": [json.loads(row.body) for row in leaf.entry_rows],
            "proof": [sibling.hex() for sibling in proof(leaf.number)],
        }
        if "tenant" in extent and receipt.n != last.get(receipt.saga, 0) + 1:
            line["after_left_out"] = True
        last[receipt.saga] = receipt.n
        yield json.dumps(line)


def _head(reader: LogReader) -> TreeHead:
    head = reader.head()
    if head is None:
        raise AuditError("the audit log is empty: no saga has been recorded yet")
    return head
