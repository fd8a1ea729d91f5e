"""Lists the tools of a graph, declared or not, and reads what they say of themselves."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any, Literal, cast

from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool
from langgraph.pregel import Pregel
from pydantic.alias_generators import to_camel

from countermand.agents.langgraph.graph_tools import HANDOFF_DESTINATION, all_tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.wrap import wrapping_of
from countermand.saga.model.ids import is_key
from countermand.saga.model.types import EffectKind
from countermand.testing.replay.observations import Observations, ObservedCall
from countermand.tools.adapters.composite import CompositeTool
from countermand.tools.adapters.internals import code_of, injected_names
from countermand.tools.adapters.mcp_results import is_mcp_tool
from countermand.tools.adapters.saga_tool import DECLARED, SagaTool
from countermand.tools.type_hints import hints_of

Kind = Literal["undeclared", "read", "compensable", "restorable", "irreversible"]


@dataclass
class ReviewedTool:
    """A tool of the graph.

    Attributes:
        tool: None if the graph does not show it, and only a run has.
        is_listed: Whether ``reads=`` names it.
        calls: Its calls in the run without a fault.
    """

    name: str
    tool: BaseTool | None
    is_listed: bool
    calls: Sequence[ObservedCall]

    @property
    def declared(self) -> SagaTool | None:
        """The tool, if it is declared with an effect."""
        has_effect = isinstance(self.tool, SagaTool) and self.tool.declaration.effect is not EffectKind.READ
        return cast("SagaTool", self.tool) if has_effect else None

    @property
    def kind(self) -> Kind:
        """What its author has declared."""
        if self.declared:
            spec = self.declared.declaration
            return "restorable" if spec.is_restorable else cast("Kind", spec.effect.value)
        return "read" if self.is_listed or isinstance(self.tool, SagaTool) else "undeclared"

    @cached_property
    def schema(self) -> dict[str, Any]:
        """The JSON schema of its arguments, as its model gets it."""
        if self.tool is None:
            return {}
        schema: Any = self.tool.tool_call_schema
        if type(schema) is dict:
            return cast("dict[str, Any]", schema)
        # A model of pydantic 1 has only ``schema``.
        return schema.model_json_schema() if hasattr(schema, "model_json_schema") else schema.schema()

    @property
    def arguments(self) -> dict[str, Any]:
        """The JSON schemas of the arguments that a model chooses, by name."""
        properties: dict[str, Any] = self.schema.get("properties", {})
        # JSON Schema also allows ``true`` in place of an argument's schema.
        return {name: each if type(each) is dict else {} for name, each in properties.items() if not is_key(name)}

    @property
    def gets_injected_arguments(self) -> bool:
        """Whether its signature asks the graph for a state, a runtime or a config."""
        if self.tool is None:
            return False
        return bool(injected_names(self.tool)) or RunnableConfig in hints_of(code_of(self.tool)).values()

    @property
    def has_pair_as_result(self) -> bool:
        """Whether ``call.result`` holds an artifact too, and not only what a model reads and a run shows."""
        tool = self.tool
        return tool is not None and tool.response_format == "content_and_artifact" and not is_mcp_tool(tool)

    def hint(self, name: Literal["read_only_hint", "idempotent_hint"]) -> bool | None:
        """An annotation of its MCP server; None if it has none."""
        match self.tool and self.tool.metadata:
            case {"mcp": {"tool": {"annotations": found}}} | found:
                # ``langchain-mcp-adapters`` has them at the top level, and spells them as the protocol does.
                annotations = cast("Mapping[str, Any]", found or {})
        return annotations.get(name, annotations.get(to_camel(name)))


def tools_of(graph: AnyGraph, registered: Iterable[object], observed: Observations) -> list[ReviewedTool]:
    """The tools in a graph's tool nodes, those that its application has registered, and those that a run has called."""
    calls = observed.calls
    reads = [*_reads_of(graph)]
    shown = [*_members(all_tools_in(graph))]
    names = {tool.name for tool in shown}
    shown += [
        tool
        for tool in (*registered, *observed.declared.values())
        if isinstance(tool, SagaTool) and tool.name not in names
    ]

    found: dict[object, tuple[str, BaseTool | None]] = {
        id(tool): (tool.name, tool) for tool in shown if not _is_built_in(tool)
    }
    names = {tool.name for tool in shown}
    found |= {call.tool: (call.tool, None) for call in calls if call.tool not in names}
    return [
        ReviewedTool(
            name,
            tool,
            is_listed=any(fnmatchcase(name, pattern) for pattern in reads),
            calls=[call for call in calls if call.tool == name],
        )
        for name, tool in found.values()
    ]


def _reads_of(graph: AnyGraph) -> Iterator[str]:
    if wrapping := wrapping_of(graph):
        yield from wrapping.options.reads
    for node in graph.nodes.values():
        for subgraph in cast("list[object]", node.subgraphs):
            if isinstance(subgraph, Pregel):
                yield from _reads_of(cast("AnyGraph", subgraph))


def _members(tools: Iterable[BaseTool]) -> Iterator[BaseTool]:
    for tool in tools:
        yield tool
        if isinstance(tool, CompositeTool):
            yield from tool.tools


def _is_built_in(tool: BaseTool) -> bool:
    metadata = tool.metadata or {}
    is_ours = isinstance(tool, CompositeTool) or (DECLARED in metadata and not isinstance(tool, SagaTool))
    return is_ours or HANDOFF_DESTINATION in metadata
