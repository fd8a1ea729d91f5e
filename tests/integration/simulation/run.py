"""One simulated saga: its plan, its faults and all delays are drawn from a seed."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from random import Random

from temporalio.api.common.v1 import Payload
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import (
    Client,
    DescribeWorkflowInput,
    Interceptor,
    OutboundInterceptor,
    WorkflowExecutionDescription,
)
from temporalio.service import RPCError, RPCStatusCode
from typing_extensions import override

from countermand import SagaReport
from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.residuals_workflow import ResidualsReport
from countermand.saga.model.reports import CompensationStatus, Residual, ResidualStatus, SagaState
from countermand.saga.model.types import BACKGROUND_RECOVERY_TIMEOUT, SagaOptions
from tests.integration.simulation.attempts import CONVERTER
from tests.integration.simulation.faults import TRANSIENT, Faults
from tests.integration.simulation.plans import random_plan
from tests.integration.simulation.providers import Providers, providers
from tests.integration.simulation.tools import REFUSES_UNDOS, TOOLS, is_recoverable
from tests.integration.simulation.worker import UnreliableCluster
from tests.integration.simulation.workflow import replayed
from tests.protocol.history import check_history
from tests.support.plans import Plan, PlannedSaga
from tests.support.sagas.invariants import Judge
from tests.support.sagas.scripted_saga import Do, Script
from tests.support.temporal.clock import VirtualTimeLoop
from tests.support.temporal.workflow_run import Start, WorkflowRun

ENDS_WITHIN = 6 * 3600.0
"""Simulated seconds within which every saga must end, and after which nothing is on its way any more."""

_SAGA = "saga"


class _Offline(Interceptor):
    """Drops what late attempts report: with one worker, the checks have to find their effects without it."""

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _FindsNothing(next)


class _FindsNothing(OutboundInterceptor):
    @override
    async def describe_workflow(self, input: DescribeWorkflowInput) -> WorkflowExecutionDescription:
        raise RPCError(f"{input.id} is simulated", RPCStatusCode.NOT_FOUND, b"")


def left_to_a_person(report: SagaReport) -> list[str]:
    """The tools of the steps because of which a saga needs attention."""
    undecided = {ResidualStatus.IN_DOUBT, ResidualStatus.FAILED}
    failed = {step.no for step in report.steps if step.compensation is CompensationStatus.FAILED}
    return [left.tool for left in report.residuals if left.status in undecided or left.step_no in failed]


def _is_unproven(residual: Residual) -> bool:
    """Whether an update is left because only its value says that it is the call's: it has landed or shown late."""
    return "since the rollback" in residual.message or "did not show after the call" in residual.message


def simulate(seed: int) -> SagaReport:
    """Run a random saga. Every third one has only transient faults, and must commit."""
    draw = Random(seed)  # noqa: S311 - not a secret
    try:
        return _with_transient_faults(draw) if seed % 3 == 2 else _with_any_faults(draw)
    except Exception as error:
        error.add_note(f"repeat it: pytest -x tests/integration/simulation/test_simulation.py --hypothesis-seed={seed}")
        raise


def _with_any_faults(draw: Random) -> SagaReport:
    """Some seeds have no faults, some have many."""
    seconds = draw.choice((0, 0, 30, 30, 600))
    plan = recovering_for(timedelta(seconds=seconds), random_plan(draw))
    requests, workers = (draw.choice((0.0, 0.1, 0.4)) for _ in range(2))
    cancelled_after = draw.uniform(0, draw.choice((0.1, 1, 10, 60))) if draw.random() < 0.3 else None
    outage = (draw.uniform(0, 1), draw.choice((10, 60, 600))) if draw.random() < 0.15 else (0, 0)
    faults = Faults(draw, requests=requests, workers=workers, outage=outage, answers=draw.choice((0.0, 0.2, 0.5)))
    return run(plan, faults, cancelled_after=cancelled_after)


