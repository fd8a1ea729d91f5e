"""Runs a user's application on servers of its own, and intercepts its activities.

A ``ToolInterceptor`` sits between Temporal and the tools, to inject a fault or to return a recorded result.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import timedelta
from typing import Any, cast, override

from temporalio import activity
from temporalio.client import Client
from temporalio.common import RawValue
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from countermand.agents.chat.serving.graph_state import as_chat_graph
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.wrap import WrapArguments, wrap, wrapping_of
from countermand.application.client import Countermand
from countermand.application.loading import load_application
from countermand.saga.model.activity_inputs import UNAVAILABLE
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.types import FrozenModel
from countermand.saga.recovery.following import settled_or_watching
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.isolation import isolated
from countermand.testing.servers import DEADLINE

_UNDO_ATTEMPTS = 3
"""Attempts after which an undo counts as failed. A real saga would retry it for hours."""


def application_of(graph: AnyGraph | str, resources: ExitStack, *, served: bool) -> tuple[Countermand, AnyGraph]:
    """Return a graph's ``Countermand``, and the graph as ``prepare_graph`` prepares it.

    Args:
        graph: A graph, or its name as ``--graph`` takes it.
        resources: Closes what the graph's factory opens.
        served: Whether the graph gets chat messages as its input, as it does on a worker.

    Raises:
        CountermandError: The graph is not found, or is not wrapped.
    """
    sagas = None
    if isinstance(graph, str):
        sagas, loaded, name = load_application(graph, resources)
        if loaded is None:
            raise CountermandError(f"{name} is a Countermand: name a graph, as in app:agent")
        graph = loaded
    graph = prepare_graph(graph, sagas, served=served)
    return cast("Countermand", cast("WrapArguments", wrapping_of(graph)).application), graph


def prepare_graph(graph: AnyGraph, sagas: Countermand | None, *, served: bool) -> AnyGraph:
    """Return a graph that is wrapped, and that takes chat messages if it is ``served``.

    Raises:
        CountermandError: The graph is not wrapped, and neither ``sagas`` nor a worker would wrap it.
    """
    if not wrapping_of(graph):
        if sagas:
            graph = sagas.wrap(graph)
        elif served:
            graph = Countermand(name="test").wrap(graph)
    wrapping = wrapping_of(graph)
    if wrapping is None:
        raise CountermandError("the graph is not wrapped, so its declared tools can't run: use sagas.wrap(graph)")

    if served:
        graph = as_chat_graph(graph)
    if wrapping_of(graph):
        return graph
    # An ``@entrypoint`` has become the only node of a new graph, which needs the same wrapping.
    return wrap(graph, wrapping)


class ToolInterceptor(Interceptor):
    """Lets a subclass run, modify or stub the activities of an application."""

    def __init__(self) -> None:
        self._failures_by_activity = Counter[tuple[str | None, str]]()

    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        """Run an activity. An undo's failure becomes non-retryable after ``_UNDO_ATTEMPTS`` attempts."""
        try:
            return await inner.execute_activity(given)
        except Exception as error:
            # Temporal's count of attempts is no use here: an undo's later attempts are activities of their own.
            info = activity.info()
            key = (info.workflow_id, info.activity_id)
            self._failures_by_activity[key] += 1
            if ":undo" in info.activity_id and self._failures_by_activity[key] >= _UNDO_ATTEMPTS:
                raise failure(_message_of(error)) from None
            raise

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _ToolActivityInbound(next, self)


class _ToolActivityInbound(ActivityInboundInterceptor):
    """The link in Temporal's chain of interceptors that passes each activity to ``ToolInterceptor.around``."""

    def __init__(self, inner: ActivityInboundInterceptor, outer: ToolInterceptor) -> None:
        super().__init__(inner)
        self._outer = outer

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        return await self._outer.around(input, self.next)


def input_of(given: ExecuteActivityInput, kind: type[FrozenModel]) -> Any:  # noqa: ANN401 - a ``kind``
    """Return an activity's input as a ``kind``.

    An application's tools are served by a dynamic activity, to which Temporal passes a list of undecoded payloads.
    """
    match given.args[0]:
        case [RawValue(payload)]:
            return activity.payload_converter().from_payload(payload, kind)
        case decoded:
            return decoded


def _message_of(error: Exception) -> str:
    """Describe an undo's error. The message of an unexpected one, such as a ``KeyError``, says little by itself."""
    if not isinstance(error, ApplicationError):
        return repr(error)
    return error.message if error.type in {None, UNAVAILABLE} else f"{error.type}: {error.message}"


def failure(message: str, kind: str = UNAVAILABLE, *details: object, final: bool = True) -> ApplicationError:
    """Build an ``ApplicationError`` that fails an activity without a log line, and without a pause."""
    return ApplicationError(
        message,
        *details,
        type=kind,
        non_retryable=final,
        next_retry_delay=timedelta(milliseconds=1),
        category=ApplicationErrorCategory.BENIGN,
    )


@asynccontextmanager
async def isolated_client(sagas: Countermand, *interceptors: Interceptor) -> AsyncGenerator[Client]:
    """Run an application ``isolated``, and yield its client. The first interceptor of activities is the outermost."""
    stack = ExitStack()
    try:
        await asyncio.to_thread(stack.enter_context, isolated(sagas))
        # Only an injected fault delays a request, and not the network.
        sagas.settings = sagas.settings.model_copy(update={"retransmission_seconds": 0})
        for interceptor in interceptors:
            sagas.interceptors.append(interceptor)
            stack.callback(sagas.interceptors.remove, interceptor)
        async with sagas:
            yield await sagas.client()
    finally:
        await asyncio.to_thread(stack.close)


async def final_report(
    client: Client, report: SagaReport | str, extra_seconds: float = 0, *, checked: bool = False
) -> SagaReport:
    """Wait until a saga's rollback has ended or only a long watch is left, and return the saga's report.

    After an unanswered call, the saga rechecks the undo periodically in case the request arrives late. A test does not
    wait for the end of a long watch.

    Args:
        client: Reads the saga.
        report: The saga's id, or its latest report. If the wait times out, the report from before it is returned.
        extra_seconds: Seconds to wait in addition to ``DEADLINE``.
        checked: Also wait for the first recheck of each watch.
    """
    if isinstance(report, str):
        report = (await read_saga(client, report)).as_report()
    with suppress(TimeoutError):
        return await asyncio.wait_for(settled_or_watching(client, report, checked=checked), DEADLINE + extra_seconds)
    return report
