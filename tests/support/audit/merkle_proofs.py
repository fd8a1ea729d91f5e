"""The algorithms of RFC 6962 and RFC 9162 by which tests judge the audit log's tree."""

from collections.abc import Sequence

from countermand.saga.audit.chain import Range, node_hash


def consistency_ranges(first: int, second: int) -> list[Range]:
    """PROOF (RFC 6962, 2.1.2): the ranges whose hashes prove that the first tree is a prefix of the second.

    Raises:
        ValueError: Unless ``1 <= first <= second``.
    """
    if not 1 <= first <= second:
        raise ValueError(f"no consistency proof from size {first} to size {second}")
    begin, end, known = 0, second, True
    path: list[Range] = []
    while end != first:
        middle = begin + (1 << (end - begin - 1).bit_length() - 1)
        if first <= middle:
            path.append((middle, end))
            end = middle
        else:
            path.append((begin, middle))
            begin, known = middle, False
    if not known:
        path.append((begin, end))
    return path[::-1]


def verify_inclusion(leaf: bytes, index: int, size: int, proof: Sequence[bytes], root: bytes) -> bool:
    """Whether the proof shows the leaf at ``index`` of the tree (RFC 9162, 2.1.3.2)."""
    if not 0 <= index < size:
        return False
    position, last, current = index, size - 1, leaf
    for sibling in proof:
        if last == 0:
            return False
        if position & 1 or position == last:
            current = node_hash(sibling, current)
            while not position & 1 and position:
                position, last = position >> 1, last >> 1
        else:
            current = node_hash(current, sibling)
        position, last = position >> 1, last >> 1
    return last == 0 and current == root


def verify_consistency(first: int, first_root: bytes, second: int, second_root: bytes, proof: Sequence[bytes]) -> bool:
    """Whether the proof shows that the first tree is a prefix of the second (RFC 9162, 2.1.4.2)."""
    if not 1 <= first <= second:
        return False
    if first == second:
        return not proof and first_root == second_root
    path = [first_root, *proof] if first & (first - 1) == 0 else list(proof)
    if not path:
        return False
    position, last = first - 1, second - 1
    while position & 1:
        position, last = position >> 1, last >> 1
    of_first = of_second = path[0]
    for sibling in path[1:]:
        if last == 0:
            return False
        if position & 1 or position == last:
            of_first, of_second = node_hash(sibling, of_first), node_hash(sibling, of_second)
            while not position & 1 and position:
                position, last = position >> 1, last >> 1
        else:
            of_second = node_hash(of_second, sibling)
        position, last = position >> 1, last >> 1
    return last == 0 and of_first == first_root and of_second == second_root
