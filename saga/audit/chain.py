"""The hashes and signatures that make a change to the audit log detectable.

When a saga closes, its entries (see ``entries.py``) are appended in three stages:

1. Each entry is hashed. A signed receipt lists these digests, so no entry can be edited, dropped or moved unnoticed.
2. The receipt becomes the next leaf of a Merkle tree, so no whole receipt can be either.
3. The tree's new root is signed, as its head. Whoever keeps a copy of a head can later detect a log that was
   shortened or rewritten, even by someone who has the signing key.
"""

import base64
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal, Protocol

import rfc8785
from pydantic import AwareDatetime, BaseModel, Field

from countermand.saga.audit.entries import AuditEntry
from countermand.saga.model.types import FrozenModel

SignatureText = str
"""Base64 of an Ed25519 signature over the canonical JSON of all other fields."""

Node = tuple[int, int]
"""Level and index of a complete subtree."""

Range = tuple[int, int]
"""Leaves from the first up to, not including, the second."""

Lookup = Callable[[Node], bytes]
"""The hash of a complete subtree."""

EMPTY_ROOT = hashlib.sha256().digest()


# Turns entries into a receipt: salted, in canonical JSON, hash-chained, signed.


class AuditSigner(Protocol):
    """Signs with Ed25519 (RFC 8032). Implement it to sign with a KMS."""

    @property
    def key_id(self) -> str:
        """The id that receipts and heads carry: ``keys.key_id`` of the public key."""
        ...

    @property
    def public(self) -> bytes:
        """The raw public key, 32 bytes."""
        ...

    def sign(self, data: bytes) -> bytes:
        """The signature, 64 bytes."""
        ...


class SignedStatement(FrozenModel):
    """A signed statement. Its type is part of the signed bytes, so a head can't be passed off as a receipt."""

    time: AwareDatetime
    key: str
    signature: SignatureText = ""

    def signed_bytes(self) -> bytes:
        """The bytes that the signature covers."""
        return rfc8785.dumps(self.model_dump(mode="json", exclude={"signature"}))


class SagaRecordDigest(FrozenModel):
    """The digest of a record version, which a receipt signs; see ``receipt_checks.py``."""

    execution: str
    digest: str


class AuditReceipt(SignedStatement):
    """Signed proof of a saga's entries. ``n`` counts a saga's receipts from 1; later ones are amendments.

    ``digests`` holds the SHA-256 of each stored entry. With it a verifier can name the entry that was changed, and
    a holder can disclose one entry without the others. ``head`` is the hash chain over them. Hashes are hexadecimal.
    """

    type: Literal["countermand.receipt/1"] = "countermand.receipt/1"
    saga: str
    n: int = Field(ge=1)
    previous: str | None = Field(description="The hash of the saga's previous receipt.")
    digests: tuple[str, ...]
    head: str
    record: SagaRecordDigest | None = Field(default=None, exclude_if=lambda digest: digest is None)


class TreeHead(SignedStatement):
    """The signed tree head of the Merkle log at one size (RFC 6962, 3.5)."""

    type: Literal["countermand.head/1"] = "countermand.head/1"
    size: int = Field(ge=1)
    root: str


def serialize_entry(entry: AuditEntry, salt: bytes) -> bytes:
    """An entry as the log stores it: salted, in canonical JSON."""
    return rfc8785.dumps(entry.model_dump(mode="json", context=salt))


def sha256(data: bytes) -> str:
    """The SHA-256 in hexadecimal."""
    return hashlib.sha256(data).hexdigest()


def canonical_json(model: BaseModel) -> bytes:
    """Serialise a model as canonical JSON (RFC 8785). For a receipt, these bytes are its Merkle leaf's data."""
    return rfc8785.dumps(model.model_dump(mode="json"))


def content_hash(digests: Iterable[str]) -> str:
    """Hash a receipt's entry digests into one value, by which a repeated append is recognized."""
    return sha256("".join(digests).encode())


def chain_head(saga_id: str, n: int, previous: str | None, digests: Iterable[str]) -> str:
    """The head of the hash chain over the digests, seeded with the saga, the receipt's number and its predecessor."""
    head = hashlib.sha256(rfc8785.dumps({"saga": saga_id, "n": n, "previous": previous})).digest()
    for digest in digests:
        head = hashlib.sha256(head + bytes.fromhex(digest)).digest()
    return head.hex()


def sign_receipt(
    saga_id: str,
    n: int,
    previous: str | None,
    digests: Sequence[str],
    *,
    time: AwareDatetime,
    signer: AuditSigner,
    record: SagaRecordDigest | None = None,
) -> AuditReceipt:
    """Sign a receipt for the entries with these digests. ``record`` also signs the write to the saga's record."""
    head = chain_head(saga_id, n, previous, digests)
    unsigned = AuditReceipt(
        saga=saga_id,
        n=n,
        previous=previous,
        digests=tuple(digests),
        head=head,
        record=record,
        time=time,
        key=signer.key_id,
    )
    return unsigned.model_copy(update={"signature": _signature(unsigned, signer)})


