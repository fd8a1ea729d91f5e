"""``Toolset``: a collection of tools, and the connections that they need."""

from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any, cast, override
from weakref import WeakValueDictionary

from temporalio import activity, client, worker, workflow

from countermand.saga.model.activity_inputs import undo_activity_name
from countermand.saga.model.errors import ToolDeclarationError, ToolMissing
from countermand.saga.model.tool_spec import DeclaredTool, ToolSpec, check_results_are_judged

Lifespan = Callable[[], AbstractAsyncContextManager[object]]

_entered: ContextVar[tuple[Lifespan, ...]] = ContextVar("lifespans", default=())
"""The lifespans that the current code is running inside."""

_with_lifespan = WeakValueDictionary[int, ToolSpec]()
"""The tools of all toolsets that have a lifespan, by their ``id()``."""

_TOOLS = "__countermand_tools"


def has_lifespan(tool: ToolSpec) -> bool:
    """Whether a tool is in a toolset with a lifespan, so that it may need connections."""
    return id(tool) in _with_lifespan


def runs_on_worker(tool: ToolSpec) -> bool:
    """Whether a tool's code runs on a worker's event loop. Any other tool runs in the graph or block that calls it.

    The connections of a lifespan are bound to the worker's loop, on which they were opened.
    """
    return tool.needs_worker or has_lifespan(tool)


class Toolset(Mapping[str, ToolSpec]):
    """A set of tools, by name. A worker serves the toolset of its ``CountermandPlugin``.

    Args:
        members: Tools, and other toolsets to include.
        lifespan: Opens and closes what the tools need, such as a connection pool. Workers run inside it, and so do
            the commands that call tools directly. The tools see the context variables that it sets.
        recorded: Finds further tools that histories name. Their steps can be undone, but no workflow can call them.
        registered: Returns the tools that an application has registered since; they are members too.

    Raises:
        ToolDeclarationError: A member is not a tool, or returns text without ``success`` or ``refusals``; or two tools
            or undos have the same name.

    Example::

        TOOLS = Toolset(book_flight)
        agent = sagas.wrap(create_agent(model, TOOLS.declared))
    """

    def __init__(
        self,
        *members: DeclaredTool | Toolset,
        lifespan: Lifespan | None = None,
        recorded: Callable[[str], ToolSpec | None] | None = None,
        registered: Callable[[], Mapping[str, DeclaredTool]] | None = None,
    ) -> None:
        self._finders = [recorded] if recorded else []
        self._registries = [registered] if registered else []
        self._tools: dict[str, ToolSpec] = {}
        self._declared: dict[str, DeclaredTool] = {}
        self._lifespans: list[Lifespan] = []
        for member in members:
            self._add(member)
        check_results_are_judged(self._tools.values())
        if lifespan is not None:
            self._lifespans.append(lifespan)
            _with_lifespan.update({id(tool): tool for tool in self._tools.values()})
        self._renamed = _by_former_name(self._tools)
        for tool in self._tools.values():
            # The names of tools and of undos are both activity types, so this undo would run the other tool.
            if (undo := undo_activity_name(tool)) in self._tools:
                raise ToolDeclarationError(f"tool {tool.name!r}: its undo {undo!r} has the name of a tool: rename one")

    def has_lifespans_of(self, other: Toolset) -> bool:
        """Whether entering this toolset also enters all lifespans of another."""
        return all(lifespan in self._lifespans for lifespan in other._lifespans)

    def _add(self, member: DeclaredTool | Toolset) -> None:
        if isinstance(member, Toolset):
            self._include(member)
            return

        if not isinstance(getattr(member, "declaration", None), ToolSpec):
            raise ToolDeclarationError(f"{member!r:.80} is not a tool: use @compensable, @irreversible or @read_only")
        tool = member.declaration
        # The very same tool may be given twice, for example through two toolsets.
        if tool.name not in self._tools:
            self._tools[tool.name] = tool
            self._declared[tool.name] = member
        elif self._tools[tool.name] is not tool:
            raise ToolDeclarationError(f"two different tools are named {tool.name!r}: rename one, or leave it out")

    def _include(self, other: Toolset) -> None:
        """Add another toolset's tools and lifespans."""
        self._lifespans += other._lifespans
        self._finders += other._finders
        self._registries += other._registries
        for declared in other._declared.values():
            self._add(declared)

    @property
    def declared(self) -> list[Any]:
        """The tools as they were given, for a graph: ``create_agent(model, TOOLS.declared)``."""
        return list(self._members().values())

    def _members(self) -> dict[str, DeclaredTool]:
        members = dict(self._declared)
        for registered in self._registries:
            for name, declared in registered().items():
                members.setdefault(name, declared)
        return members

    @property
    def with_former_names(self) -> list[ToolSpec]:
        """The given tools, and a copy for each former name. A worker registers activities for all of them."""
        return [*self._tools.values(), *self._renamed.values()]

    def named(self, name: str) -> ToolSpec:
        """Return the tool with this name, which may be one that only ``recorded`` finds.

        Raises:
            ToolMissing: There is none; the message says how to load it.
        """
        if (tool := self.find(name)) is None:
            raise ToolMissing(name)
        return tool

    def find(self, name: str) -> ToolSpec | None:
        """Return the tool with this name or former name, or None."""
        if tool := self._tools.get(name) or self._renamed.get(name):
            return tool
        for find_recorded in self._finders:
            if tool := find_recorded(name):
                return tool
        return None

    @asynccontextmanager
    async def connected(self) -> AsyncGenerator[None]:
        """Run the body inside the lifespans. Workers that the body starts share them, and don't enter them again."""
        async with AsyncExitStack() as stack:
            for lifespan in self._lifespans:
                if lifespan not in _entered.get():
                    await stack.enter_async_context(lifespan())
                    stack.enter_context(bound(_entered, (*_entered.get(), lifespan)))
            yield

    @override
    def __getitem__(self, name: str) -> ToolSpec:
        return self._tools.get(name) or self._members()[name].declaration

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self._members())

    @override
    def __len__(self) -> int:
        return len(self._members())


