"""Finds the ``Countermand`` or the graph that a command names, directly or in ``langgraph.json``.

``countermand worker app:agent`` must serve a graph as the user's own program would: with its environment variables,
its tools and its task queue. A project that is written for LangGraph's server should work unchanged, so this module
also reads that server's ``langgraph.json``, and calls the factories that it may name.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any, cast

from langgraph.graph import StateGraph
from langgraph.pregel import Pregel

from countermand.agents.chat.serving.event_loop import GraphEventLoop
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.wrap import wrapping_of
from countermand.application.client import Countermand
from countermand.application.langgraph_json import look_up_graph, prepare_current_folder
from countermand.application.names import LONGEST_ID, module_at, name_after, task_queue_of
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.settings import Settings
from countermand.tools.loading import APP_VARIABLE, import_named
from countermand.tools.type_hints import signature_of

_CLOSE_WITHIN = 10.0
"""Seconds that an exit waits for a factory's context manager."""


def load_application(chosen: str, resources: ExitStack) -> tuple[Countermand, ChatGraph | None, str]:
    """Import what a command names. Return the application, its graph (None if a ``Countermand`` is named) and a name.

    Args:
        chosen: ``module:attribute``, ``file.py:attribute``, a name in ``./langgraph.json``, or the path of such a file
            with one graph. The attribute is a graph, or a factory as in ``_build``.
        resources: Gets what a factory has opened.

    Raises:
        CountermandError: It is not found, or its factory fails.
    """
    if ":" in chosen:
        prepare_current_folder()
        target = chosen
        named_by = APP_VARIABLE if chosen == Settings().app else "the command"
    else:
        target = look_up_graph(chosen)
        named_by = "langgraph.json"
    location, _, attribute = target.rpartition(":")
    module = _module_at(Path(location).resolve()) if location.endswith(".py") else location
    imported: object = import_named(f"{module}:{attribute}", named_by)
    name = f"{module}.{attribute}"[-LONGEST_ID:]
    if isinstance(imported, Countermand):
        return imported, None, name

    is_factory = not isinstance(imported, Pregel | StateGraph)
    graph: Any = imported
    if is_factory:
        graph = _build(graph, f"{module}:{attribute}", resources)
    if isinstance(graph, StateGraph):
        graph = cast("Any", graph).compile()
    is_compiled_graph = hasattr(graph, "get_subgraphs")
    if not is_compiled_graph:
        raise CountermandError(f"{module}:{attribute} is neither a graph, nor a function that returns or yields one")

    sagas = _application_of(graph, module)
    if is_factory:
        sagas.graph_loop = _loop_of_factories()
    sagas.activities.registry.discover(tools_in(graph).values(), at_startup=True)
    return sagas, graph, name


@cache
def _loop_of_factories() -> GraphEventLoop:
    """The event loop on which graphs are built, and then run. An MCP session or a pool works only on its own loop."""
    return GraphEventLoop()


def _build(factory: object, name: str, resources: ExitStack) -> object:
    """Build a graph once, from any kind of factory that ``langgraph.json`` may name.

    It is a function, sync or async, that may take a config and a runtime, both without a run's values. It returns the
    graph, or a context manager that yields the graph and stays open as long as the ``resources``.
    """
    built = Future[object]()
    closing = Future[None]()

    async def hold() -> None:
        # One task enters and leaves the context manager, as anyio requires.
        async with AsyncExitStack() as stack:
            built.set_result(await _open(factory, stack))
            await asyncio.wrap_future(closing)

    def close() -> None:
        closing.set_result(None)
        with suppress(TimeoutError):
            holding.result(_CLOSE_WITHIN)

    # ``hold`` ends before the graph is built only if the factory raises.
    holding = _loop_of_factories().submit(hold())
    awaited: list[Future[Any]] = [built, holding]
    wait(awaited, return_when=FIRST_COMPLETED)
    error = None if built.done() else holding.exception()
    if error:
        raise CountermandError(f"{name} has raised {type(error).__name__}: {as_one_line(error)}") from error
    resources.callback(close)
    return built.result()


async def _open(factory: object, stack: AsyncExitStack) -> object:
    """Call, await and enter a factory, as far as each applies, and return its graph."""
    made: Any = factory
    # The object that a ``@contextmanager`` function returns is callable too, as a decorator.
    if callable(factory) and not isinstance(factory, AbstractContextManager | AbstractAsyncContextManager):
        # In a thread, since a sync factory may call ``asyncio.run``.
        made = await asyncio.to_thread(factory, **_arguments_for(factory))
    if inspect.isawaitable(made):
        made = await made
    if isinstance(made, AbstractAsyncContextManager):
        return await stack.enter_async_context(cast("AbstractAsyncContextManager[object]", made))
    if isinstance(made, AbstractContextManager):
        return stack.enter_context(cast("AbstractContextManager[object]", made))
    return made


def _arguments_for(factory: Callable[..., object]) -> dict[str, object]:
    """Fill a factory's parameters, by their names or annotations, with an empty config and a runtime without a user."""
    arguments: dict[str, object] = {}
    for name, parameter in signature_of(factory).parameters.items():
        if parameter.kind in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
            continue
        if "ServerRuntime" in str(parameter.annotation) or name == "runtime":
            arguments[name] = _ServerRuntime()
        elif name.endswith("config") or "RunnableConfig" in str(parameter.annotation):
            arguments[name] = {"configurable": {}}
        elif parameter.default is parameter.empty:
            raise TypeError(f"a factory gets only 'config' and 'runtime', not {name!r}: name a function that passes it")
    return arguments


class _ServerRuntime:
    """What a factory reads of LangGraph's ``ServerRuntime``: it is called to execute runs, and for no user."""

    access_context = "threads.create_run"
    user = None
    context = None
    store = None

    @property
    def execution_runtime(self) -> _ServerRuntime:
        return self


def _application_of(graph: object, module: str) -> Countermand:
    """The ``Countermand`` that has wrapped a graph, or else the one in its module, or else a new one."""
    wrapping = wrapping_of(graph)
    variables = vars(sys.modules[module])
    candidates = [wrapping.application] if wrapping else variables.values()
    applications = {candidate for candidate in candidates if isinstance(candidate, Countermand)}
    if len(applications) > 1:
        raise CountermandError(f"{module} has several Countermand objects: wrap the graph with one, by sagas.wrap()")
    if applications:
        return applications.pop()
    sagas = Countermand()
    # No module holds this object, so it can't find its default name itself.
    sagas.task_queue = task_queue_of(name_after(Path(variables["__file__"]), sagas.settings), sagas.settings)
    return sagas


def _module_at(file: Path) -> str:
    """Put the root of a file's package on ``sys.path``, and return the file's module name."""
    if not file.is_file():
        raise CountermandError(f"{file} does not exist")
    root, module = module_at(file)
    sys.path.insert(0, str(root))
    return module
