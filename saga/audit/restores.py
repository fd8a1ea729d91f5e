"""Declared restores: which published heads belong to the part of a log that was lost with one."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from countermand.saga.audit.chain import TreeHead
from countermand.saga.audit.entries import RestoreEntry
from countermand.saga.audit.leaf_checks import read_leaf
from countermand.saga.audit.reader import LogReader

RESTORES = "countermand/restore"
"""The saga under which the log files the entries of restores."""


class SortedHeads(NamedTuple):
    """The published heads that a log must still match, and a description of each restore's gap."""

    binding: list[TreeHead]
    gaps: list[str]


def sort_heads(
    published: Iterable[TreeHead], roots: Mapping[int, str], restores: Mapping[int, RestoreEntry]
) -> SortedHeads:
    """Set aside the heads beyond a backup that were signed, and published, before its restore was declared.

    Args:
        published: In the order of their publication, which does not depend on any clock.
        roots: Those of the log's own heads, by size.
        restores: By leaf, which is also the size of the backup.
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
