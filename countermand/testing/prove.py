"""``prove_rollback``: inject a fault at every step of a saga, and compare the state before and after."""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from enum import StrEnum
from typing import NamedTuple

from temporalio import activity
from temporalio.client import Client, WorkflowHandle
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor, Worker
from typing_extensions import override

from countermand.agents.team.definition import Team
from countermand.agents.team.packs import pack_of
from countermand.agents.turn.turn import TurnInput
from countermand.agents.turn.workflow import AgentSaga
from countermand.saga.history.unrecorded import STEP
from countermand.saga.model.activity_inputs import UNAVAILABLE, StepInput, probe_name
from countermand.saga.model.plan import Plan
from countermand.saga.model.serving import served_tools, tools_of
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, Outcome, SagaReport, SagaState
from countermand.saga.planned import PlannedSaga
from countermand.saga.recovery.residuals import settled
from countermand.testing.env import SagaEnv
from countermand.testing.waiting import DEADLINE

Stage = Callable[[], Awaitable[None]]
Snapshot = Callable[[], Awaitable[Mapping[str, object]]]


class Moment(StrEnum):
    """The fault injected at a step, and when."""

    BEFORE = "failed before its effect"
    AFTER = "failed after its effect"
    CANCEL = "the saga is cancelled after its effect"
    KILL = "the worker is killed in its undo"


class FaultPoint(Frozen):
    """A step and the fault injected there."""

    step_no: int
    tool: str
    moment: Moment


async def prove_rollback(
    env: SagaEnv,
    what: Plan | str,
    *,
    model: str = "stub",
    team: Team | None = None,
    stage: Stage | None = None,
    snapshot: Snapshot,
) -> list[FaultPoint]:
    """Run a plan, or a request in plain words, once per fault point, and check that each run leaves no effect behind.

    Args:
        env: The servers.
        what: A plan, or a user's message, which counts as confirmed.
        model: The model that handles the message.
        team: The agents that handle it; by default the first team of the loaded packs.
        stage: Prepares your downstream before each run. The first run commits, and its effects remain unless ``stage``
            removes them.
        snapshot: Returns your downstream's state, keyed by names that make sense in a report, such as row ids.

    Returns:
        The fault points, in order.

    Raises:
        AssertionError: A run left an effect behind, the saga does not commit without a fault, or a later run did not
            reach the step that it should fail at.

    Example::

        await prove_rollback(saga_env, plan, stage=return_all_books, snapshot=DatabaseUnderTest(LIBRARY).snapshot)
    """
    if isinstance(what, Plan):
        given: Plan | TurnInput = what
    else:
        given = TurnInput(text=what, model=model, team=team or pack_of(env.client).default_team(), confirmed=True)
    trial = _Trial(env, given, stage, snapshot)
    whole = (await trial.run(None)).report
    if whole.state is not SagaState.COMMITTED:
        cause = whole.cause.message if whole.cause else ""
        raise AssertionError(f"without a fault, the saga must commit, but it is {whole.state}: {cause}")
    points = _points(whole, tools_of(env.client))
    leaks: list[str] = []
    for point in points:
        run = await trial.run(point)
        where = f"step {point.step_no} ({point.tool}), {point.moment}"
        if not run.reached:
            cause = run.report.cause.message if run.report.cause else run.report.state
            raise AssertionError(f"{where}: not reached ({cause}): make the saga possible again in stage=")
        if run.report.state is not SagaState.COMPENSATED or run.before != run.after:
            leaks.append(f"{where}: the saga is {run.report.state}; {_changed(run.before, run.after)}")
    if leaks:
        raise AssertionError("the rollback left effects behind:\n" + "\n".join(leaks))
    return points


def _points(whole: SagaReport, tools: Toolset) -> list[FaultPoint]:
    points: list[FaultPoint] = []
    for step in whole.steps:
        effect = tools[step.tool].effect
        if step.outcome is not Outcome.DONE or effect is Effect.READ:
            continue
        # After an irreversible step nothing is rolled back, so it can only fail before its effect.
        moments = [Moment.BEFORE] if effect is Effect.IRREVERSIBLE else [*Moment]
        points += [FaultPoint(step_no=step.no, tool=step.tool, moment=moment) for moment in moments]
        if effect is Effect.IRREVERSIBLE:
            break
    return points


