"""Where in a run a task is.

A position has one ``Level`` for each graph, from the outermost to the task's own. The node ``pay`` in superstep 1 of
the first subgraph that the node ``checkout`` runs in superstep 3 is at::

    (Level("8f3a01c2", 3, "checkout[]"), Level("0", 1, "pay[]"))

It does not depend on the ids of checkpoints, which a crash can lose, or on those that a model gives to its calls.
"""

from typing import NamedTuple

DETACHED = "~"
"""Begins the name of a nested graph with a thread of its own, which starts over whenever its parent task does."""

CALLED = "task"
"""The name of the level of a ``@task``, which has no graph of its own."""

HANDLER = "!"
"""Begins the path of a node's error handler, which runs after that node within the same superstep."""


class Level(NamedTuple):
    """A task within one graph."""

    graph: str
    step: int
    path: str


Position = tuple[Level, ...]


def is_within(position: Position, parent: Position, graph: str) -> bool:
    """Whether a task is part of the graph with this name that the task at ``parent`` runs."""
    return len(position) > len(parent) and position[: len(parent)] == parent and position[len(parent)].graph == graph


def first_difference(one: Position, other: Position) -> tuple[Level, Level] | None:
    """The outermost levels in which two positions differ; None if one task is the other, or runs within it."""
    return next(((own, its) for own, its in zip(one, other, strict=False) if own != its), None)


def are_parallel(one: Position, other: Position) -> bool:
    """Return True if two tasks, or their enclosing tasks, are different tasks of the same superstep."""
    apart = first_difference(one, other)
    return apart is not None and apart[0][:2] == apart[1][:2] and not apart[1].path.startswith(HANDLER)
