"""``prove_rollback``: inject a fault at every step of a saga, and compare the state before and after."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from copy import deepcopy
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar, cast

from langchain_core.runnables import Runnable
from temporalio.client import Client
from temporalio.worker import Worker

from countermand.agents.models.recording import Recording
from countermand.agents.team.definition import Team
from countermand.agents.team.packs import pack_of
from countermand.agents.turn.request import TurnInput
from countermand.agents.turn.workflow import GraphTurn
from countermand.application.front_door import Countermand
from countermand.saga.model.errors import SagaRolledBack
from countermand.saga.model.plan import Plan
from countermand.saga.model.reports import ResidualStatus, SagaReport, SagaState
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Outcome
from countermand.saga.planned import PlannedSaga
from countermand.saga.recovery.described_tools import tools_for
from countermand.saga.recovery.residuals import settled
from countermand.saga.transaction import STATUS
from countermand.testing.env import SagaEnv
from countermand.testing.faults import FaultInjector, FaultPoint, Moment
from countermand.testing.waiting import DEADLINE

T = TypeVar("T")

Stage = Callable[[], object]
Snapshot = Callable[[], Mapping[str, object] | Awaitable[Mapping[str, object]]]
_Subject = tuple[Client, Callable[[], Awaitable[SagaReport]]]
"""A client, and a function that runs the saga once."""

_IN_DOUBT = (
    "To undo a call whose response is lost, give its tool an idempotency_key and an undo by key, or a probe. "
    "To leave such calls to a person, pass moments=[Moment.CANCEL, Moment.KILL]."
)


async def prove_rollback(
    env: Countermand | SagaEnv,
    what: Callable[[], object] | Recording | Plan | str,
    *,
    graph: Runnable[Any, Any] | None = None,
    model: str = "stub",
    team: Team | None = None,
    stage: Stage | None = None,
    snapshot: Snapshot,
    moments: Collection[Moment] = tuple(Moment),
) -> list[FaultPoint]:
    """Run a graph, a plan or a request once per fault point, and check that each run leaves no effect behind.

    Args:
        env: The fixture ``sagas`` for a graph, and otherwise ``saga_env``.
        what: A function that runs your graph as one saga; a plan; or a user's message, which counts as confirmed.
            All functions may be sync or async. A recorded conversation is played as one saga.
        graph: For a recording: your graph, with ``recording.model`` as its model.
        model: The model that handles the message.
        team: The agents that handle it; by default the first team of the loaded packs.
        stage: Prepares your downstream before each run. The first run commits, and its effects remain unless ``stage``
            removes them.
        snapshot: Returns your downstream's state, keyed by names that make sense in a report, such as row ids.
        moments: The faults to inject. ``BEFORE`` and ``AFTER`` leave a tool without a key or a probe in doubt.

    Returns:
        The fault points, in order.

    Raises:
        AssertionError: A run left an effect behind, the saga does not commit without a fault, or a later run did not
            reach the step that it should fail at.

    Example::

        await prove_rollback(sagas, lambda: agent.invoke(request), stage=airline.reset, snapshot=airline.bookings)
    """
    __tracebackhide__ = True  # pytest shows the failure in the caller's test
    handoffs = env.activities.handoffs if isinstance(env, Countermand) else {}
    injector = FaultInjector(replaceable=isinstance(env, SagaEnv), handoffs=handoffs)
    if isinstance(env, SagaEnv) and isinstance(what, str):
        given = TurnInput(text=what, model=model, team=team or pack_of(env.client).default_team(), confirmed=True)
    elif isinstance(env, Countermand) and isinstance(what, Recording) and graph is not None:
        given = partial(_play, env, what, graph)
    else:
        given = what
    async with _runs(env, given, injector) as (client, run):

        async def trial(point: FaultPoint | None) -> tuple[SagaReport, str]:
            if stage is not None:
                await _call(stage)
            # The snapshot may be the very object that the tools change.
            before = deepcopy(dict(await _call(snapshot)))
            injector.arm(point)
            report = await run()
            return report, _changed(before, await _call(snapshot))

        whole, _ = await trial(None)
        if whole.state is not SagaState.COMMITTED:
            cause = whole.cause.message if whole.cause else ""
            raise AssertionError(f"without a fault, the saga must commit, but it is {whole.state}: {cause}")
        points = [point for point in _points(whole, await tools_for(client, whole.id)) if point.moment in moments]
        leaks: list[str] = []
        in_doubt = False
        for point in points:
            report, changed = await trial(point)
            where = f"step {point.step_no} ({point.tool}), {point.moment}"
            if not injector.reached:
                cause = report.cause.message if report.cause else report.state
                raise AssertionError(f"{where}: not reached ({cause}): make the saga possible again in stage=")
            if report.state is not SagaState.COMPENSATED or changed:
                left = changed or "; ".join(residual.message for residual in report.residuals)
                in_doubt |= any(residual.status is ResidualStatus.IN_DOUBT for residual in report.residuals)
                leaks.append(f"{where}: the saga is {report.state}; {left}")
    if leaks:
        advice = [_IN_DOUBT] if in_doubt else []
        raise AssertionError("\n".join(["the rollback left effects behind:", *leaks, *advice]))
    return points


async def _play(sagas: Countermand, recording: Recording, graph: Runnable[Any, Any]) -> None:
    async with sagas.transaction():
        await recording.play(graph)


async def _call(function: Callable[[], T | Awaitable[T]]) -> T:
    result = function()
    return cast("T", await result if inspect.isawaitable(result) else result)


def _points(whole: SagaReport, tools: Toolset) -> list[FaultPoint]:
    points: list[FaultPoint] = []
    for step in whole.steps:
        effect = tools.named(step.tool).effect
        if step.outcome is not Outcome.DONE or effect is Effect.READ:
            continue
        # After an irreversible step nothing is rolled back, so it can only fail before its effect.
        moments = [Moment.BEFORE] if effect is Effect.IRREVERSIBLE else [*Moment]
        points += [FaultPoint(step_no=step.no, tool=step.tool, moment=moment) for moment in moments]
        if effect is Effect.IRREVERSIBLE:
            break
    return points


def _changed(before: Mapping[str, object], after: Mapping[str, object]) -> str:
    names = [name for name in {**before, **after} if before.get(name, ...) != after.get(name, ...)]
    return "; ".join(f"{name} was {before.get(name)!r}, is {after.get(name)!r}" for name in names)


async def _final_report(client: Client, saga_id: str) -> SagaReport:
    report = await client.get_workflow_handle(saga_id).query(STATUS, result_type=SagaReport)
    with suppress(TimeoutError):
        report = await asyncio.wait_for(settled(client, report), DEADLINE)
    return report


def _runs(env: Countermand | SagaEnv, given: object, injector: FaultInjector) -> AbstractAsyncContextManager[_Subject]:
    if isinstance(env, Countermand) and callable(given):
        return _graph_runs(env, given, injector)
    if isinstance(env, SagaEnv) and isinstance(given, Plan | TurnInput):
        return _workflow_runs(env, given, injector)
    raise TypeError("pass sagas with a function or with a recording and graph=, or saga_env with a plan or a message")


@asynccontextmanager
async def _graph_runs(
    sagas: Countermand, invoke: Callable[[], object], injector: FaultInjector
) -> AsyncGenerator[_Subject]:
    async def run() -> SagaReport:
        try:
            await _call(invoke)
        except Exception as error:
            if not (injector.reached or isinstance(error, SagaRolledBack)):
                raise
        if len(injector.sagas) != 1:
            raise AssertionError(
                f"the run had {len(injector.sagas)} sagas with steps: it needs one, by a wrap() or a "
                "transaction() of this Countermand, and a new thread_id each time"
            )
        return await _final_report(client, *injector.sagas)

    # Workers take their interceptors when they start.
    await asyncio.to_thread(sagas.close)
    sagas.interceptors.append(injector)
    try:
        async with sagas:
            client = await sagas.client()
            yield client, run
    finally:
        sagas.interceptors.remove(injector)


@asynccontextmanager
async def _workflow_runs(env: SagaEnv, given: Plan | TurnInput, injector: FaultInjector) -> AsyncGenerator[_Subject]:
    async def run() -> SagaReport:
        saga_id, workflow = env.new_id("prove"), PlannedSaga if isinstance(given, Plan) else GraphTurn
        start = given.model_copy(update={"options": env.options})
        async with _replaceable_worker(env.client, saga_id, injector):
            await env.client.execute_workflow(workflow.__name__, start, id=saga_id, task_queue=saga_id)
            return await _final_report(env.client, saga_id)

    yield env.client, run


@asynccontextmanager
async def _replaceable_worker(client: Client, queue: str, injector: FaultInjector) -> AsyncGenerator[None]:
    """A worker that stops when the fault kills it, and its replacement."""

    def worker() -> Worker:
        return Worker(
            client,
            task_queue=queue,
            interceptors=[injector],
            graceful_shutdown_timeout=timedelta(0),
            sticky_queue_schedule_to_start_timeout=timedelta(seconds=1),
        )

    async def serve() -> None:
        async with worker():
            serving.set()
            await injector.killed.wait()
        async with worker():
            await asyncio.Event().wait()

    serving = asyncio.Event()
    working = asyncio.create_task(serve())
    await serving.wait()
    try:
        yield
    finally:
        working.cancel()
        await asyncio.wait([working])
