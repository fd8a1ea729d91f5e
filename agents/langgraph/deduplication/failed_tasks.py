"""The tasks and graphs of a run that have failed. Their calls count as released for as long as they are marked here.

Say a node charges a card and then raises an error, which a fallback hides. The graph no longer has the result of that
charge, so the fallback may repeat the call, and the saga must not commit if nothing does.

A failure is recorded on the task or graph, and not on each call, because it may stop counting. A run that has ended
with an error can be resumed, and LangGraph then continues inside the failed subgraph with the results that it has
stored.
"""

from countermand.agents.langgraph.task_positions import ChildTaskId, TaskPosition, child_of, is_below, is_within


class FailedTasks:
    """The failed tasks, graphs and children of one call log, whose lock protects them.

    Attributes:
        tasks: The positions of the tasks that have failed.
        graphs: The graphs that have failed or stopped early, each as its parent task and its name.
        children: The children around which a runnable or a tool has failed, each with its parent task.
    """

    def __init__(self) -> None:
        self.tasks: set[TaskPosition] = set()
        self.graphs: set[tuple[TaskPosition, str]] = set()
        self.children: set[tuple[TaskPosition, ChildTaskId]] = set()

    def contains(self, position: TaskPosition) -> bool:
        """Whether the task at a position has failed, or runs within code that has."""
        return (
            any(is_within(position, parent, graph) for parent, graph in self.graphs)
            or any(is_below(position, task) for task in self.tasks)
            or any(child_of(parent, position) == child for parent, child in self.children)
        )

    def clear_path_of_error(self, graph: str, step: int) -> None:
        """Clear the tasks through which an error propagated out of the run, in this superstep of this graph.

        Their subgraphs and children are cleared too. A failure that a task handled stays recorded.
        """
        on_path = {task for task in self.tasks if self._has_left_run(task, graph, step)}
        self.tasks -= on_path
        self.graphs = {(parent, name) for parent, name in self.graphs if parent not in on_path}
        self.children = {(parent, child) for parent, child in self.children if parent not in on_path}

    def _has_left_run(self, task: TaskPosition, graph: str, step: int) -> bool:
        """Whether a failed task belongs to the run's last superstep, and every task around it has failed too."""
        outermost = task[0]
        if outermost.graph != graph or outermost.step != step:
            return False
        enclosing_tasks = [task[:depth] for depth in range(1, len(task))]
        return all(enclosing in self.tasks for enclosing in enclosing_tasks)
