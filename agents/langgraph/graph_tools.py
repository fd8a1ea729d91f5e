"""Resolves a tool name in a model's message, for calls that have not reached their tool in this process.

The outermost graph's ``ToolNode`` says so. A subagent or a hand-written tool node does not show its tools, and two
tools of a process may have the same name. So for those, a name has an effect if any tool of that name has one. This is
a guess, and it can only stop a run.

``name_index`` is the process's record of all declared tools by their names, including the names of earlier releases.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, cast

from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.runnables import RunnableWithFallbacks
from langchain_core.runnables.base import RunnableBindingBase
from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from countermand.agents.langgraph.internals import AnyGraph, middleware_of
from countermand.agents.langgraph.tool_arguments import parameters_of
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, OptionalMode
from countermand.tools import name_index
from countermand.tools.adapters.composite import CompositeTool
from countermand.tools.adapters.saga_tool import DECLARED, SagaTool
from countermand.tools.registry import ToolRegistry

HANDOFF_DESTINATION = "__handoff_destination"
"""The entry of a tool's metadata by which ``langgraph-swarm`` and ``langgraph-supervisor`` mark their handoffs."""

UNDECLARED_TOOL = ToolDescriptor(
    options={"name": "", "effect": "read", "trusted_fields": []}, functions=(), undo=""
).as_tool()
"""Stands in for a tool that is not declared: a read without any trusted field."""


def _nodes_in(graph: AnyGraph) -> Iterator[tuple[AnyGraph, str, object]]:
    """The graph, name and runnable of each node, also in the subgraphs that LangGraph has found in the nodes."""
    for name, node in graph.nodes.items():
        yield graph, name, unwrapped(node.bound)
        for subgraph in cast("list[object]", [node.bound] if isinstance(node.bound, Pregel) else node.subgraphs):
            if isinstance(subgraph, Pregel):
                yield from _nodes_in(cast("AnyGraph", subgraph))


def check_reviews(graph: AnyGraph) -> None:
    """Raise ``ToolDeclarationError`` if a model could avoid the review of a call by making it in a plan script.

    LangChain's ``HumanInTheLoopMiddleware`` sees only the calls in a model's message.
    """
    for agent, _, runnable in _nodes_in(graph):
        middleware = middleware_of(runnable)
        if not isinstance(middleware, HumanInTheLoopMiddleware):
            continue
        reviewed = middleware.interrupt_on.keys()
        unreviewed = [tool for tool in all_tools_in(agent) if tool.name not in reviewed]
        for tool in unreviewed:
            if bypassed := reviewed & {inner.name for inner in _declared_among([tool])}:
                raise ToolDeclarationError(
                    f"{tool.name} would call {min(bypassed)!r} without the review of HumanInTheLoopMiddleware: "
                    f"declare that tool with approval='always' instead, or add {tool.name!r} to interrupt_on"
                )


def all_tools_in(graph: AnyGraph) -> list[BaseTool]:
    """The tools in the tool nodes of a graph and its subgraphs, declared or not."""
    tool_nodes = [runnable for _, _, runnable in _nodes_in(graph) if isinstance(runnable, ToolNode)]
    return [tool for node in tool_nodes for tool in node.tools_by_name.values()]


def unwrapped(runnable: object) -> object:
    """The runnable within ``with_fallbacks``, ``with_retry`` and ``with_config``."""
    match runnable:
        case RunnableWithFallbacks():
            return unwrapped(cast("Any", runnable).runnable)
        case RunnableBindingBase():
            return unwrapped(cast("Any", runnable).bound)
        case _:
            return runnable


def tools_in(graph: AnyGraph) -> dict[str, SagaTool]:
    """The declared tools in the tool nodes of a graph and its subgraphs, except different ones that share a name."""
    by_name: dict[str, SagaTool] = {}
    ambiguous: set[str] = set()
    for tool in _declared_among(all_tools_in(graph)):
        if by_name.setdefault(tool.name, tool).declaration is not tool.declaration:
            ambiguous.add(tool.name)
    return {name: tool for name, tool in by_name.items() if name not in ambiguous}


def _declared_among(tools: Iterable[object]) -> Iterator[SagaTool]:
    for tool in tools:
        if isinstance(tool, CompositeTool):
            yield from tool.tools
        elif isinstance(tool, SagaTool):
            yield tool


def handoffs_in(graph: AnyGraph) -> set[str]:
    """The names of a graph's tools that are marked as handoffs."""
    return {tool.name for tool in all_tools_in(graph) if HANDOFF_DESTINATION in (tool.metadata or {})}


