"""``ToolRegistry``: the tools that an application finds by name, for a workflow or for the undo of a recorded step.

A step has only its tool's name. Each declaration adds itself to ``name_index``, so a name stands for:

1. the tool that the application has registered, in its constructor or with ``add``, and so has vouched for;
2. or else the only top-level tool of that name (see ``declaration_site``), not counting those of other applications;
3. or else a tool that is only code, as in a script's list.

A tool that may hold one request's values is never found here. Its step says so too, and no tool that was found by the
last two rules acts on that step (``DeclarationSite.may_act_on``).
"""

import logging
from collections.abc import Iterable, Mapping
from weakref import WeakValueDictionary

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.tool_spec import DeclaredTool, ToolSpec
from countermand.saga.model.toolset import Toolset, has_lifespan
from countermand.tools import name_index

logger = logging.getLogger("countermand")

HOW_TO_REGISTER = "pass it to Countermand(...), or to sagas.add(...) when each process starts"


class ToolRegistry:
    """The tools of one application.

    Attributes:
        given: The tools of the constructor.
        added: The tools of ``add``.
    """

    def __init__(self, given: Toolset) -> None:
        self.given = given
        self.added: dict[str, DeclaredTool] = {}
        # The names under which ``add`` accepts another tool; see ``allow_replacements``.
        self._replaceable: set[str] = set()
        # The top-level tools of its graphs and calls: the latest of each name, and all of them by their ``id()``.
        self._used: dict[str, DeclaredTool] = {}
        self._ever_used = WeakValueDictionary[int, ToolSpec]()
        # The names under which it has used two tools.
        self._ambiguous: set[str] = set()
        # The names under which it has called a tool that may hold a request's values.
        self._of_requests: set[str] = set()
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

    @property
    def registered(self) -> dict[str, DeclaredTool]:
        """The tools of the constructor and of ``add``, by name."""
        return {tool.declaration.name: tool for tool in self.given.declared} | self.added

    def allow_replacements(self) -> None:
        """Let each added tool be added once more, as by a server's lifespan that runs again."""
        self._replaceable = set(self.added)

    def discover(self, tools: Iterable[DeclaredTool], *, at_startup: bool = False) -> None:
        """Note that the application uses these tools. ``at_startup`` there is no request yet, so all serve any user."""
        for declared in tools:
            tool = declared.declaration
            if has_lifespan(tool):
                continue
            tool.site.is_registered |= at_startup
            is_for_all = tool.site.is_top_level or (at_startup and tool.name not in self._used)
            if is_for_all and id(tool) not in self._ever_used:
                self._use(declared)

    def merge(self, other: ToolRegistry) -> None:
        """Take over what another object of the same application has discovered."""
        for declared in other._used.copy().values():
            self._use(declared)
        self._ever_used.update(other._ever_used)
        self._ambiguous |= other._ambiguous

    def _use(self, declared: DeclaredTool) -> None:
        tool = declared.declaration
        earlier = self._used.get(tool.name, declared).declaration
        # The earlier tool may soon be garbage, as in a script's loop over its users. Its steps outlive it.
        if earlier is not tool and not tool.site.is_copy_of(earlier.site):
            self._ambiguous.add(tool.name)
        tool.site.is_used = True
        self._ever_used[id(tool)] = tool
        self._used[tool.name] = declared

    def find(self, name: str) -> ToolSpec | None:
        """Return the tool with this name or former name; None if the process has none for all users, or several."""
        current = name_index.current_name(name)
        return _under(name, self._own(current) or self._only_declared(current))

    def find_own(self, name: str) -> ToolSpec | None:
        """Like ``find``, but only among the tools that the application is known to use."""
        return _under(name, self._own(name_index.current_name(name)))

    def findable(self) -> list[ToolSpec]:
        """All tools that ``find`` returns under their current names."""
        return [tool for name in {*self.given, *self.added, *name_index.names()} if (tool := self.find(name))]

    def registered_later(self) -> dict[str, DeclaredTool]:
        """The tools that were added or discovered so far, by name."""
        names = [*self.added, *self._used.copy()]
        return {name: declared for name in names if (declared := self._own(name))}

    def _own(self, name: str) -> DeclaredTool | None:
        if registered := self.given.get(name) or self.added.get(name):
            return registered
        used = self._used.get(name)
        if used is None or name in self._ambiguous:
            return None
        # Say each tenant has a module with a tool ``book``, and this process has only served the first tenant so far.
        return used if _are_copies([used.declaration, *self._top_level(name)]) else None

    def _only_declared(self, name: str) -> ToolSpec | None:
        """The tool of a name that the application has not used yet, as in a process that has just started."""
        if name in self._used or name in self._of_requests:
            return None
        # A library's tool may serve several applications, so one that another has used is the second choice.
        declared = [tool for tool in name_index.tools_named(name) if not has_lifespan(tool)]
        candidates = (
            self._top_level(name)
            or [tool for tool in declared if tool.site.is_top_level]
            or [tool for tool in declared if tool.site.is_only_code]
        )
        return candidates[-1] if candidates and _are_copies(candidates) else None

    def _top_level(self, name: str) -> list[ToolSpec]:
        """The top-level tools of a name, except those that only other applications are known to use."""
        return [
            tool
            for tool in name_index.tools_named(name)
            if tool.site.is_top_level
            and not has_lifespan(tool)
            and (id(tool) in self._ever_used or not (tool.site.is_used or tool.site.is_registered))
        ]

    def is_shared(self, name: str) -> bool:
        """Whether every process of this release declares a tool of this name."""
        declared = name_index.tools_named(name_index.current_name(name))
        return self.find_own(name) is not None or any(tool.site.is_top_level for tool in declared)

    def is_missing_elsewhere(self, tool: ToolSpec) -> bool:
        """Whether a process that has just started would have no tool with which to undo a call of this one."""
        found = self.find(tool.name)
        # A tool that is only code may have been declared by this very run.
        if found is None or not (found.site.is_registered or found.site.is_top_level):
            return True
        return not found.site.may_act_on(tool.site.recorded)

    def record_call(self, tool: ToolSpec) -> None:
        """Check that another process could undo a call. Warns, once for each name, if it might have to wait.

        Raises:
            ToolDeclarationError: It would use another tool of the same name, which may have another account.
        """
        self.discover([tool])
        if not (tool.site.is_top_level or tool.site.is_only_code):
            self._of_requests.add(tool.name)

        # After a crash, another process runs the tool's undo or probe, or makes its queued call.
        found = self.find_own(tool.name)
        if found is tool or not (tool.undo or tool.probe or tool.outbox):
            return
        if found is not None:
            _check_stands_in_for(found, tool)
            if found.site.may_act_on(tool.site.recorded):
                return
        # Such a tool is most likely in a script's list, or in a variable of another name.
        is_script_code = tool.site.is_only_code and "<locals>" not in tool.site.qualified_name
        if tool.name not in self._warned and not (is_script_code and self.find(tool.name)):
            self._warned.add(tool.name)
            logger.warning(
                "after a crash, another process may not find the tool %s, to undo or finish its calls. If one tool of "
                "that name serves all users, run this when each process starts: sagas.add(%s)",
                tool.name,
                tool.name,
            )