def _changed(before: Mapping[str, object], after: Mapping[str, object]) -> str:
    names = [name for name in {**before, **after} if before.get(name) != after.get(name)]
    return "; ".join(f"{name} was {before.get(name)!r}, is {after.get(name)!r}" for name in names)


class _Run(NamedTuple):
    """One run: the saga's report, the state before and after, and whether its fault was injected."""

    report: SagaReport
    before: Mapping[str, object]
    after: Mapping[str, object]
    reached: bool


class _Trial:
    """Runs the same saga repeatedly, each time with another fault."""

    def __init__(self, env: SagaEnv, given: Plan | TurnInput, stage: Stage | None, snapshot: Snapshot) -> None:
        self._env, self._given, self._stage, self._snapshot = env, given, stage, snapshot

    async def run(self, point: FaultPoint | None) -> _Run:
        """Run the saga with a fault, or without one."""
        if self._stage is not None:
            await self._stage()
        before = await self._snapshot()
        queue = f"prove-{uuid.uuid4().hex[:12]}"
        injector = _FaultInjector(point)
        async with _replaceable_worker(self._env.client, queue, injector):
            saga = await self._start(queue)
            await saga.result()
            report = await saga.query("countermand.status", result_type=SagaReport)
            with suppress(TimeoutError):
                report = await asyncio.wait_for(settled(self._env.client, report), DEADLINE)
        return _Run(report, before, await self._snapshot(), injector.reached)

    async def _start(self, queue: str) -> WorkflowHandle[object, object]:
        workflow = PlannedSaga if isinstance(self._given, Plan) else AgentSaga
        given = self._given.model_copy(update={"options": self._env.options})
        return await self._env.client.start_workflow(
            workflow.__name__, given, id=self._env.new_id("prove"), task_queue=queue
        )


@asynccontextmanager
async def _replaceable_worker(client: Client, queue: str, injector: "_FaultInjector") -> AsyncGenerator[None]:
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


class _FaultInjector(Interceptor):
    """Injects a fault into the activities of one step; ``point`` None injects nothing."""

    def __init__(self, point: FaultPoint | None) -> None:
        self.point = point
        self.killed = asyncio.Event()
        self.reached = False

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _FaultInbound(next, self)


class _FaultInbound(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, injector: _FaultInjector) -> None:
        super().__init__(inner)
        self._injector = injector

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        point, info = self._injector.point, activity.info()
        if point is None:
            return await super().execute_activity(input)
        if info.activity_id == f"{STEP}{point.step_no}":
            return await self._forward(input, point)
        if point.moment is Moment.AFTER and _is_probe_of(point, input):
            # If the probe found the call, the step would succeed and nothing would be rolled back.
            raise _unavailable()
        done = await super().execute_activity(input)
        is_killed = point.moment is Moment.KILL and info.activity_id == f"{STEP}{point.step_no}:undo"
        if is_killed and not self._injector.killed.is_set():
            self._injector.killed.set()
            # Wait until the worker is gone, so that the result is never reported.
            await asyncio.Event().wait()
        return done

    async def _forward(self, call: ExecuteActivityInput, point: FaultPoint) -> object:
        # A call that is refused is not reached by a fault after its effect.
        done = None if point.moment is Moment.BEFORE else await super().execute_activity(call)
        self._injector.reached = True
        if point.moment in {Moment.BEFORE, Moment.AFTER}:
            raise _unavailable()
        saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
        await saga.cancel(reason="injected by prove_rollback")
        return done


def _is_probe_of(point: FaultPoint, call: ExecuteActivityInput) -> bool:
    """Whether an activity is the probe of the fault point's step."""
    given: object = call.args[0] if call.args else None
    probes = activity.info().activity_type == probe_name(served_tools()[point.tool])
    return probes and isinstance(given, StepInput) and given.call.step_no == point.step_no


def _unavailable() -> ApplicationError:
    return ApplicationError(
        "injected by prove_rollback", type=UNAVAILABLE, non_retryable=True, category=ApplicationErrorCategory.BENIGN
    )
