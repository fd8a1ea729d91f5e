"""Finds the task, and the tools, within which a LangChain run takes place.

LangChain's callbacks report a tree of runs, each with its parent's id::

    the graph                     a ``TrackedGraphRun``
      node "tools"                a task: its metadata has another task id than its parent's
        tool "research"           within that task
          a subagent's graph      a ``TrackedGraphRun``, known as such only when its first task starts
            node "model"          a task, at a position below that of "tools"

A task that LangGraph retries or resumes keeps its id, and gets a new LangChain run. Each is a ``TaskAttempt``. An
attempt may keep running after it, or an enclosing task, fails or times out (``TaskContext.is_left_over``).
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import cast
from uuid import UUID

from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.internals import ScratchpadCounters
from countermand.agents.langgraph.tracking.child_tasks import ChildTaskNumbering
from countermand.agents.langgraph.tracking.completion import AgentNode, TrackedGraphRun


@dataclass
class TaskAttempt:
    """One attempt at a task.

    Attributes:
        id: LangGraph's id of the task, under which its writes are stored.
        path: The names of the nodes and tools that lead to it, and of its own node.
        agent_node: The agent that the task is, if it calls a model.
        run_id: The id of the attempt's LangChain run.
        parent_run_id: The id of that run's parent.
        caller: The task that has called it, if it is a ``@task``.
        children: The ``@task``s and subgraphs of all its task's attempts.
        may_call: The undeclared tools that a model has asked for, and that have no answer in the attempt's state.
        detached: How many graphs with a thread of their own the attempt has run.
        error: What the attempt has raised.
        counters: LangGraph's objects of its task, once a callback from within that has shown them.
    """

    id: str
    task: TaskContext
    graph: TrackedGraphRun
    path: tuple[str, ...]
    agent_node: AgentNode
    run_id: UUID
    parent_run_id: UUID | None
    caller: TaskAttempt | None
    children: ChildTaskNumbering
    may_call: Sequence[str]
    detached: int = 0
    error: BaseException | None = None
    counters: ScratchpadCounters | None = None


class RunTree:
    """The LangChain runs of a graph's run, by their ids."""

    def __init__(self) -> None:
        self._tasks: dict[UUID | None, TaskAttempt | None] = {}
        self._parents: dict[UUID | None, UUID | None] = {}
        self._tools: dict[UUID | None, str] = {}
        self._call_ids: dict[UUID | None, str | None] = {}

    def __contains__(self, run_id: UUID | None) -> bool:
        """Whether a run was added."""
        return run_id in self._tasks

    def add(
        self, run_id: UUID, parent_id: UUID | None, task: TaskAttempt | None, tool: str = "", call_id: str | None = None
    ) -> None:
        """Record a run, with the task that it is or takes place in, and a tool's name and call id."""
        self._tasks[run_id] = task
        self._parents[run_id] = parent_id
        self._tools[run_id] = tool
        self._call_ids[run_id] = call_id

    def task_around(self, run_id: UUID | None) -> TaskAttempt | None:
        """The attempt that a run is, or within which it takes place; None for the outermost graph."""
        return self._tasks.get(run_id)

    def task_of(self, run_id: UUID) -> TaskAttempt | None:
        """The attempt that a run is; None for a runnable within a task."""
        attempt = self._tasks.get(run_id)
        return attempt if attempt and attempt.run_id == run_id else None

    def tool_of(self, run_id: UUID | None) -> str:
        """The name of a run's tool; empty for any other kind of run."""
        return self._tools.get(run_id, "")

    def call_around(self, run_id: UUID | None) -> str:
        """The id of the model's call whose tool is a run, or is the nearest around it; empty if there is none."""
        return next(filter(None, map(self._call_ids.get, self._lineage(run_id))), "")

    def path_to(self, run_id: UUID | None) -> tuple[str, ...]:
        """The names of the nodes and tools within which a run takes place."""
        attempt = cast("TaskAttempt", self._tasks[run_id])
        within_task = [*takewhile(lambda each: each != attempt.run_id, self._lineage(run_id))]
        return (*attempt.path, *filter(None, map(self.tool_of, reversed(within_task))))

    def is_within(self, inner: UUID | None, outer: UUID) -> bool:
        """Whether one run is another, or takes place within it."""
        return outer in self._lineage(inner)

    def _lineage(self, run_id: UUID | None) -> Iterator[UUID]:
        """A run, and those around it."""
        while run_id is not None:
            yield run_id
            run_id = self._parents.get(run_id)