def _with_transient_faults(draw: Random) -> SagaReport:
    """I22. After the last fault, a batch's deadline leaves time for a paused attempt and for the default window."""
    plan = recovering_for(BACKGROUND_RECOVERY_TIMEOUT, random_plan(draw, is_recoverable))
    faults = Faults(
        draw,
        requests=draw.choice((0.1, 0.4, 0.8)),
        workers=draw.choice((0.0, 0.1, 0.4)),
        outage=(draw.uniform(0, 1), draw.choice((10, 60))) if draw.random() < 0.3 else (0, 0),
        kinds=TRANSIENT,
        until=draw.choice((5, 30, 120)),
    )
    report = run(plan, faults, cancelled_after=None)
    assert report.state is SagaState.COMMITTED, f"a needless rollback: {report.cause}"
    return report


def recovering_for(timeout: timedelta, plan: Plan) -> Plan:
    """The plan with this recovery deadline."""
    return plan.model_copy(update={"options": SagaOptions(recovery_timeout=timeout)})


def run(plan: Plan, faults: Faults, *, cancelled_after: float | None) -> SagaReport:
    """Run a plan. Check it by the providers' ledger, and that its history is a path of the model."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(_run_and_check(plan, faults, cancelled_after))


async def _run_and_check(plan: Plan, faults: Faults, cancelled_after: float | None) -> SagaReport:
    judge, history = await _run(plan, faults, cancelled_after)
    script = Script(actions=tuple(Do(steps=tuple((step.tool, {}) for step in group)) for group in plan.groups()))
    try:
        remaining = {step.no for step in judge.report.steps if step.verified} & judge.active_steps
        assert not remaining, f"verified, but still in effect: {remaining}"
        judge.check(script)
        assert judge.report.state is not SagaState.COMPENSATING, "the rollback never ends"
        unproven = {left.tool for left in judge.report.residuals if _is_unproven(left)}
        for tool in map(TOOLS.named, set(left_to_a_person(judge.report)) - unproven):
            decidable = tool.undo and (tool.probe or tool.idempotent) and tool.name != REFUSES_UNDOS
            assert not decidable, f"{tool.name} needs a person, although its provider is back"
        if judge.report.state is SagaState.COMMITTED:
            assert {step.no for step in judge.report.steps if TOOLS[step.tool].outbox} <= judge.active_steps
        checked = await check_history(history, CONVERTER, TOOLS)
        assert not checked.message, f"event {checked.event}: {checked.message}"
    except AssertionError as error:
        error.add_note(f"{plan.model_dump_json(indent=1)}\n{judge.report.model_dump_json(indent=1)}")
        raise
    return judge.report


async def _run(plan: Plan, faults: Faults, cancelled_after: float | None) -> tuple[Judge, Sequence[HistoryEvent]]:
    providers.set(far_side := Providers(faults))
    # It never connects: activities only read its settings.
    client = await Client.connect("simulated", lazy=True, data_converter=CONVERTER, interceptors=[_Offline()])

    # Not shared between seeds: they remember unfinished attempts by step key, and all seeds use the same keys.
    cluster = UnreliableCluster(activities_of(TOOLS.values()), client, faults)
    saga = cluster.start(Start(_SAGA, PlannedSaga.__name__, CONVERTER.payload_converter.to_payloads([plan])))
    saga.begin()
    if cancelled_after is not None:
        asyncio.get_running_loop().call_later(cancelled_after, saga.cancel)
    async with asyncio.timeout(ENDS_WITHIN):
        await saga.closed
    report = CONVERTER.payload_converter.from_payload(_result_of(saga), SagaReport)
    for residuals in saga.children.values():
        report = await _settled(residuals, cluster)
    await asyncio.sleep(ENDS_WITHIN)
    assert not far_side.harmed, f"undos hit other parties' effects: {far_side.harmed}"
    return Judge(report, far_side.state(), TOOLS, unordered=frozenset(far_side.unordered)), saga.history.events


def _result_of(closed: WorkflowRun) -> Payload:
    (result,) = closed.closed.result().workflow_execution_completed_event_attributes.result.payloads
    return result


async def _settled(held: WorkflowRun, cluster: UnreliableCluster) -> SagaReport:
    """Run the workflow of a saga's residuals, and return its report once they have ended or wait for an operator."""
    held.begin()
    await asyncio.wait([held.closed], timeout=ENDS_WITHIN)
    cluster.stop()
    if not held.is_open:
        answer = _result_of(held)
    else:
        residuals = replayed(held.start.workflow_id, held.turns)
        answer = residuals.query("countermand.report")
        residuals.evict()
    return CONVERTER.payload_converter.from_payload(answer, ResidualsReport).saga
