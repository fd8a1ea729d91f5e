"""Finds the calls of undeclared tools that no callback reports, in the messages of a graph's state."""

from collections.abc import Iterable
from itertools import takewhile

from langchain_core.messages import HumanMessage, ToolMessage

from countermand.agents.langgraph.builtin_tools import abort_transaction, commit_transaction
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.tracking.completion import TrackedGraphRun
from countermand.agents.langgraph.tracking.handoff_guard import is_handoff_back
from countermand.agents.langgraph.transaction.message_forms import last_calls
from countermand.tools.adapters.saga_tool import current_scope


class UndeclaredCalls:
    """Checks and records those calls for one run, whose outermost graph is ``root``."""

    def __init__(self, scope: CallScope, root: TrackedGraphRun) -> None:
        self._scope = scope
        self._tools = scope.transaction.graph_tools
        self._root = root

    def recall(self, graph: TrackedGraphRun) -> None:
        """Record the undeclared tools in the messages of a run that was interrupted before its first step.

        A rollback has to name those tools, and no saga has kept their names over the pause.
        """
        this_turn = takewhile(lambda message: not isinstance(message, HumanMessage), reversed(graph.messages))
        for message in this_turn:
            if not isinstance(message, ToolMessage) or is_handoff_back(message):
                continue
            if message.name and self._is_undeclared(message.name, graph):
                self._scope.record_undeclared(message.name, has_run=True)

    def unanswered(self, graph: TrackedGraphRun) -> list[str]:
        """The undeclared tools that the last message of a model calls, and that have no answer in the graph's state.

        A hand-written tool node may call ``functions[call["name"]](**call["args"])``, which no callback reports. So
        these calls are all that shows what a task is about to run.
        """
        asked, answers = last_calls(graph.messages, last_response=None)
        unanswered = [call["name"] for call in asked if call["id"] not in answers]
        return [name for name in unanswered if self._is_undeclared(name, graph)]

    def check(self, graph: TrackedGraphRun, names: Iterable[str]) -> None:
        """Stop the run before a task that may call these undeclared functions, if such a tool may not run."""
        if graph is self._root and self._tools.has_tool_node:
            # Its tools are reported, and it lets the model correct a name that it has made up.
            return
        for name in names:
            self.innermost_scope().check_undeclared(name)

    def record(self, graph: TrackedGraphRun, names: Iterable[str]) -> None:
        """Record the undeclared functions among the model's calls that a node has made, or may have made."""
        for name in names:
            # A tool of the graph's ``ToolNode`` would have been reported, so a limit or a reviewer has answered for it.
            if not self._tools.is_own(name) and self._is_undeclared(name, graph):
                self.innermost_scope().record_undeclared(name, has_run=True)

    def _is_undeclared(self, name: str, graph: TrackedGraphRun) -> bool:
        is_built_in = name in {commit_transaction.name, abort_transaction.name}
        is_declared = self._tools.is_declared(name, in_subgraph=graph is not self._root)
        return not (is_built_in or is_declared)

    def counts_as_read(self, name: str) -> bool:
        """Whether an undeclared tool is known to have no effect."""
        # As a task of a block's graph starts, the current scope is still that block's.
        return self._scope.counts_as_read(name) or self.innermost_scope().counts_as_read(name)

    def innermost_scope(self) -> CallScope:
        """The scope whose options apply to the running code."""
        scope = current_scope()
        return scope if isinstance(scope, CallScope) else self._scope
