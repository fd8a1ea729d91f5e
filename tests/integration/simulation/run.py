"""One simulated saga: its plan, its faults and all delays are drawn from a seed."""

import asyncio
from collections.abc import Sequence
from random import Random

from temporalio import activity
from temporalio.api.history.v1 import HistoryEvent
from temporalio.bridge.proto.workflow_commands import ScheduleActivity, ScheduleLocalActivity
from temporalio.client import Client

from countermand import Plan, SagaReport
from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.slim_steps import slim
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.plan import PLANNED_SAGA
from countermand.testing.proofs.history import check_history
from tests.integration.simulation.activities import RegularActivity
from tests.integration.simulation.attempts import CONVERTER, Attempt, by_name
from tests.integration.simulation.clock import VirtualTimeLoop, now
from tests.integration.simulation.faults import Faults
from tests.integration.simulation.plans import random_plan
from tests.integration.simulation.providers import Providers, providers
from tests.integration.simulation.server import Server
from tests.integration.simulation.tools import TOOLS
from tests.integration.simulation.worker import Workers
from tests.support.invariants import Judge
from tests.support.scripted_saga import Do, Script

ENDS_WITHIN = 3600.0
"""Simulated seconds within which every saga must end, and after which nothing is on its way any more."""

_SAGA = "saga"
_ACTIVITIES = activities_of(TOOLS.values())


def simulate(seed: int) -> None:
    """Run a random saga. Some seeds have no faults, some have many."""
    draw = Random(seed)  # noqa: S311 - not a secret
    plan = random_plan(draw)
    requests, workers = (draw.choice((0.0, 0.1, 0.4)) for _ in range(2))
    cancelled_after = draw.uniform(0, draw.choice((0.1, 1, 10))) if draw.random() < 0.3 else None
    try:
        run(plan, Faults(draw, requests=requests, workers=workers), cancelled_after=cancelled_after)
    except Exception as error:
        error.add_note(f"repeat it: pytest -x tests/integration/simulation/test_simulation.py --hypothesis-seed={seed}")
        raise


def run(plan: Plan, faults: Faults, *, cancelled_after: float | None) -> None:
    """Run a plan. Check it by the providers' ledger, and that its history is a path of the model."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(_run_and_check(plan, faults, cancelled_after))


async def _run_and_check(plan: Plan, faults: Faults, cancelled_after: float | None) -> None:
    judge, history = await _run(plan, faults, cancelled_after)
    script = Script(actions=tuple(Do(steps=tuple((step.tool, {}) for step in group)) for group in plan.groups()))
    try:
        judge.check(script)
        checked = await check_history(history, CONVERTER, TOOLS)
        assert not checked.message, f"event {checked.event}: {checked.message}"
    except AssertionError as error:
        error.add_note(f"{plan.model_dump_json(indent=1)}\n{judge.report.model_dump_json(indent=1)}")
        raise


async def _run(plan: Plan, faults: Faults, cancelled_after: float | None) -> tuple[Judge, Sequence[HistoryEvent]]:
    providers.set(far_side := Providers(faults))
    # It never connects: activities only read its settings.
    client = await Client.connect("simulated", lazy=True, data_converter=CONVERTER)

    @activity.defn(name="steps_of_all_runs")
    async def steps_of_all_runs(_saga_id: str) -> tuple[RecordedStep, ...]:
        # The executor's own activity reads the history through the client.
        return slim(await recorded_steps(server.history.events, CONVERTER, TOOLS))

    activities = {**_ACTIVITIES, **by_name([steps_of_all_runs])}

    def regular(command: ScheduleActivity) -> RegularActivity:
        return RegularActivity(command, activities, client, faults)

    def local(command: ScheduleLocalActivity) -> Attempt:
        limit = command.start_to_close_timeout.ToTimedelta()
        function = activities[command.activity_type]
        return Attempt(client, function, command.arguments, scheduled=now(), time_limit=limit, local=True)

    workers = Workers(_SAGA, local, faults)
    server = Server(faults, regular, lambda task: workers.run(server, task))
    server.start(_SAGA, PLANNED_SAGA, CONVERTER.payload_converter.to_payloads([plan]))
    if cancelled_after is not None:
        asyncio.get_running_loop().call_later(cancelled_after, server.cancel)
    async with asyncio.timeout(ENDS_WITHIN):
        result = await server.result
    await asyncio.sleep(ENDS_WITHIN)
    assert not far_side.harmed, f"undos hit other parties' effects: {far_side.harmed}"
    (report,) = CONVERTER.payload_converter.from_payloads([result], [SagaReport])
    return Judge(report, far_side.state(), TOOLS), server.history.events
