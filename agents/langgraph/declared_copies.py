# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Applies the declarations that an application was given to a graph which was built with the undeclared tools.

That is how the tools of an imported graph are declared, without a change to its file::

    sagas = Countermand(compensable(undo=cancel)(shop.book))
    agent = sagas.wrap(shop.graph)

A copy of each ``ToolNode`` gets the declared tool. Where that is not possible, the undeclared tool must not run, since
its author believes that it would be undone.
"""

from collections.abc import Mapping
from typing import Any, cast

from langchain_core.runnables import RunnableWithFallbacks
from langchain_core.runnables.base import RunnableBindingBase
from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from countermand.agents.langgraph.graph_tools import all_tools_in
from countermand.agents.langgraph.internals import AnyGraph, with_tools
from countermand.saga.model.errors import ToolDeclarationError
from countermand.tools.adapters.internals import code_of
from countermand.tools.adapters.saga_tool import DECLARED, SagaTool


def with_declared_copies[GraphT: AnyGraph](graph: GraphT, registered: Mapping[str, object]) -> GraphT:
    """Return a graph with the registered tools in place of their originals. Raises ``ToolDeclarationError``."""
    copies: dict[int, BaseTool] = {}
    for tool in all_tools_in(graph):
        declared = registered.get(tool.name)
        if declared is None or DECLARED in (tool.metadata or {}):
            continue
        if not (isinstance(declared, SagaTool) and _is_copy(declared, tool)):
            raise ToolDeclarationError(not_applied(tool.name, "the graph's tool of that name has other code"))
        if declared.definition.parameters.exist or declared.args != tool.args:
            raise ToolDeclarationError(not_applied(tool.name, "the graph's model was given other arguments for it"))
        copies[id(tool)] = declared
    if not copies:
        return graph

    changed = cast("GraphT", _replaced(graph, copies))
    for tool in all_tools_in(changed):
        if id(tool) in copies:
            raise ToolDeclarationError(not_applied(tool.name, "a node's own code calls the graph with the original"))
    return changed


def not_applied(name: str, why: str) -> str:
    """Say that a tool's declaration does not reach the graph, and what to write."""
    return (
        f"the declaration of {name!r} does not apply, since {why}, so nothing would undo its calls. Build the graph "
        f"with the declared tool. If another module builds it, write 'tools.{name} = compensable(...)(tools.{name})' "
        "before you import that module, where 'tools' is the module that defines the tool"
    )


def _is_copy(declared: SagaTool, tool: BaseTool) -> bool:
    return declared.definition.original is tool or declared.func == code_of(tool)


def _replaced(runnable: Any, copies: Mapping[int, BaseTool]) -> Any:  # noqa: ANN401 - of the same class
    """A node's runnable with these tools, by the ``id()`` of their originals. The runnable itself is not changed."""
    match runnable:
        case ToolNode():
            return with_tools(runnable, [copies.get(id(tool), tool) for tool in runnable.tools_by_name.values()])
        case RunnableWithFallbacks():
            return runnable.model_copy(update={"runnable": _replaced(runnable.runnable, copies)})
        case RunnableBindingBase():
            return runnable.model_copy(update={"bound": _replaced(runnable.bound, copies)})
        case Pregel():
            nodes = dict(runnable.nodes)
            for name, node in nodes.items():
                if (bound := _replaced(node.bound, copies)) is not node.bound:
                    # LangGraph finds the node's subgraph again.
                    nodes[name] = node.copy({"bound": bound, "subgraphs": None})
            return cast("Any", runnable).copy({"nodes": nodes})
        case _:
            return runnable
