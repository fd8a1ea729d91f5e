"""``ToolRegistry``: the tools that an application finds by name, for a workflow or for the undo of a recorded step.

A step has only its tool's name, so a registered tool undoes the calls of all processes and users. A tool that was made
for one request may hold that user's account, and must never be registered. The constructor and ``add`` take the
application's word for that. ``wrap`` may be called for each request, so it registers only module-level tools. As in
pickle, these are the tools that the module of their code, or of a callback, holds in a variable. A list counts
too, if the tool's functions are all defined at the top of a module, and so can't hold a user's account::

    @compensable(undo=cancel)
    def book(city): ...                                       # module-level

    def handle(user):
        sagas.wrap(create_agent(model, [make_tool(user)]))    # not registered
"""

import inspect
import logging
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import cast
from weakref import WeakValueDictionary

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_spec import DeclaredTool, ToolSpec
from countermand.saga.model.toolset import Toolset, has_lifespan
from countermand.tools import name_index

logger = logging.getLogger("countermand")

HOW_TO_REGISTER = "pass it to Countermand(...), or to sagas.add(...) when each process starts"


class ToolRegistry:
    """The tools of one application. Those of its constructor and of ``add`` take precedence over discovered ones.

    Attributes:
        given: The tools of the constructor.
        added: The tools of ``add``.
    """

    def __init__(self, given: Toolset) -> None:
        self.given = given
        self.added: dict[str, DeclaredTool] = {}
        # The names under which ``add`` accepts another tool; see ``allow_replacements``.
        self._replaceable: set[str] = set()
        # The latest tool of each name that ``discover`` has accepted, and all of them by their ``id()``.
        self._discovered: dict[str, DeclaredTool] = {}
        self._ever_discovered = WeakValueDictionary[int, ToolSpec]()
        self._ambiguous: set[str] = set()
        # The names of the tools that were discovered only by a call, and are in no wrapped graph.
        self._only_called: set[str] = set()
        self._warned: set[str] = set()
        for tool in given.values():
            tool.site.is_registered = True

    def add(self, tools: Toolset) -> None:
        """Register all of these tools, or raise ``ToolDeclarationError`` and register none."""
        for name, tool in tools.items():
            earlier = self.given.get(name) or self.added.get(name)
            if earlier is not None and earlier.declaration is tool:
                continue
            if earlier is not None and name not in self._replaceable:
                raise ToolDeclarationError(
                    f"the application has another tool named {name!r} already: add each tool once, when the process "
                    "starts. If an undo depends on the user, let it read call.principal"
                )
            if has_lifespan(tool):
                # The workers enter only the lifespans of the toolsets with which the application was created.
                raise ToolDeclarationError(f"tool {name!r} needs a lifespan: pass its toolset to Countermand(...)")
        if not self.given.has_lifespans_of(tools):
            raise ToolDeclarationError("this toolset has a lifespan or an account: pass it to Countermand(...)")

        for tool in tools.values():
            tool.site.is_registered = True
        self.added = self.added | {tool.name: tool for tool in tools.declared if tool.name not in self.given}
        self._replaceable -= tools.keys()

    def allow_replacements(self) -> None:
        """Let each added tool be added once more, as by a server's lifespan that runs again."""
        self._replaceable = set(self.added)

    def discover(self, tools: Iterable[DeclaredTool], *, at_startup: bool = False) -> None:
        """Register the module-level tools among these; all of them ``at_startup``, when there is no request yet."""
        for declared in tools:
            tool = declared.declaration
            if has_lifespan(tool):
                continue
            if id(tool) in self._ever_discovered:
                self._only_called.discard(tool.name)
            elif is_module_level(tool) or (at_startup and tool.name not in self._discovered):
                self._accept(declared)

    def merge(self, other: ToolRegistry) -> None:
        """Take over what another object of the same application has discovered."""
        for declared in other._discovered.copy().values():
            self._accept(declared)
        self._ever_discovered.update(other._ever_discovered)
        self._ambiguous |= other._ambiguous

    def _accept(self, declared: DeclaredTool) -> None:
        tool = declared.declaration
        earlier = self._discovered.get(tool.name, declared).declaration
        # A notebook's cell that runs again replaces its tool. But say one run of a script has declared both, in a loop
        # over its users: then neither may undo the other's calls.
        module = module_of(tool)
        is_of_same_run = any(namespace is module for namespace in earlier.site.namespaces())
        if earlier is not tool and is_of_same_run and earlier.site.has_code_of(tool.site):
            self._ambiguous.add(tool.name)
        tool.site.is_registered = True
        self._ever_discovered[id(tool)] = tool
        self._discovered[tool.name] = declared

    def find(self, name: str) -> ToolSpec | None:
        """Return the tool with this name or former name; None if the application has none, or several."""
        current = name_index.current_name(name)
        declared = self.given.get(current) or self._find_later(current)
        if declared is None:
            return None
        if current != name:
            # The step is from before a release that has renamed its tool.
            return declared.declaration.under_former_name(name)
        return declared.declaration

    def registered_later(self) -> dict[str, DeclaredTool]:
        """The tools that were added or discovered so far, by name."""
        names = [*self.added, *self._discovered.copy()]
        return {name: declared for name in names if (declared := self._find_later(name))}

    def _find_later(self, name: str) -> DeclaredTool | None:
        if name in self.added:
            return self.added[name]
        declared = self._discovered.get(name)
        if declared is None or name in self._ambiguous:
            return None
        if any(self._could_be_confused(declared.declaration, other) for other in name_index.tools_named(name)):
            return None
        return declared

    def _could_be_confused(self, tool: ToolSpec, other: ToolSpec) -> bool:
        """Whether a step with a tool's name may be a call of another module-level tool.

        Say each tenant has a module with a tool ``book``, and this process has only served the first tenant so far.
        """
        if other is tool:
            return False
        is_of_other_application = other.site.is_registered and id(other) not in self._ever_discovered
        return not is_of_other_application and not _is_copy(tool, other) and is_module_level(other)

    def is_shared(self, name: str) -> bool:
        """Whether every process of this release declares a tool of this name, registered or not."""
        if self.find(name) is not None:
            return True
        return any(map(is_module_level, name_index.tools_named(name_index.current_name(name))))

    def is_missing_elsewhere(self, name: str) -> bool:
        """Whether a process that has just started would find no tool of this name."""
        is_explicit = name in self.given or name in self.added
        return self.find(name) is None or (name in self._only_called and not is_explicit)

    def record_call(self, tool: ToolSpec) -> None:
        """Check that another process could undo a call. Warns, once for each name, if it would have to wait.

        Raises:
            ToolDeclarationError: It would use another tool of the same name, which may have another account.
        """
        if self.find(tool.name) is tool:
            return
        # So that at least this process can revoke the saga later.
        self.discover([tool])
        found = self.find(tool.name)
        if found is tool:
            self._only_called.add(tool.name)

        # After a crash, another process runs the tool's undo or probe, or makes its queued call.
        if not (tool.undo or tool.probe or tool.outbox):
            return
        if found is not None and found is not tool:
            _check_stands_in_for(found, tool)
        elif tool.name not in self._warned:
            self._warned.add(tool.name)
            logger.warning(
                "after a crash, no other process could undo or finish a call of %s, because it could not find that "
                "tool. If one tool of that name serves all users, run this when each process starts: sagas.add(%s)",
                tool.name,
                _variable_in(module_of(tool) or {}, tool) or tool.name,
            )


