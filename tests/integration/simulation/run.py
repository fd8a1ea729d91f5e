"""One simulated saga: its plan, its faults and all delays are drawn from a seed."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from random import Random
from typing import override

from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import (
    DescribeWorkflowInput,
    Interceptor,
    OutboundInterceptor,
    WorkflowExecutionDescription,
)
from temporalio.service import RPCError, RPCStatusCode

from countermand import SagaReport
from countermand.saga.model.default_timeouts import LANDS_WITHIN
from countermand.saga.model.ids import SagaName, SegmentId, execution_of
from countermand.saga.model.reports import CompensationStatus, Residual, ResidualStatus, SagaState
from countermand.saga.model.types import BACKGROUND_RECOVERY_TIMEOUT, RETRANSMISSION_TIME, SagaOptions
from countermand.saga.recovery.settle import SettleSaga
from tests.integration.simulation.attempts import CONVERTER
from tests.integration.simulation.faults import TRANSIENT, Faults
from tests.integration.simulation.plans import random_plan
from tests.integration.simulation.providers import Providers, providers
from tests.integration.simulation.tools import REFUSES_UNDOS, TOOLS, is_recoverable
from tests.integration.simulation.worker import UnreliableCluster
from tests.protocol.history import check_history
from tests.support.plans import Plan
from tests.support.sagas.invariants import Judge
from tests.support.sagas.scripted_saga import Do, Script
from tests.support.temporal.clock import VirtualTimeLoop
from tests.support.temporal.workflow_run import WorkflowRun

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
    """The plan with this recovery deadline. Only the network to a gateway retransmits requests."""
    has_gateway = any(TOOLS[step.tool].lands_within == LANDS_WITHIN for group in plan.groups() for step in group)
    retransmission = RETRANSMISSION_TIME if has_gateway else timedelta()
    options = SagaOptions(recovery_timeout=timeout, retransmission_time=retransmission)
    return plan.model_copy(update={"options": options})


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
    cluster = UnreliableCluster(TOOLS, faults, interceptors=[_Offline()])
    saga = cluster.start_saga(_SAGA, plan, cancelled_after=cancelled_after)
    try:
        await asyncio.sleep(ENDS_WITHIN)
        report = returned_report(saga)
        segment = str(SegmentId(SagaName(_SAGA, execution_of(saga.id)), 1))
        if cluster.find(segment):
            report = (await cluster.client.get_workflow_handle(segment).query(SettleSaga.report)).saga
    finally:
        cluster.stop()
    assert not far_side.harmed, f"undos hit other parties' effects: {far_side.harmed}"
    return Judge(report, far_side.state(), TOOLS, unordered=frozenset(far_side.unordered)), saga.history.events


def returned_report(saga: WorkflowRun) -> SagaReport:
    """The report that a saga's caller has got."""
    assert not saga.is_open, "a saga never ends"
    (result,) = saga.closed.result().workflow_execution_completed_event_attributes.result.payloads
    return CONVERTER.payload_converter.from_payload(result, SagaReport)
