# LangGraph's states are untyped.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""Checks that a run can safely resume on a new release of the application's code.

Say a run has booked a flight, and waits at the node ``ask``. A release renames that node. LangGraph would find nothing
to run, and end without an error, and without the hotel. Or the release removes ``book_flight``, so that nothing could
undo the flight; or ``book_hotel``, which the model has just asked for. Or it renames an argument of ``book_flight``, so
that a node which runs again would not find its earlier call, and would book again. In each case the run is not resumed.
Its saga stays open for a release that has the node and the tools.

A tool that declares ``formerly`` is not missing. A checkpoint's waiting calls get its new name when they are read.

Only an open saga can be held. Say a user regenerates an answer whose saga booked a flight and committed, and a release
has changed ``book_flight`` since. The model's new call no longer matches the earlier one, and would book again. So that
call needs an approval.
"""

from collections.abc import Mapping
from copy import copy
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.types import Send

from countermand.agents.langgraph.graph_tools import GraphTools
from countermand.agents.langgraph.internals import writes_of
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.threads.thread import GraphThread
from countermand.agents.langgraph.tool_arguments import changed_parameters
from countermand.agents.langgraph.transaction.commit import KEEP_NODES
from countermand.agents.langgraph.transaction.earlier_sagas import ResidualEffects
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.errors import IncompatibleRelease
from countermand.tools import name_index


async def check_release(
    thread: GraphThread, at: RunnableConfig, run_state: RunState, tools: GraphTools, caller: WaitingCaller
) -> None:
    """Raise ``IncompatibleRelease`` if this code lacks a node that a checkpoint waits for, or a tool of its run.

    Args:
        thread: The run's thread, with the graph as this code defines it.
        at: The checkpoint from which the run would continue.
        run_state: Has the calls that the run has made, or waits to make.
        tools: Those of the graph.
        caller: Uses the checkpointer.
    """
    if nodes := await thread.missing_nodes(thread.graph, at, caller):
        raise IncompatibleRelease(
            f"the run has yet to continue at the node {nodes[0]!r}, which the graph no longer has, so it was not "
            f"resumed: {KEEP_NODES}"
        )
    check_tools(run_state, tools)


def check_tools(run_state: RunState, tools: GraphTools) -> None:
    """Raise ``IncompatibleRelease`` if this code lacks a tool of an open saga, or has changed its parameters."""
    counted = [call for call in run_state.calls.rows if call.depends_on_release]
    begun = [call for call in counted if call.done or call.approval.request is not None]
    called = [call.tool for call in begun]
    for name in (*called, *run_state.unfinished.asked_tools):
        if not tools.is_known(name):
            raise IncompatibleRelease(
                f"the run depends on the tool {name!r}, which this process has not declared, so it was not "
                f"resumed: declare it when the process starts, or give its successor formerly={name!r}"
            )
    for call in begun:
        if changed := _changed_parameters(call, tools):
            raise IncompatibleRelease(
                f"the run has called {call.tool}, whose parameters have changed since ({', '.join(changed)}), so it "
                "was not resumed: keep their names, types and defaults until its open runs have ended, and give a new "
                "parameter a default"
            )


def with_new_tool_names(saved: CheckpointTuple | None, tools: GraphTools) -> CheckpointTuple | None:
    """Return a checkpoint whose waiting calls name their tools as this release does."""
    # An undeclared tool may have taken over a former name.
    new_names = {former: new for former, new in name_index.new_names().items() if not tools.tool_node_of(former)}
    if saved is None or not new_names:
        return saved
    checkpoint = saved.checkpoint.copy()
    checkpoint["channel_values"] = _renamed(checkpoint["channel_values"], new_names)
    # These have the results of ``@task``s, one of which may have asked the model.
    writes = [(task, channel, _renamed(value, new_names)) for task, channel, value in writes_of(saved)]
    return saved._replace(checkpoint=checkpoint, pending_writes=writes)


def _renamed(value: Any, new_names: Mapping[str, str]) -> Any:  # noqa: ANN401 - whatever a state holds
    """Copy a value with new names in its calls. Of a conversation, only the last message can have waiting ones."""
    match value:
        case {"type": "tool_call", "name": str(name)}:
            return {**value, "name": new_names.get(name, name)}
        case AIMessage():
            return value.model_copy(update={"tool_calls": _renamed(value.tool_calls, new_names)})
        case Send():
            send = copy(value)
            send.arg = _renamed(value.arg, new_names)
            return send
        case list([*earlier, BaseMessage() as last]):
            return [*earlier, _renamed(last, new_names)]
        case _ if type(value) is list:
            return [_renamed(item, new_names) for item in value]
        case _:
            return {key: _renamed(item, new_names) for key, item in value.items()} if type(value) is dict else value


def ask_for_changed_tools(residuals: ResidualEffects, run_state: RunState, tools: GraphTools) -> None:
    """Require an approval for the calls that may repeat an earlier saga's effect in a form that no longer matches."""
    for call in run_state.calls.rows:
        is_earlier_effect = call.committed_in and call.depends_on_release
        if is_earlier_effect and (not tools.is_known(call.tool) or _changed_parameters(call, tools)):
            residuals.tools.add(call.tool)
    residuals.has_unknown_tool = not all(map(tools.is_known, residuals.tools))


def _changed_parameters(call: CallRow, tools: GraphTools) -> list[str]:
    """Name the parameters of a call's tool that have changed since the call was made."""
    own_tool = None if call.traits.is_shadowed else tools.find(call.tool)
    if own_tool and (changed := changed_parameters(call.traits.parameters, own_tool)):
        return changed

    # A subagent or a node does not show its tools. Say the call was of ``hotels:book``, which has changed, while
    # ``flights:book`` has the same parameters as before.
    namesakes = name_index.tools_named(call.tool)
    same_code = [tool for tool in namesakes if tool.site.qualified_name == call.traits.defined_as]
    changes = [changed_parameters(call.traits.parameters, tool) for tool in same_code or namesakes]
    if same_code:
        # One function can make several tools, as in a factory. The call's tool has changed if they all differ.
        return min(changes, key=len)
    # The code has moved, so any of these may be the call's tool.
    return max(changes, key=len, default=list[str]())
