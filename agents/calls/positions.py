"""Where in a run a task is.

A position has one ``Level`` for each graph, from the outermost to the task's own. The node ``pay`` in superstep 1 of
the first subgraph that the node ``checkout`` runs in superstep 3 is at::

    (Level("8f3a01c2", 3, "checkout[]"), Level("0", 1, "pay[]"))

It does not depend on the ids of checkpoints, which a crash can lose, or on those that a model gives to its calls.
"""

from typing import Literal, NamedTuple

DETACHED = "~"
"""Begins the name of a nested graph with a thread of its own, which starts over whenever its parent task does."""

CALLED = "task"
"""The name of the level of a ``@task``, which has no graph of its own."""

HANDLER = "!"
"""Begins the path of a node's error handler, which runs after that node within the same superstep."""

SERIES_LENGTH = 1_000_000
"""How many numbers a series of children has. ``children`` says what a series is for."""

ChildKind = Literal["task", "graph"]


class Child(NamedTuple):
    """A ``@task`` or a subgraph, with its number among the children of that kind which one task runs."""

    kind: ChildKind
    number: int

    @property
    def series(self) -> int:
        """The series of its number; 0 unless its parent has repeated a child before it."""
        return self.number // SERIES_LENGTH

    @property
    def place(self) -> int:
        """How many children of its kind the same attempt of its parent has run before it."""
        return self.number % SERIES_LENGTH


class Request(NamedTuple):
    """What a child is asked: its name, the digest of its input, and that of the failures ``after`` which it has run."""

    name: str
    input: str
    after: int = 0


class Level(NamedTuple):
    """A task within one graph. The path of a ``@task`` ends with its number, as in ``pay[2]``."""

    graph: str
    step: int
    path: str

    @property
    def node(self) -> str:
        """The name of its node, or of its ``@task``."""
        return self.path.partition("[")[0]

    @property
    def child(self) -> Child | None:
        """The child that it is or belongs to, for any level but the outermost; None if its graph has its own thread."""
        if self.graph == CALLED:
            return Child("task", int(self.path.rpartition("[")[2].removesuffix("]")))
        return Child("graph", int(self.graph)) if self.graph.isdigit() else None

    def handles(self, other: "Level") -> bool:
        """Whether it is the error handler of another task. LangGraph names the task of a ``Send`` only by its index."""
        if (self.graph, self.step) != (other.graph, other.step) or not self.path.startswith(HANDLER):
            return False
        handled = self.path.removeprefix(HANDLER)
        if handled.startswith("["):
            return other.path.endswith(handled) and other != self
        return other.path == handled


Position = tuple[Level, ...]


def is_within(position: Position, parent: Position, graph: str) -> bool:
    """Whether a task is part of the graph with this name that the task at ``parent`` runs."""
    return len(position) > len(parent) and position[: len(parent)] == parent and position[len(parent)].graph == graph


def is_below(position: Position, task: Position) -> bool:
    """Whether a position is that of a task, or of anything that the task runs."""
    return position[: len(task)] == task


def is_handled(made_at: Position, *, by: Position) -> bool:
    """Whether the task at ``by`` is the error handler of the task at ``made_at``, or of one around it."""
    parent = by[:-1]
    return is_within(made_at, parent, by[-1].graph) and by[-1].handles(made_at[len(parent)])


def child_of(parent: Position, position: Position) -> Child | None:
    """The child of the task at ``parent`` within which a position is; None if there is no such child."""
    if len(position) > len(parent) and is_below(position, parent):
        return position[len(parent)].child
    return None


def without_numbers(position: Position) -> list[str]:
    """What a task's position has in common with its positions in other series."""
    return [level.node if level.graph == CALLED else level.path for level in position]


def first_difference(one: Position, other: Position) -> tuple[Level, Level] | None:
    """The outermost levels in which two positions differ; None if one task is the other, or runs within it."""
    return next(((own, its) for own, its in zip(one, other, strict=False) if own != its), None)


def are_parallel(one: Position, other: Position) -> bool:
    """Return True if two tasks, or their enclosing tasks, are different tasks of the same superstep."""
    apart = first_difference(one, other)
    if apart is None or apart[0][:2] != apart[1][:2]:
        return False
    own, its = apart
    if own.graph == CALLED and own.child and its.child:
        return own.child.series == its.child.series
    return not (own.handles(its) or its.handles(own))
