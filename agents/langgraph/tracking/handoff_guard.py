# LangGraph's commands and states are partly untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Makes each handoff either happen or return an error, and accounts for the results that one drops.

A handoff is usually a tool that returns ``Command(graph=Command.PARENT)``. That ends the agent's graph, and the parent
gets only what is in the command. The results of the message's other calls are dropped, and so are their interrupts. A
handoff by ``return_direct`` has the opposite problem: next to an ordinary call, it reports success and ends nothing.

So such a handoff gets an error, and the model repeats it once it has read the other results::

    model: book(flight), transfer_to_hotels()
    tools: "booked"      error: call it again, on its own
    model: transfer_to_hotels()

That needs a ``ToolNode`` to deliver the error, and a tool without effects, since its code runs twice. Any other handoff
takes place, and the table of calls learns which results it has dropped.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple, TypeGuard

from langchain_core.messages import BaseMessage, ToolMessage
from langgraph.errors import ParentCommand
from langgraph.types import Command, Send
from pydantic import BaseModel

from countermand.agents.langgraph.calls.parallel_calls import ParallelCall, ParallelCallSlot
from countermand.agents.langgraph.calls.scope import CallScope
from countermand.agents.langgraph.calls.task_context import TaskContext
from countermand.agents.langgraph.graph_tools import UNDECLARED_TOOL
from countermand.agents.langgraph.internals import answers_invalid_calls
from countermand.agents.langgraph.table.unfinished_work import EarlyStop
from countermand.agents.langgraph.task_positions import CALLED, TaskPosition, is_below
from countermand.agents.langgraph.tracking.completion import AgentNode, CompletionTracker, TrackedGraphRun
from countermand.agents.langgraph.transaction.transaction import Transaction

_CALL_ALONE = (
    "the handoff did not happen, because its message has other calls. Read their results, and then call it again as "
    "the only call of a message"
)
_ONLY_ONE = "this handoff did not happen, because another handoff came first in its message"


class _ParentCommandExit(NamedTuple):
    """A task that has sent a command to its parent graph, and the exception that carries the command."""

    agent_node: AgentNode
    signal: ParentCommand

    @property
    def command(self) -> Command[Any]:
        return self.signal.args[0]


@dataclass
class _GraphHandoffs:
    """The handoffs in the last superstep of a graph.

    Attributes:
        exits: The tasks that have sent a command to the parent graph.
        commands: By call id, the commands that tools have returned in a message with several calls.
        call_ids: The ids of all calls in that message.
    """

    exits: list[_ParentCommandExit] = field(default_factory=list[_ParentCommandExit])
    commands: dict[str | None, Command[Any]] = field(default_factory=dict[str | None, Any])
    call_ids: set[str | None] = field(default_factory=set[str | None])