def _under(name: str, declared: DeclaredTool | None) -> ToolSpec | None:
    """A tool under the name that a step has for it, which may be from before a release that has renamed it."""
    if declared is None:
        return None
    tool = declared.declaration
    return tool if tool.name == name else tool.under_former_name(name)


def _are_copies(tools: list[ToolSpec]) -> bool:
    return all(tool is tools[0] or tool.site.is_copy_of(tools[0].site) for tool in tools)


def _check_stands_in_for(registered: ToolSpec, tool: ToolSpec) -> None:
    """Raise ``ToolDeclarationError`` unless a registered tool would do for a call exactly what its own tool does."""
    # Another process runs only the callbacks, unless it has to make a queued call.
    first = 0 if tool.outbox else 1
    shares_code = registered.site.functions[first:] == tool.site.functions[first:]
    if not shares_code and not registered.site.is_copy_of(tool.site):
        raise ToolDeclarationError(
            f"the application has another tool named {tool.name!r}, which would undo this call after a crash, perhaps "
            "with another account: declare the tool once and let its undo read call.principal, or rename one"
        )


def module_of(tool: ToolSpec) -> Mapping[str, object] | None:
    """The global variables of the module or the script that has declared a tool; None if that is not known."""
    return tool.site.module or tool.site.script
