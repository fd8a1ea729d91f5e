"""The Merkle tree of RFC 6962, section 2.1, over a store of its complete subtrees.

A node ``(level, index)`` is the root of the complete subtree over the leaves ``index * 2**level`` up to
``(index + 1) * 2**level``. Such a node never changes, so the log stores these nodes and computes
roots and proofs from a logarithmic number of them.
"""

import hashlib
from collections.abc import Callable, Iterator

Node = tuple[int, int]
"""Level and index of a complete subtree."""

Range = tuple[int, int]
"""Leaves from the first up to, not including, the second."""

Lookup = Callable[[Node], bytes]
"""The hash of a complete subtree."""

EMPTY_ROOT = hashlib.sha256().digest()


def leaf_hash(data: bytes) -> bytes:
    """The hash of a leaf."""
    return hashlib.sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """The hash of an inner node."""
    return hashlib.sha256(b"\x01" + left + right).digest()


def nodes_of(leaves: Range) -> list[Node]:
    """The complete subtrees, left to right, that make up a range of a root or a proof."""
    begin, end = leaves
    nodes: list[Node] = []
    while begin < end:
        level = (end - begin).bit_length() - 1
        nodes.append((level, begin >> level))
        begin += 1 << level
    return nodes


def range_hash(leaves: Range, lookup: Lookup) -> bytes:
    """MTH (RFC 6962, 2.1) of a range; the root if the range starts at the first leaf."""
    nodes = nodes_of(leaves)
    if not nodes:
        return EMPTY_ROOT
    result = lookup(nodes[-1])
    for node in reversed(nodes[:-1]):
        result = node_hash(lookup(node), result)
    return result


def completed_by(index: int, leaf: bytes, lookup: Lookup) -> Iterator[tuple[Node, bytes]]:
    """The nodes that a new leaf at ``index`` adds: itself, and each subtree that it completes."""
    level, current = 0, leaf
    yield (level, index), current
    while index & 1:
        current = node_hash(lookup((level, index - 1)), current)
        level, index = level + 1, index >> 1
        yield (level, index), current


class Tree:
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
    begin, end = 0, size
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
    return 1 << (number - 1).bit_length() - 1
