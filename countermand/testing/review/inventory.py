"""Lists the tools of a graph, declared or not, and the nodes that may interrupt it."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any, Literal, cast

from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.types import interrupt

from countermand.agents.langgraph.graph_tools import HANDOFF_DESTINATION, unwrapped
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.wrap import wrapping_of
from countermand.saga.model.ids import is_key
from countermand.saga.model.types import EffectKind
from countermand.testing.review.outcomes import Outcomes, outcomes_of
from countermand.testing.review.user_code import UserCode
from countermand.tools.adapters.composite import CompositeTool
from countermand.tools.adapters.internals import code_of
from countermand.tools.adapters.saga_tool import DECLARED, SagaTool

Kind = Literal["undeclared", "read", "compensable", "restorable", "irreversible"]

_VERBS: dict[Kind, str] = {
    "read": "get list search find fetch lookup look read check show view query retrieve calculate compute describe "
    "count browse recommend think validate estimate compare ls glob grep",
    "restorable": "update change modify edit set assign reschedule move rename mark toggle cancel delete remove clear",
    "irreversible": "send notify publish",
    "compensable": "add book create place reserve make save insert schedule submit register buy pay charge refund",
}
_WRITING_SQL = re.compile(r"\s*(insert\s+(or\s+\w+\s+)?into|update\s+\S+\s+set|delete\s+from)\b", re.IGNORECASE)


@dataclass
class ReviewedTool:
    """A tool of the graph. It ``is_listed`` if ``reads=`` names it."""

    tool: BaseTool
    is_listed: bool

    @property
    def name(self) -> str:
        """The name by which the model calls it."""
        return self.tool.name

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
    def likely_kind(self) -> Kind:
        """What its name and code suggest. In doubt it has an effect, since a wrong ``reads`` hides one."""
        if self.code.named(Pregel) or self.code.named(SagaTool):
            # It leaves its effects to a subagent's tools, or to declared ones.
            return "read"
        words = re.findall(r"[A-Z]?[a-z]+", self.name)
        kinds: list[Kind] = [kind for word in words for kind, verbs in _VERBS.items() if word.lower() in verbs.split()]
        if kinds[:1] == ["read"] and not {"and", "or"} & {*words} and not self._writes:
            return "read"
        effects: list[Kind] = [kind for kind in kinds if kind != "read"]
        return effects[0] if effects else "compensable"

    @property
    def _writes(self) -> bool:
        return any(map(_WRITING_SQL.match, self.code.texts()))

    @cached_property
    def code(self) -> UserCode:
        """Its own code."""
        return UserCode.of(self.tool.definition.code if isinstance(self.tool, SagaTool) else code_of(self.tool))

    @cached_property
    def callbacks(self) -> UserCode:
        """The code of its undo, its probe and the other functions that may run in another process."""
        return UserCode.of(*self.declared.definition.declared.callbacks.values()) if self.declared else UserCode()

    @cached_property
    def outcomes(self) -> Outcomes:
        """What it may return and raise."""
        return outcomes_of(self.code)

    @cached_property
    def arguments(self) -> dict[str, Any]:
        """The JSON schemas of the arguments that a model chooses, by name."""
        schema: Any = self.tool.tool_call_schema
        properties: dict[str, Any] = (
            cast("Any", schema).get("properties", {}) if type(schema) is dict else self.tool.args
        )
        # JSON Schema also allows ``true`` in place of an argument's schema.
        return {name: each if type(each) is dict else {} for name, each in properties.items() if not is_key(name)}

    @property
    def place(self) -> str:
        """The file and the line at which its definition begins; empty if it is not the user's code."""
        for function in self.code.functions[:1]:
            return f"{function.__code__.co_filename}:{function.__code__.co_firstlineno}"
        return ""


@dataclass
class Inventory:
    """What a graph is made of.

    Attributes:
        options: The arguments of its ``wrap``, or the defaults.
        pauses: The paths of the nodes whose code calls ``interrupt()``.
    """

    graph: AnyGraph
    options: TransactionOptions
    is_wrapped: bool
    tools: list[ReviewedTool] = field(default_factory=list[ReviewedTool])
    pauses: list[str] = field(default_factory=list[str])
    _graphs: set[int] = field(default_factory=set[int])

    @classmethod
    def of(cls, graph: AnyGraph) -> Inventory:
        """Search a graph's tool nodes, and what the code of its nodes and tools refers to."""
        wrapping = wrapping_of(graph)
        inventory = cls(graph, wrapping.options if wrapping else TransactionOptions(), is_wrapped=wrapping is not None)
        inventory._add_graph(graph, "", ())
        return inventory

    def _add_graph(self, graph: AnyGraph, prefix: str, reads: tuple[str, ...]) -> None:
        if id(graph) in self._graphs:
            return
        self._graphs.add(id(graph))
        if wrapping := wrapping_of(graph):
            reads = (*reads, *wrapping.options.reads)
        for name, node in graph.nodes.items():
            runnable = unwrapped(node.bound)
            code = UserCode.of(runnable)
            if code.uses(interrupt):
                self.pauses.append(prefix + name)
            for part in (runnable, *cast("list[object]", node.subgraphs), *_parts_named_by(code)):
                self._add(part, f"{prefix}{name}/", reads)

    def _add(self, part: object, prefix: str, reads: tuple[str, ...]) -> None:
        kind = type(part)
        if issubclass(kind, Pregel):
            self._add_graph(cast("AnyGraph", part), prefix, reads)
        elif issubclass(kind, ToolNode):
            for tool in cast("ToolNode", part).tools_by_name.values():
                self._add(tool, prefix, reads)
        elif issubclass(kind, CompositeTool):
            for tool in cast("CompositeTool", part).tools:
                self._add(tool, prefix, reads)
        elif issubclass(kind, BaseTool):
            self._add_tool(cast("BaseTool", part), prefix, reads)

    def _add_tool(self, tool: BaseTool, prefix: str, reads: tuple[str, ...]) -> None:
        if any(known.tool is tool for known in self.tools):
            return
        is_built_in = DECLARED in (tool.metadata or {}) and not isinstance(tool, SagaTool)
        if is_built_in or HANDOFF_DESTINATION in (tool.metadata or {}):
            return
        reviewed = ReviewedTool(tool, is_listed=any(fnmatchcase(tool.name, pattern) for pattern in reads))
        self.tools.append(reviewed)
        if reviewed.declared is None:
            # Within a declared tool, a call is part of that tool's step.
            for part in _parts_named_by(reviewed.code):
                self._add(part, f"{prefix}*/", reads)


def _parts_named_by(code: UserCode) -> Iterator[object]:
    """The values that code names, and their members: a hand-written tool node has its tools in a dict or a list."""
    for _, value in code.values:
        yield value
        if type(value) is dict:
            yield from cast("dict[object, object]", value).values()
        elif type(value) in {list, tuple}:
            yield from cast("list[object]", value)
