# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false
"""Wraps ``Pregel.stream`` and ``Pregel.astream``, through which every graph runs, as tracing libraries do.

LangGraph has no hook that sees a run's checkpointer and also every way in which the run ends. A graph that is in no
transaction and has no ``sagas.middleware()`` gets LangGraph's own stream, unless it resumes a transaction's run.
"""

from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, closing
from functools import cache, partial, wraps
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.pregel import Pregel

from countermand.application.calls.ledger import DETACHED
from countermand.application.calls.scope import CallScope
from countermand.application.engine.waiting import Mode, run_sync
from countermand.application.graphs.middleware import marker_of
from countermand.application.graphs.node_cache import CacheWithoutSteps
from countermand.application.graphs.notices import Graph
from countermand.application.graphs.root_run import RootRun
from countermand.application.graphs.run import GraphRun
from countermand.application.graphs.stray_resume import StrayResume
from countermand.tools.langchain.saga_tool import current_scope


@cache
def instrument() -> None:
    """Follow the graph runs of this process from now on."""
    Pregel.stream = _wrapped(Pregel.stream, _follow)
    Pregel.astream = _wrapped(Pregel.astream, _afollow)


def _wrapped(original: Callable[..., Any], follow: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def stream(self: Graph, input: object, config: RunnableConfig | None = None, **options: object) -> object:  # noqa: A002 - LangGraph's name
        graph, run = self, _run_of(self, config or {}) or StrayResume.of(self, input, config or {})
        if isinstance(run, GraphRun) and self.cache is not None:
            graph = self.copy({"cache": CacheWithoutSteps(self.cache, run.transaction.ledger)})
        start = partial(original, graph, input, **options)
        return start(config) if run is None else follow(run, start, input, config or {})

    return stream


def _run_of(graph: Graph, config: RunnableConfig) -> GraphRun | None:
    scope, marker = current_scope(config), marker_of(graph)
    if not isinstance(scope, CallScope) or scope.transaction.closed:
        return RootRun(marker.begin(marker.terms), graph, owns=True) if marker else None
    if marker is not None:
        scope.transaction.join(marker.terms)
    task, settings = scope.task(config), config.get("configurable") or {}
    if not task.position:
        return RootRun(scope.transaction, graph, owns=False)
    detached = "thread_id" in settings and "__pregel_task_id" not in settings
    return GraphRun(scope.transaction, graph, task, f"{DETACHED if detached else ''}{next(task.subgraphs)}")


def _follow(
    run: GraphRun | StrayResume,
    start: Callable[[RunnableConfig], Generator[object]],
    given: object,
    config: RunnableConfig,
) -> Generator[object]:
    try:
        with closing(start(run_sync(run.begin(given, config, Mode.SYNC)))) as chunks:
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
    start: Callable[[RunnableConfig], AsyncGenerator[object]],
    given: object,
    config: RunnableConfig,
) -> AsyncGenerator[object]:
    try:
        async with aclosing(start(await run.begin(given, config, Mode.ASYNC))) as chunks:
            async for chunk in chunks:
                await run.yielding(Mode.ASYNC)
                yield chunk
                run.continuing()
    except BaseException as error:
        await run.end(error, Mode.ASYNC)
        raise
    await run.end(None, Mode.ASYNC)