def _check_stands_in_for(registered: ToolSpec, tool: ToolSpec) -> None:
    """Raise ``ToolDeclarationError`` unless a registered tool would do for a call exactly what its own tool does."""
    # Another process runs only the callbacks, unless it has to make a queued call.
    first = 0 if tool.outbox else 1
    shares_code = registered.site.functions[first:] == tool.site.functions[first:]
    if not shares_code and not _is_copy(registered, tool):
        raise ToolDeclarationError(
            f"the application has another tool named {tool.name!r}, which would undo this call after a crash, perhaps "
            "with another account: declare the tool once and let its undo read call.principal, or rename one"
        )


def _is_copy(tool: ToolSpec, other: ToolSpec) -> bool:
    """Whether two runs of one file have made the tools, as with ``uvicorn.run("app:api")``, or under Streamlit."""
    own = module_of(tool) or {}
    theirs = module_of(other) or {}
    return own is not theirs and "__file__" in own and own["__file__"] == theirs.get("__file__")


def is_module_level(tool: ToolSpec) -> bool:
    """Whether every process that imports a tool's module has that tool."""
    return module_of(tool) is not None


def module_of(tool: ToolSpec) -> Mapping[str, object] | None:
    """The global variables of the module that defines one of a tool's functions, and holds the tool; or None."""
    for holds in (_variable_in, _is_listed_in):
        for namespace in tool.site.namespaces():
            if holds(namespace, tool):
                return namespace
    return None


def _variable_in(namespace: Mapping[str, object], tool: ToolSpec) -> str | None:
    """The variable whose value is the tool, or a toolset with it."""
    for name, value in dict(namespace).items():
        if _declares(value, tool):
            return name
        if type(value) is Toolset and any(member is tool for member in value.with_former_names):
            return name
    return None


def _is_listed_in(namespace: Mapping[str, object], tool: ToolSpec) -> bool:
    """Whether a list or a tuple has the tool. That may be a cache of users' tools, so the tool must hold no state."""
    if not all(map(_is_top_level, tool.site.functions)):
        return False
    lists = [cast("Iterable[object]", value) for value in dict(namespace).values() if type(value) in (list, tuple)]
    return any(_declares(item, tool) for item in chain.from_iterable(lists))


def _is_top_level(function: object) -> bool:
    """Whether a function was defined outside of any other, unlike a closure, a bound method or a ``partial``."""
    # ``functools.wraps`` gives a closure the ``__qualname__`` of another function.
    return inspect.isfunction(function) and "<locals>" not in function.__code__.co_qualname


def _declares(value: object, tool: ToolSpec) -> bool:
    # A value may be a proxy, which fails outside of a request. Even ``isinstance`` would read an attribute.
    is_declared = isinstance(getattr(type(value), "declaration", None), property)
    return is_declared and cast("DeclaredTool", value).declaration is tool