class HandoffGuard:
    """Follows the handoffs of one run."""

    def __init__(self, transaction: Transaction, completion: CompletionTracker) -> None:
        self._calls = transaction.calls
        self._unfinished = transaction.run_state.unfinished
        self._tools = transaction.graph_tools
        self._completion = completion
        self._by_graph = defaultdict[tuple[TaskPosition, str], _GraphHandoffs](_GraphHandoffs)
        # The commands that have left their graphs. They also pass through the parent's task, which then ends normally.
        self._delivered: set[ParentCommand] = set()

    def review(
        self, scope: CallScope, task: TaskContext, agent_node: AgentNode, slot: ParallelCallSlot, output: object
    ) -> str:
        """Return the error for one of several calls of a message, if it is a handoff that must not take place."""
        call = slot.call
        node = self._tools.tool_node_of(call.name)
        # Of an agent that the graph does not show, only the form of its task reveals the ``ToolNode``.
        can_get_error = answers_invalid_calls(node) if node else bool(task.only_call)
        is_harmless = scope.counts_as_read(call.name) if call.tool is UNDECLARED_TOOL else not call.has_effect
        error = self._conflict_of(slot, output) if can_get_error and is_harmless else ""
        if error:
            reason = f"the agent's call of {call.name} had to be repeated on its own, and the agent ended without that"
            self._unfinished.handoff_rejected(
                EarlyStop(agent=agent_node.agent, position=agent_node.position, reason=reason)
            )
        elif _is_for_parent(output):
            handoffs = self._by_graph[agent_node.graph.parent, agent_node.graph.name]
            handoffs.commands[call.call_id] = output
            handoffs.call_ids.update(sibling.call_id for sibling in slot.siblings.calls)
        return error

    def _conflict_of(self, slot: ParallelCallSlot, output: object) -> str:
        calls = slot.siblings.calls
        if _is_for_parent(output):
            # Handoffs by ``Send``, as a supervisor's, are meant to be parallel. ``graph_left`` combines them.
            can_be_combined = _only_sends(output) and not any(call.has_effect for call in calls)
            return "" if can_be_combined else _CALL_ALONE

        handoffs = [call for call in calls if self._tools.is_handoff(call.name)]
        if slot.call not in handoffs or not isinstance(output, ToolMessage):
            return ""
        if not all(map(self._returns_directly, calls)):
            return _CALL_ALONE
        # The agent ends after this message in any case, so its model could not repeat a handoff.
        return "" if slot.call is handoffs[0] else _ONLY_ONE

    def _returns_directly(self, call: ParallelCall) -> bool:
        node = self._tools.tool_node_of(call.name)
        return node is not None and node.tools_by_name[call.name].return_direct

    def graph_returned(self, graph: TrackedGraphRun) -> None:
        """Count an agent as stopped early if it has ended without repeating a rejected handoff."""
        rejected = self._unfinished.take_rejected_handoffs(graph.parent, graph.name)
        if rejected and not self._ends_with_handoff(graph):
            stop = rejected[-1]
            self._completion.stop(AgentNode(stop.agent, stop.position, graph), stop.reason)

    def _ends_with_handoff(self, graph: TrackedGraphRun) -> bool:
        results: Iterator[Any] = takewhile(lambda message: isinstance(message, ToolMessage), reversed(graph.messages))
        return any(result.status == "success" and self._tools.is_handoff(result.name) for result in results)

    def task_left_graph(self, agent_node: AgentNode, signal: ParentCommand) -> None:
        """Record a task's command to the parent graph. LangGraph lets the other tasks of its superstep finish."""
        if signal not in self._delivered and agent_node.position[-1].graph != CALLED:
            self._by_graph[agent_node.graph.parent, agent_node.graph.name].exits.append(
                _ParentCommandExit(agent_node, signal)
            )

    def graph_left(self, graph: TrackedGraphRun, signal: ParentCommand) -> None:
        """Account for a graph that a command has ended. Of several commands, LangGraph delivers an arbitrary one."""
        self._delivered.add(signal)
        rejected = self._unfinished.take_rejected_handoffs(graph.parent, graph.name)
        handoffs = self._by_graph.pop((graph.parent, graph.name), _GraphHandoffs())
        exits = sorted(handoffs.exits, key=lambda each: each.agent_node.position)
        if not exits:
            return

        if all(_only_sends(each.command) for each in exits):
            # ``ToolNode`` combines these too, but only if one task makes all calls of the message.
            sends = [send for each in exits for send in _targets(each.command)]
            signal.args = (replace(signal.args[0], goto=sends),)
            senders = exits
        else:
            senders = [each for each in exits if each.signal is signal]

        delivered = signal.args[0]
        has_dropped_task = any(each.command.goto != delivered.goto for each in exits if each not in senders)
        has_dropped_call = any(_nodes(command) - _nodes(delivered) for command in handoffs.commands.values())
        has_dropped_error = any(stop.position[-1].step == graph.step for stop in rejected)
        if has_dropped_task or has_dropped_call or has_dropped_error:
            self._completion.stop(
                exits[0].agent_node, "the agent made several handoffs at once, of which only one happened"
            )
        self._record_dropped_results(graph, handoffs, senders)

    def _record_dropped_results(
        self, graph: TrackedGraphRun, handoffs: _GraphHandoffs, senders: list[_ParentCommandExit]
    ) -> None:
        """Unclaim the results of a graph that don't reach its parent with the commands of the ``senders``."""
        passed_on = set(_answered_calls([(each.command.update, each.command.goto) for each in senders]))
        # A node that gets a result and then builds a command passes on what it wants to. A tool's command can't.
        has_dropped_siblings = bool(handoffs.call_ids - handoffs.commands.keys() - passed_on)
        depth = len(graph.parent)
        for row in self._calls.calls_within(graph.parent, graph.name):
            if row.superseded or not (row.done or row.refusal):
                continue
            is_unread = row.position[depth].step == graph.step and passed_on.isdisjoint(row.call_ids)
            is_senders_call = any(is_below(row.position, each.agent_node.position) for each in senders)
            if is_unread and (has_dropped_siblings or not is_senders_call):
                self._calls.result_unread(row)


def is_handoff_back(message: ToolMessage) -> bool:
    """Whether ``langgraph-supervisor`` has made up a message, to show that an agent has returned. No tool has run."""
    return "__is_handoff_back" in message.response_metadata


def _is_for_parent(output: object) -> TypeGuard[Command[Any]]:
    return isinstance(output, Command) and output.graph == Command.PARENT


def _targets(command: Command[Any]) -> list[Any]:
    return [*command.goto] if isinstance(command.goto, list | tuple) else [command.goto]


def _nodes(command: Command[Any]) -> set[str]:
    """The names of the nodes that a command goes to."""
    return {target.node if isinstance(target, Send) else target for target in _targets(command)}


def _only_sends(command: Command[Any]) -> bool:
    targets = _targets(command)
    return bool(targets) and all(isinstance(target, Send) for target in targets) and not command.update


def _answered_calls(value: object) -> Iterator[str]:
    """The ids of the calls whose results are in an update or a ``Send``, under whichever key."""
    match value:
        case ToolMessage(tool_call_id=call_id) | {"tool_call_id": str(call_id)}:
            yield call_id
        case BaseMessage():
            pass
        case Send():
            yield from _answered_calls(value.arg)
        case Mapping() | BaseModel():
            yield from _answered_calls([*dict(value).values()])
        case list() | tuple():
            for item in value:
                yield from _answered_calls(item)
        case _ if is_dataclass(value):
            yield from _answered_calls([getattr(value, each.name) for each in fields(value)])
        case _:
            pass