class GraphTools:
    """The tools of the outermost graph that a transaction runs."""

    def __init__(self, of_application: ToolRegistry) -> None:
        self._of_application = of_application
        self._own: Mapping[str, BaseTool] = {}
        self._tool_nodes: dict[str, ToolNode] = {}
        self._tool_node_names: set[str] = set()
        self._handoffs: set[str] = set()

    def use(self, graph: AnyGraph) -> None:
        """Take the tools of a graph that begins to run."""
        own: dict[str, BaseTool] = {}
        for node in graph.nodes.values():
            if isinstance(runnable := unwrapped(node.bound), ToolNode):
                own.update(runnable.tools_by_name)
        self._own = own
        for _, name, runnable in _nodes_in(graph):
            if isinstance(runnable, ToolNode):
                self._tool_nodes.update(dict.fromkeys(runnable.tools_by_name, runnable))
                self._tool_node_names.add(name)
        self._handoffs.update(handoffs_in(graph))

    def tool_started(self, name: str, metadata: Mapping[str, object]) -> None:
        """Recognize a handoff of a subagent that the graph does not show."""
        if HANDOFF_DESTINATION in metadata:
            self._handoffs.add(name)

    def is_handoff(self, name: str) -> bool:
        """Whether a name is that of a tool which is marked as a handoff."""
        return name in self._handoffs

    def tool_node_of(self, name: str) -> ToolNode | None:
        """The ``ToolNode`` with a tool of this name, in the graph or in one of its subgraphs."""
        return self._tool_nodes.get(name)

    def is_tool_node(self, node: str) -> bool:
        """Whether the graph, or one of its subgraphs, has a ``ToolNode`` with this name."""
        return node in self._tool_node_names

    @property
    def has_tool_node(self) -> bool:
        """Whether the graph has LangGraph's ``ToolNode`` to make its model's calls."""
        return bool(self._own)

    def is_own(self, name: str) -> bool:
        """Whether a name is that of a tool in one of the graph's own tool nodes."""
        return name in self._own

    def find(self, name: str) -> ToolSpec | None:
        """The declared tool that a name stands for in every process: the graph's own, or else the application's."""
        own = self._own.get(name)
        return own.definition.tool if isinstance(own, SagaTool) else self._of_application.find_own(name)

    def is_registered(self, name: str) -> bool:
        """Whether the application was given a declared tool of this name."""
        return name in self._of_application.given or name in self._of_application.added

    def is_shadowed(self, tool: ToolSpec) -> bool:
        """Whether a tool's name stands for another tool, with other parameters. A subagent may have such a tool."""
        if len(name_index.variants(tool.name)) == 1:
            return False
        found = self.find(tool.name)
        return found is not None and parameters_of(found) != parameters_of(tool)

    def is_known(self, name: str) -> bool:
        """Whether a name is that of a tool here. A model also "calls" structured responses and its client's tools."""
        return name in self._own or name_index.is_declared(name)

    def _shown(self, name: str, *, in_subgraph: bool) -> BaseTool | None:
        """The tool that a name is known to stand for."""
        return None if in_subgraph else self._own.get(name)

    def is_declared(self, name: str, *, in_subgraph: bool) -> bool:
        """Whether the tool with a name is declared, or is one of Countermand's own."""
        if tool := self._shown(name, in_subgraph=in_subgraph):
            return DECLARED in (tool.metadata or {})
        return name_index.is_declared(name)

    def declarations(self, name: str, *, in_subgraph: bool) -> list[ToolSpec]:
        """The declared tools that a name may stand for: at most one if the graph shows its tool, or else several."""
        tool = self._shown(name, in_subgraph=in_subgraph)
        if tool is None:
            return name_index.variants(name_index.current_name(name))
        if isinstance(tool, CompositeTool):
            return [tool.placeholder]
        return [tool.definition.tool] if isinstance(tool, SagaTool) else []

    def optional_of(self, name: str, *, in_subgraph: bool) -> OptionalMode | None:
        """The option ``optional``, if every tool that a name may mean has the same."""
        declared: set[OptionalMode | None] = {
            tool.optional for tool in self.declarations(name, in_subgraph=in_subgraph)
        }
        return declared.pop() if len(declared) == 1 else None

    def has_effect(self, name: str, *, in_subgraph: bool) -> bool:
        """Whether a call with this name may be one of a declared tool with an effect."""
        if self._shown(name, in_subgraph=in_subgraph):
            return any(tool.effect is not EffectKind.READ for tool in self.declarations(name, in_subgraph=False))
        # A checkpoint may have a call from before its tool was renamed.
        return name_index.may_have_effect(name_index.current_name(name))