def _by_former_name(tools: Mapping[str, ToolSpec]) -> dict[str, ToolSpec]:
    """Return a copy of each renamed tool for each of its former names. Raises ``ToolDeclarationError``."""
    renamed: dict[str, ToolSpec] = {}
    for tool in tools.values():
        for name in tool.formerly:
            if name in tools or name in renamed:
                raise ToolDeclarationError(
                    f"tool {tool.name!r}: its former name {name!r} is also that of another tool, so the calls that "
                    "were recorded under it could be either's: rename the other tool"
                )
            renamed[name] = tool.under_former_name(name)
    return renamed


# How code finds its application's tools: a client carries them, and hands them to the workflows of its workers.


class ToolsetInterceptor(client.Interceptor, worker.Interceptor):
    """Attaches tools to a client, to its workers, or to a replayer. It intercepts no call."""

    def __init__(self, tools: Toolset) -> None:
        self.tools = tools

    @override
    def workflow_interceptor_class(self, input: worker.WorkflowInterceptorClassInput) -> None:
        # Unlike a context variable, this also reaches a workflow's constructor, queries and update validators.
        input.unsafe_extern_functions[_TOOLS] = lambda: self.tools


def tools_of(temporal: client.Client) -> Toolset:
    """The tools that a client was connected with, by which it reads histories; empty if there are none."""
    # ``active_config`` includes what plugins have added.
    interceptors = temporal.config(active_config=True)["interceptors"]
    return next((carrier.tools for carrier in interceptors if isinstance(carrier, ToolsetInterceptor)), Toolset())


def served_tools() -> Toolset:
    """The tools of the worker that runs the calling workflow or activity.

    Use it where a workflow can't import its tool, because the tool is created when the worker starts.
    """
    if not workflow.in_workflow():
        return tools_of(activity.client())
    # ``ToolsetInterceptor`` has put a function there. Without it, the default ``Toolset`` makes an empty toolset.
    get_tools = workflow.extern_functions().get(_TOOLS, Toolset)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType] - the SDK's bare Callable
    return cast("Toolset", get_tools())


def why_not_served(tool: ToolSpec) -> str | None:
    """Return why a workflow can't call a tool, or None. Unless dynamic, it must be the object the worker serves."""
    # A workflow builds a ``dynamic`` tool from a graph's description of it, so it is never the worker's own object.
    if tool.dynamic or any(tool is served for served in served_tools().with_former_names):
        return None
    served = served_tools().get(tool.name)
    if served is tool:
        return None
    if served is None:
        return f"the worker does not serve the tool {tool.name!r}: add it to the Toolset of its CountermandPlugin"
    return (
        f"the worker serves another tool named {tool.name!r}: pass the object that is in its Toolset, "
        f"served_tools()[{tool.name!r}], or give each tool its own name"
    )


# Values that belong to a block of code, not to the process, so that two applications in a process share nothing.


@contextmanager
def bound[T](variable: ContextVar[T], value: T) -> Generator[None]:
    """Set a variable for the body and the tasks that it starts, such as the activities of a worker."""
    before = variable.set(value)
    try:
        yield
    finally:
        variable.reset(before)


application_accounts: ContextVar[Mapping[type, Callable[[], Any]]] = ContextVar("accounts")
"""By the type of a provider's account, the function with which the running application chooses it."""


def toolset_for_account(kind: type, account: Callable[[], object]) -> Toolset:
    """Return a toolset without tools, whose lifespan chooses a provider's account for all steps of its application."""

    @asynccontextmanager
    async def lifespan() -> AsyncGenerator[None]:
        with bound(application_accounts, {**application_accounts.get({}), kind: account}):
            yield

    return Toolset(lifespan=lifespan)
