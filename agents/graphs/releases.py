"""Lets a run continue after a *release*, that is a new version of the application's code, or holds the run back.

Say a run has booked a flight, and waits at the node ``ask``. A release renames that node. LangGraph would find nothing
to run, and end without an error, and without the hotel. Or the release removes ``book_flight``, so that nothing could
undo the flight; or ``book_hotel``, which the model has just asked for. Or it renames an argument of ``book_flight``, so
that a node which runs again would not find its earlier call, and would book again. In each case the run is not resumed.
Its saga stays open for a release that has the node and the tools.

Only an open saga can be held. Say a user regenerates an answer whose saga booked a flight and committed, and a release
has changed ``book_flight`` since. The model's new call no longer matches the earlier one, and would book again. So that
call needs an approval.
"""

from langchain_core.runnables import RunnableConfig

from countermand.agents.calls.arguments import changed_parameters
from countermand.agents.calls.caller import Caller
from countermand.agents.calls.closing import KEEP_NODES
from countermand.agents.calls.entries import Entry
from countermand.agents.calls.graph_tools import GraphTools
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.repeats import Remains
from countermand.agents.graphs.threads import Thread
from countermand.saga.model.errors import IncompatibleRelease
from countermand.tools import name_index


async def check_release(thread: Thread, at: RunnableConfig, memo: CallMemo, tools: GraphTools, caller: Caller) -> None:
    """Raise ``IncompatibleRelease`` if this code lacks a node that a checkpoint waits for, or a tool of its run.

    Args:
        thread: The run's thread, with the graph as this code defines it.
        at: The checkpoint from which the run would continue.
        memo: The calls that the run has made, or waits to make.
        tools: Those of the graph.
        caller: Uses the checkpointer.
    """
    if nodes := await thread.missing_nodes(thread.graph, at, caller):
        raise IncompatibleRelease(
            f"the run has yet to continue at the node {nodes[0]!r}, which the graph no longer has, so it was not "
            f"resumed: {KEEP_NODES}"
        )
    check_tools(memo, tools)


def check_tools(memo: CallMemo, tools: GraphTools) -> None:
    """Raise ``IncompatibleRelease`` if this code lacks a tool of an open saga, or has changed its parameters."""
    # A tool that is not ``shared`` is declared only while its node runs, so no process has it at this point. A
    # ``superseded`` call, such as a read, needs no undo. A call with a ``question`` has asked for an approval.
    counted = [call for call in memo.entries if call.shared and not call.superseded]
    begun = [call for call in counted if call.done or call.question is not None]
    called = [call.tool for call in begun]
    for name in (*called, *memo.unfinished.asked_tools):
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


def ask_for_changed_tools(remains: Remains, memo: CallMemo, tools: GraphTools) -> None:
    """Require an approval for the calls that may repeat an earlier saga's effect in a form that no longer matches."""
    for call in memo.entries:
        is_earlier_effect = call.committed_in and call.shared and not call.superseded
        if is_earlier_effect and (not tools.is_known(call.tool) or _changed_parameters(call, tools)):
            remains.tools.add(call.tool)
    remains.has_unknown_tool = not all(map(tools.is_known, remains.tools))


def _changed_parameters(call: Entry, tools: GraphTools) -> list[str]:
    """Name the parameters of a call's tool that have changed since the call was made."""
    own_tool = None if call.by_namesake else tools.find(call.tool)
    if own_tool and (changed := changed_parameters(call.parameters, own_tool)):
        return changed
    # The call's tool is one of these, so it has changed if they all differ.
    by_tool = [changed_parameters(call.parameters, tool) for tool in name_index.variants(call.tool)]
    return min(by_tool, key=len, default=list[str]())
