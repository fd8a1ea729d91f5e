"""BookTrip, the conformance scenarios of durable-workflow: A flight, B hotel, C card, D confirmation."""

import asyncio
import uuid
from collections.abc import AsyncGenerator

import pytest
from pydantic import BaseModel
from temporalio.client import Client

from countermand import SagaReport, SagaState
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.saga_reader import read_saga
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.keys import parsed
from tests.support.providers.faulty_tools import CallFault
from tests.support.sagas.runner import Call, SagaRunner, call
from tests.support.shared_cases import read_json


class Scenario(BaseModel):
    """A scenario; its forward steps and undos are None or prose where it does not define them."""

    id: str
    forward: list[str] | str | None = None
    undo: list[str] | str | None = None
    outcome: str = ""


class Summary(BaseModel):
    """The file with all scenarios."""

    scenarios: list[Scenario]


_SUMMARY = Summary.model_validate(read_json("durable-workflow/scenarios_summary.json"))
SCENARIOS = {scenario.id: scenario for scenario in _SUMMARY.scenarios}

FAILS_AT = {
    "forward_success_path": "",
    "failure_at_d_reverse_compensation": "D",
    "failure_at_c_reverse_compensation": "C",
    "failure_at_a_no_compensation": "A",
    # Every undo is a separate activity, which a worker in another language could run.
    "php_workflow_python_compensation / python_workflow_php_compensation": "D",
}
ELSEWHERE = {
    "compensation_retry_idempotence",
    "compensation_failure_visibility",
    "mid_compensation_worker_restart",
    "typed_compensation_error_round_trip",
    "operator_visible_mid_compensation_status",
}
NO_SAGA = {"published_artifact_install_only"}


def trip(
    fails_at: str = "", *, undo_flight: tuple[CallFault, ...] = (), undo_hotel: tuple[CallFault, ...] = ()
) -> list[Call]:
    """BookTrip; the step that fails still fails after its retries."""
    spent: dict[str, tuple[CallFault, ...]] = {fails_at: ("lost_before", "lost_before")}
    return [
        call("hold_stock", *spent.get("A", ()), undo=undo_flight),
        call("make_cluster", *spent.get("B", ()), undo=undo_hotel),
        call("hold_money", *spent.get("C", ())),
        call("send_note", *spent.get("D", ())),
    ]  # fmt: skip


def letters(steps: list[int]) -> list[str]:
    return ["ABCD"[no - 1] for no in steps]


def test_every_scenario_is_covered() -> None:
    assert set(SCENARIOS) == {*FAILS_AT, *ELSEWHERE, *NO_SAGA}


@pytest.mark.parametrize("scenario", FAILS_AT)
async def test_a_trip_runs_and_undoes_the_steps_of_its_scenario(runner: SagaRunner, scenario: str) -> None:
    finished = await runner.run(*trip(FAILS_AT[scenario]))

    expected = SCENARIOS[scenario]
    assert letters(sorted(finished.rows("do"))) == (["A", "B", "C"] if expected.forward is None else expected.forward)
    assert letters(finished.undone) == expected.undo
    completed = expected.outcome == "completed"
    assert finished.report.state is (SagaState.COMMITTED if completed else SagaState.COMPENSATED)


async def test_a_retried_undo_cancels_the_hotel_exactly_once(runner: SagaRunner) -> None:
    finished = await runner.run(*trip("D", undo_hotel=("lost_after",)))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.reached.count("2 undo begins") == 2
    assert letters(finished.undone) == ["C", "B", "A"]


async def test_every_report_names_an_undo_that_failed_and_its_reason(runner: SagaRunner) -> None:
    finished = await runner.run(*trip("D", undo_flight=("refused",)))

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [(left.step_no, left.message) for left in finished.report.residuals] == [
        (1, "undo_hold_stock failed: ToolRefused: undo of step 1 is refused")
    ]
    shown = await read_saga(runner.client, finished.report.id)
    assert shown.state is SagaState.NEEDS_ATTENTION
    assert shown.residuals == finished.report.residuals
    assert (shown.steps[0].compensation, shown.steps[0].message) == (
        CompensationStatus.FAILED,
        "undo of step 1 is refused",
    )


async def test_the_status_during_a_rollback_matches_the_worlds_ledger(runner: SagaRunner) -> None:
    seen: list[tuple[SagaReport, list[int]]] = []

    async def look() -> None:
        handle = runner.client.get_workflow_handle(runner.started[-1])
        status: SagaReport = await handle.query("countermand.status", result_type=SagaReport)
        undone = [row for row in await runner.world.ledger() if row.direction == "undo"]
        seen.append((status, [parsed(row.key).step_no for row in undone]))

    await runner.run(*trip("D"), acts={"2 undo begins": look})

    status, undone = seen[0]
    assert status.state is SagaState.COMPENSATING
    assert [step.outcome for step in status.steps[:3]] == [CallOutcome.DONE] * 3
    assert [step.compensation for step in status.steps[:3]] == [
        CompensationStatus.PENDING,
        CompensationStatus.PENDING,
        CompensationStatus.DONE,
    ]
    assert undone == [3]


@pytest.fixture
async def runner_without_worker(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[SagaRunner]:
    """A runner without a worker."""
    runner = SagaRunner(temporal_local, f"runner_without_worker-{uuid.uuid4().hex[:12]}", world)
    async with providers_at(world.url):
        yield runner
    await runner.replay()


async def test_another_worker_continues_a_rollback_and_undoes_nothing_twice(runner_without_worker: SagaRunner) -> None:
    runner = runner_without_worker
    stopped = asyncio.Event()

    async def first_worker() -> None:
        async with runner.worker(cached=0):
            await stopped.wait()

    first = asyncio.create_task(first_worker())

    async def stop() -> None:
        stopped.set()

    async def play() -> None:
        finished = await runner.run(*trip("D", undo_hotel=("hangs_before",)), acts={"2 undo begins": stop})
        assert finished.report.state is SagaState.COMPENSATED
        assert letters(finished.undone) == ["C", "B", "A"]

    playing = asyncio.create_task(play())
    await first
    async with runner.worker(cached=0):
        await playing
