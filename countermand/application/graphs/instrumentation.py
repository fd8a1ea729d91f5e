# pyright: reportUnknownArgumentType=false
"""Wraps ``Pregel.stream`` and ``Pregel.astream``, through which every graph runs, as tracing libraries do.

LangGraph has no hook that sees a run's checkpointer and also every way in which the run ends. A graph that is in no
transaction and contains no ``sagas.middleware()`` gets LangGraph's own stream, unless it resumes a transaction's run.
"""

import threading
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, closing
from dataclasses import replace
from functools import cache, partial, wraps
from typing import Any

from langchain_core.runnables import RunnableConfig, ensure_config

from countermand.application.calls.ledger import DETACHED
from countermand.application.calls.scope import CallScope
from countermand.application.calls.step import Task
from countermand.application.calls.thread_pools import follow_thread_pools
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.graphs.middleware import marker_of, marker_within
from countermand.application.graphs.node_cache import CacheWithoutSteps
from countermand.application.graphs.notices import Graph
from countermand.application.graphs.root_run import RootRun
from countermand.application.graphs.run import GraphRun
from countermand.application.graphs.stray_resume import StrayResume
from countermand.application.langgraph_internals import PregelTask, with_inherited, wrap_streams
from countermand.tools.langchain.saga_tool import current_scope

_instrumenting = threading.Lock()


def instrument() -> None:
    """Follow the graph runs of this process from now on. Raises ``CountermandError`` for an unsupported LangGraph."""
    with _instrumenting:
        _instrument_once()


@cache
def _instrument_once() -> None:
    wrap_streams(partial(_wrapped, follow=_follow), partial(_wrapped, follow=_afollow))
    follow_thread_pools()


def _wrapped(original: Callable[..., Any], follow: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def stream(self: Graph, input: object, config: RunnableConfig | None = None, **options: object) -> object:  # noqa: A002 - LangGraph's name
        graph, run = self, _run_of(self, config or {}) or StrayResume.of(self, input, config or {})
        if isinstance(run, GraphRun) and self.cache is not None:
            graph = self.copy({"cache": CacheWithoutSteps(self.cache, run.transaction.ledger)})
        start = partial(original, graph, **options)
        return start(input, config) if run is None else follow(run, start, input, with_inherited(self, config or {}))

    return stream


def _run_of(graph: Graph, config: RunnableConfig) -> GraphRun | None:
    scope, marker = current_scope(config), marker_of(graph)
    if not isinstance(scope, CallScope) or scope.transaction.closed:
        return _own_saga(graph, in_node=scope is None and _in_node(config))
    if marker is not None:
        scope.transaction.join(marker.terms)
    task, settings = scope.task(config), config.get("configurable") or {}
    if not task.position:
        return RootRun(scope.transaction, graph, task, owns=False)
    detached = "thread_id" in settings and not PregelTask.of(settings)
    name = f"{DETACHED if detached else ''}{next(task.subgraphs)}"
    caller = getattr(ensure_config().get("callbacks"), "parent_run_id", None)
    task.on_failure.append((caller, partial(scope.transaction.ledger.set_failed, task.position, name, failed=True)))
    return GraphRun(scope.transaction, graph, task, name)


def _own_saga(graph: Graph, *, in_node: bool) -> RootRun | None:
    """The run of an agent with the middleware, or of a graph that has one among its nodes."""
    if (marker := marker_within(graph)) is None:
        return None
    # An agent excuses only its own refusals.
    transaction = marker.begin(marker.terms if marker_of(graph) else replace(marker.terms, on_refusal=None))
    if in_node:
        transaction.takes_no_effects = (
            "its agent runs within a graph that is not in a transaction, and that could fail or repeat it after its "
            "commit: put 'with sagas.transaction():' around the outer graph"
        )
    return RootRun(transaction, graph, Task(), owns=True)


def _in_node(config: RunnableConfig) -> bool:
    return any(PregelTask.of(known.get("configurable") or {}) for known in (config, ensure_config()))


def _follow(
    run: GraphRun | StrayResume,
    start: Callable[[object, RunnableConfig], Generator[object]],
    given: object,
    config: RunnableConfig,
) -> Generator[object]:
    try:
        with closing(start(*run_sync(run.begin(given, config, Mode.SYNC)))) as chunks:
            for chunk in chunks:
                run_sync(run.yielding(Mode.SYNC))
                yield chunk
                run.continuing()
    except BaseException as error:
        run_sync(run.end(error, Mode.SYNC))
        raise
    run_sync(run.end(None, Mode.SYNC))


async def _afollow(
    run: GraphRun | StrayResume,
    start: Callable[[object, RunnableConfig], AsyncGenerator[object]],
    given: object,
    config: RunnableConfig,
) -> AsyncGenerator[object]:
    try:
        async with aclosing(start(*await run.begin(given, config, Mode.ASYNC))) as chunks:
            async for chunk in chunks:
                await run.yielding(Mode.ASYNC)
                yield chunk
                run.continuing()
    except BaseException as error:
        await run.end(error, Mode.ASYNC)
        raise
    await run.end(None, Mode.ASYNC)
