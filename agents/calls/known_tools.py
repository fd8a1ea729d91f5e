"""Finds the tool with which a process undoes a call that another process has made.

A step has only its tool's name. We use the application's tool of that name: the one that the application was given, or
else the only one at the top level of the imported modules. Every process that runs the same code has these. A tool that
was made for one request is neither, so its undo, which may hold that user's account, never gets another user's call.
"""

import inspect
import logging
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import cast

from langchain.agents.middleware import AgentMiddleware
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from countermand.agents.calls.langgraph_internals import Graph
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset, has_lifespan
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.composite import CompositeTool
from countermand.tools.langchain.saga_tool import SagaTool
from countermand.tools.top_level import holders_of

logger = logging.getLogger("countermand")

HOW_TO_SHARE = "declare it at the top level of a module, or pass it to sagas.add(...) when each process starts"

_REUSE_FOR = 1.0
"""Seconds for which a search of the modules is reused: a list of sagas needs the tool of every step."""


@dataclass(frozen=True)
class _Search:
    """The tools that a search of the modules has found, when it began, and how often each name was declared by then."""

    began: float
    counts: dict[str, int]
    tools: dict[str, AnyTool]

    def is_current_for(self, name: str) -> bool:
        """Whether the search can be reused: it is recent, and no tool of this name has been declared since."""
        is_recent = time.monotonic() - self.began < _REUSE_FOR
        return is_recent and self.counts.get(name) == namesakes.count(name)


class KnownTools:
    """The tools with which an application undoes the calls of its other processes.

    Attributes:
        added: The tools that were added with ``add``, after the application was created.
    """

    def __init__(self, given: Toolset) -> None:
        self.added: dict[str, AnyTool] = {}
        self._given = given
        # The names under which ``add`` accepts another tool; see ``allow_replacements``.
        self._replaceable: set[str] = set()
        self._search: _Search | None = None
        # The tools that ``warn_if_unknown`` has found to be in order.
        self._checked: dict[str, AnyTool] = {}
        self._shared: dict[str, bool] = {}
        self._warned: set[str] = set()

    def add(self, tools: Toolset) -> None:
        """Add all of these tools, or raise ``ToolDeclarationError`` and add none."""
        for name, tool in tools.items():
            earlier = self._given.get(name) or self.added.get(name)
            if earlier is tool:
                continue
            if earlier is not None and name not in self._replaceable:
                raise ToolDeclarationError(
                    f"the application has another tool named {name!r} already: add each tool once, when the process "
                    "starts. If an undo depends on the user, give it a 'principal' parameter"
                )
            if has_lifespan(tool):
                # The workers enter only the lifespans of the toolsets with which the application was created.
                raise ToolDeclarationError(f"tool {name!r} needs a lifespan: pass its toolset to Countermand(...)")
        self.added = self.added | {name: tool for name, tool in tools.items() if name not in self._given}
        self._replaceable -= tools.keys()

    def allow_replacements(self) -> None:
        """Let each added tool be added once more, as by a server's lifespan that runs again."""
        self._replaceable = set(self.added)

    def find(self, name: str) -> AnyTool | None:
        """Return the application's tool with this name or former name; None if it has none, or several."""
        current = namesakes.current_name(name)
        tool = self._find_current(current)
        if tool and current != name:
            # The step is from before a release that has renamed its tool.
            return tool.under_former_name(name)
        return tool

    def is_shared(self, name: str) -> bool:
        """Whether every process of this release has a tool of this name, unlike one that is made for a request."""
        if name not in self._shared:
            self._shared[name] = self.find(name) is not None
        return self._shared[name]

    def _find_current(self, name: str) -> AnyTool | None:
        """Find a tool by its present name: among those that were given or added, and then in the modules."""
        if tool := self._given.get(name) or self.added.get(name):
            return tool
        if not namesakes.count(name):
            # No such tool was ever declared here, so we can save the search.
            return None
        search = self._search
        if search is None or not search.is_current_for(name):
            search = _search_modules()
            self._search = search
        return search.tools.get(name)

    def all(self) -> list[AnyTool]:
        """Return every tool that ``find`` would."""
        by_name = {**_search_modules().tools, **self.added, **self._given}
        return list(by_name.values())

    def warn_if_unknown(self, tool: AnyTool) -> None:
        """Log a warning, once for each name, if another process would need this tool and would not find it."""
        # After a crash, another process runs the tool's undo or probe, or makes its queued call.
        is_needed = tool.undo or tool.probe or tool.outbox
        was_checked = tool.name in self._warned or self._checked.get(tool.name) is tool
        if not is_needed or was_checked:
            return

        found = self.find(tool.name)
        if found is tool:
            self._checked[tool.name] = tool
            return
        self._warned.add(tool.name)
        if found is None:
            logger.warning(
                "if this process dies, no other can undo or finish its calls of %s, because the application has no "
                "tool of that name, or several: %s",
                tool.name,
                HOW_TO_SHARE,
            )
        else:
            logger.warning(
                "if this process dies, its calls of %s are undone with another tool of the same name: unless both use "
                "the same account, rename one",
                tool.name,
            )


def tools_in(graph: Graph) -> dict[str, AnyTool]:
    """The declared tools in the tool nodes of a graph and its subgraph nodes, unless two have the same name."""
    return _unambiguous(_tools_of(graph))


def _search_modules() -> _Search:
    """Find the declared tools at the top level of all imported modules, also in toolsets, middleware and graphs."""
    began = time.monotonic()
    counts = {name: namesakes.count(name) for name in namesakes.names()}
    holders = holders_of(
        *cast("tuple[type[object], ...]", (SagaTool, CompositeTool, Toolset, AgentMiddleware, ToolNode, Pregel))
    )
    imported_files = {holder.file for holder in holders if holder.file and not holder.is_main}

    tools: list[AnyTool] = []
    for holder in holders:
        # A script that calls ``uvicorn.run("app:api")`` runs twice, and it is the imported copy that serves.
        if holder.is_main and holder.file in imported_files:
            continue
        for value in holder.values:
            tools.extend(_tools_of(value))
    return _Search(began, counts, _unambiguous(tools))


def _tools_of(value: object) -> Iterator[AnyTool]:
    """The declared tools that a value is or contains."""
    match value:
        case SagaTool():
            yield cast("SagaTool", value).definition.tool
        case CompositeTool():
            yield from (tool.definition.tool for tool in value.tools)
        case Toolset():
            yield from value.values()
        case AgentMiddleware():
            yield from _tools_of_middleware(cast("object", value))
        case ToolNode():
            for tool in value.tools_by_name.values():
                yield from _tools_of(tool)
        case Pregel():
            for node in value.nodes.values():
                yield from _tools_of(node.bound)
        case _:
            pass


def _tools_of_middleware(middleware: object) -> Iterator[AnyTool]:
    """The declared tools that a middleware gives to its agent."""
    # The search runs no code of the modules, so ``tools`` is skipped if it is a property.
    tools: object = inspect.getattr_static(middleware, "tools", ())
    if isinstance(tools, list | tuple):
        for tool in cast("Iterable[object]", tools):
            yield from _tools_of(tool)


def _unambiguous(tools: Iterable[AnyTool]) -> dict[str, AnyTool]:
    """The tools by their names, except where different tools share a name. One tool may be listed several times."""
    by_name: dict[str, AnyTool] = {}
    ambiguous: set[str] = set()
    for tool in tools:
        if by_name.setdefault(tool.name, tool) is not tool:
            ambiguous.add(tool.name)
    return {name: tool for name, tool in by_name.items() if name not in ambiguous}
