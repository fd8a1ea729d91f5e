"""Decides whether a run's pause commits its saga, or holds it open.

These two graphs look alike, so ``wrap(on_interrupt=...)`` says which is which::

    pay rent       interrupt("Anything else?")    "commit": the turn is over, and the answer begins another saga
    book flight    interrupt("Which hotel?")      "hold": the order is half done, and the answer continues its saga

A pause needs no declaration if a call waits in it, as for an approval or for its provider. Such a pause always holds.
So does a breakpoint, unless the option names the node that follows it. If several tasks pause at once, the saga commits
only if all of them say so.
"""

from collections.abc import Collection, Mapping

from langgraph.errors import GraphInterrupt
from langgraph.types import Interrupt

from countermand.agents.langgraph.approvals import is_approval
from countermand.agents.langgraph.calls.waits import is_for_pending
from countermand.agents.langgraph.internals import is_breakpoint
from countermand.agents.langgraph.options import InterruptMode, OnInterrupt
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.task_positions import TaskPosition, is_within, path_matches
from countermand.agents.langgraph.tracking.completion import AgentNode, CompletionTracker, TrackedGraphRun
from countermand.saga.model.errors import CountermandError


class PauseTracker:
    """Collects the interrupts of one run.

    Attributes:
        tasks: The tasks that have paused, including those around the task that has raised an interrupt.
    """

    def __init__(self, declared: OnInterrupt | None, run_state: RunState, completion: CompletionTracker) -> None:
        self.tasks: list[AgentNode] = []
        self._default: InterruptMode | None = declared if isinstance(declared, str) else None
        self._by_node = declared if isinstance(declared, Mapping) else dict[str, InterruptMode]()
        self._calls = run_state.calls
        self._unfinished = run_state.unfinished
        self._completion = completion
        # By the id of each interrupt, the innermost task that has raised it.
        self._raised_by: dict[str, AgentNode] = {}
        self._always_holds = False

    def task_paused(self, task: AgentNode, pause: GraphInterrupt) -> None:
        """Record that an interrupt has ended a task."""
        self.tasks.append(task)
        if is_breakpoint(pause) or any(map(waits_for_call, pause.args[0])):
            self._always_holds = True
            return
        for interrupt in pause.args[0]:
            self._raised_by.setdefault(interrupt.id, task)

    def try_to_drop(self, graph: TrackedGraphRun) -> bool:
        """Forget the pauses within a graph that a handoff ends. Returns False instead if a call depends on them."""
        if self._always_holds or self._completion.has_calls_in_superstep(graph):
            return False
        dropped = [task for task in self.tasks.copy() if is_within(task.position, graph.parent, graph.name)]
        for task in dropped:
            self.tasks.remove(task)
            self._unfinished.stop_waiting_for(task.position)
        for interrupt_id, task in self._raised_by.copy().items():
            if task in dropped:
                del self._raised_by[interrupt_id]
        return True

    @property
    def positions(self) -> list[TaskPosition]:
        """The positions of the innermost paused tasks."""
        return [task.position for task in self._raised_by.values()]

    @property
    def were_all_caught(self) -> bool:
        """Whether tasks have paused, but no node of the outermost graph has."""
        return min((len(task.position) for task in self.tasks), default=0) > 1

    @property
    def may_name_breakpoint(self) -> bool:
        """Whether ``commits`` needs the nodes that follow a breakpoint."""
        return not self.tasks and "commit" in self._by_node.values()

    @property
    def may_end_saga(self) -> bool:
        """Whether an interrupt so far will commit or fail the saga, unless a parallel task holds it."""
        modes = self._modes().values()
        is_undeclared = None in modes and bool(self._calls.effects())
        return not self._always_holds and ("commit" in modes or is_undeclared)

    def commits(self, after_breakpoint: Collection[str]) -> bool:
        """Whether the run's pause commits. ``after_breakpoint`` has the next nodes, if no task has paused.

        Raises:
            CountermandError: The pause follows an effect, and is not declared.
        """
        modes = self._modes() | {node: self._mode_of(node) or "hold" for node in after_breakpoint}
        paused = [task.position for task in self.tasks]
        if self._always_holds or "hold" in modes.values() or self._completion.has_waiting_call(paused):
            return False
        effects = self._calls.effects()
        undeclared = [node for node, mode in modes.items() if mode is None]
        if undeclared and effects:
            node = undeclared[0]
            raise CountermandError(
                f"the node {node!r} has interrupted the run after {effects[0].tool}: pass "
                f"wrap(on_interrupt={{{node!r}: 'commit'}}) if that ends a turn of a chat, or 'hold' in place of "
                "'commit' if the work continues after the answer"
            )
        return set(modes.values()) == {"commit"}

    def _modes(self) -> dict[str, InterruptMode | None]:
        return {task.agent.path: self._mode_of(task.agent.path) for task in self._raised_by.copy().values()}

    def _mode_of(self, node: str) -> InterruptMode | None:
        """The mode of the first entry that matches a node's path."""
        for pattern, mode in self._by_node.items():
            if path_matches(node, pattern):
                return mode
        return self._default


def waits_for_call(interrupt: Interrupt) -> bool:
    """Whether an interrupt is one of ours, or one of LangChain's human-in-the-loop middleware."""
    match interrupt.value:
        case {"action_requests": _, "review_configs": _} | {"countermand_approval": _}:
            return True
        case _:
            return is_approval(interrupt) or is_for_pending(interrupt)