def sign_head(size: int, root: bytes, *, time: AwareDatetime, signer: AuditSigner) -> TreeHead:
    """Sign the head of the log at a size."""
    unsigned = TreeHead(size=size, root=root.hex(), time=time, key=signer.key_id)
    return unsigned.model_copy(update={"signature": _signature(unsigned, signer)})


def _signature(statement: SignedStatement, signer: AuditSigner) -> SignatureText:
    return base64.b64encode(signer.sign(statement.signed_bytes())).decode()


# The Merkle tree of RFC 6962, section 2.1, over a store of its complete subtrees.
#
# A node ``(level, index)`` is the root of the complete subtree over the leaves ``index * 2**level`` up to
# ``(index + 1) * 2**level``. Such a node never changes, so the log stores these nodes and computes
# roots and proofs from a logarithmic number of them.


def leaf_hash(data: bytes) -> bytes:
    """The hash of a leaf. Its prefix differs from an inner node's, so that neither can be passed off as the other."""
    return hashlib.sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """The hash of an inner node."""
    return hashlib.sha256(b"\x01" + left + right).digest()


def nodes_of(leaves: Range) -> list[Node]:
    """Split a range of leaves into complete subtrees, left to right, each as large as possible.

    For example, the leaves 0 to 6 are the subtrees (2, 0), (1, 2) and (0, 6), with 4, 2 and 1 leaves. This holds for
    the ranges of roots and proofs, which always begin where their largest subtree does.
    """
    begin, end = leaves
    nodes: list[Node] = []
    while begin < end:
        # The highest level whose subtrees fit into the rest of the range.
        level = (end - begin).bit_length() - 1
        width = 2**level
        nodes.append((level, begin // width))
        begin += width
    return nodes


def range_hash(leaves: Range, lookup: Lookup) -> bytes:
    """Return the Merkle tree hash of a range (MTH in RFC 6962, 2.1). For the range of all leaves, that is the root.

    The range's subtrees are joined from right to left, because the left child of a node is always a complete subtree.
    """
    nodes = nodes_of(leaves)
    if not nodes:
        return EMPTY_ROOT
    result = lookup(nodes[-1])
    for node in reversed(nodes[:-1]):
        result = node_hash(lookup(node), result)
    return result


def completed_by(index: int, leaf: bytes, lookup: Lookup) -> Iterator[tuple[Node, bytes]]:
    """Yield the nodes that a new leaf at ``index`` adds, with their hashes: the leaf, and each subtree it completes.

    For example, leaf 3 adds the nodes (0, 3), (1, 1) and (2, 0), whereas leaf 4 adds only (0, 4).
    """
    level = 0
    current = leaf
    yield (level, index), current

    # A node with an odd index is a right child, and so completes its parent.
    while index % 2 == 1:
        left_sibling = lookup((level, index - 1))
        current = node_hash(left_sibling, current)
        level += 1
        index //= 2
        yield (level, index), current


class MerkleTree:
    """A tree in memory, stored as its complete subtrees."""

    def __init__(self) -> None:
        self._levels: list[list[bytes]] = [[]]

    @property
    def size(self) -> int:
        """The number of leaves."""
        return len(self._levels[0])

    @property
    def nodes(self) -> int:
        """The number of complete subtrees."""
        return sum(len(level) for level in self._levels)

    def append(self, leaf: bytes) -> None:
        """Append a leaf by its hash."""
        for (level, _), value in completed_by(self.size, leaf, self.node):
            if level == len(self._levels):
                self._levels.append([])
            self._levels[level].append(value)

    def node(self, node: Node) -> bytes:
        """The hash of a complete subtree.

        Raises:
            LookupError: The tree has no such node.
        """
        level, index = node
        return self._levels[level][index]

    def root(self, size: int) -> bytes:
        """The root over the first ``size`` leaves."""
        return range_hash((0, size), self.node)


def inclusion_ranges(index: int, size: int) -> list[Range]:
    """PATH (RFC 6962, 2.1.1): the ranges whose hashes prove the leaf at ``index``, nearest sibling first.

    Raises:
        ValueError: The tree has no such leaf.
    """
    if not 0 <= index < size:
        raise ValueError(f"a tree of {size} leaves has no leaf {index}")

    # Descend from the root to the leaf. At each split, the half without the leaf belongs to the proof.
    begin = 0
    end = size
    path: list[Range] = []
    while end - begin > 1:
        middle = begin + _largest_power_below(end - begin)
        if index < middle:
            path.append((middle, end))
            end = middle
        else:
            path.append((begin, middle))
            begin = middle
    return path[::-1]


def _largest_power_below(number: int) -> int:
    """The largest power of two that is less than a number, which must be at least 2."""
    exponent = (number - 1).bit_length() - 1
    return 2**exponent
