"""Finds the report for ``Countermand.report``: in a run's result, by a saga's id, or by a graph's thread."""

from collections.abc import Awaitable, Callable

from temporalio.client import Client

from countermand.agents.langgraph.stream_chunks import RunResult
from countermand.agents.langgraph.threads.thread import GraphThread
from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.history.owners import may_read_saga
from countermand.saga.history.temporal_queries import unreachable_means
from countermand.saga.model.access import UNSET_SCOPE, Scope, UnsetScope, check_scope
from countermand.saga.model.reports import SagaReport
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga

Connect = Callable[[], Awaitable[Client]]
"""Returns the application's client. That may start servers, so it is called only once a request is needed."""


def report_in(result: object) -> SagaReport | None:
    """The report that a wrapped graph has attached to its result."""
    # With ``version="v2"``, LangGraph returns an object that has the state as its ``value``.
    state = getattr(result, "value", result)
    if not isinstance(state, RunResult) or not hasattr(state, "report"):
        raise TypeError(
            f"this {type(result).__name__} is neither the result of a run with a saga of its own, nor the last state "
            "of a stream that has ended: use report(graph, config), or the report of "
            "'with sagas.transaction() as saga:'"
        )
    return state.report


async def report_of_saga(connect: Connect, saga_id: str, scope: Scope | UnsetScope) -> SagaReport:
    """A saga's current report. Raises ``SagaNotFound`` also if it is outside the scope, so as not to reveal it."""
    client = await connect()
    with unreachable_means("Try again"):
        if scope is not UNSET_SCOPE:
            check_scope(scope)
            if not await may_read_saga(client, saga_id, scope):
                raise SagaNotFound(f"saga {saga_id!r} does not exist for {scope}")
        return (await read_saga(client, saga_id)).as_report()


async def report_of_thread(
    connect: Connect, thread: GraphThread | None, scope: Scope | UnsetScope, caller: WaitingCaller
) -> SagaReport | None:
    """The current report of the run that has written a checkpoint; None if that run had no step."""
    if thread is None:
        raise ValueError("a thread's report needs a graph with a checkpointer, and a config with a thread_id")
    origin = await thread.origin(caller)
    saga_id = origin and (origin.saga_ref.finishes or origin.saga_ref.saga)
    if not saga_id:
        return None
    try:
        return await report_of_saga(connect, saga_id, scope)
    except SagaNotFound:
        # A run has its id from the start, but its saga begins only with the first effect.
        return None
