"""Hand-written workflows around ``workflow_saga()``, and their bugs."""

import pytest
from temporalio.client import WorkflowFailureError
from temporalio.exceptions import ApplicationError

from countermand import SagaReport, SagaState
from countermand.saga import CauseKind
from countermand.saga.model.reports import RollbackCause
from countermand.saga.model.types import CallOutcome
from countermand.testing.servers import until
from tests.support.sagas.hand_written import (
    ContinuesAsNew,
    DoesNotCatchTheRollback,
    HasTwoTransactions,
    LaunchesOneOfTwo,
    Raises,
    TimesOut,
    WaitsForAnUnregisteredActivity,
)
from tests.support.sagas.runner import SagaRunner


@pytest.mark.smoke
async def test_a_bug_is_reported_and_rolls_the_saga_back(runner: SagaRunner) -> None:
    finished = await runner.run_workflow(Raises)

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.report.cause is not None
    assert (finished.report.cause.kind, finished.report.cause.message) == (CauseKind.BUG, "KeyError: 'colour'")
    assert finished.undone == [1]


async def test_a_workflow_that_does_not_catch_the_rollback_fails_with_the_report(runner: SagaRunner) -> None:
    handle = await runner.start(DoesNotCatchTheRollback)

    with pytest.raises(WorkflowFailureError) as failed:
        await handle.result()

    assert isinstance(failed.value.cause, ApplicationError)
    assert failed.value.cause.type == "SagaRolledBack"
    assert failed.value.cause.details[0]["state"] == SagaState.COMPENSATED
    assert await runner.world.active_effects() == []


async def test_a_workflow_with_an_open_saga_can_not_continue_as_new(runner: SagaRunner) -> None:
    finished = await runner.run_workflow(ContinuesAsNew)

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.report.cause is not None
    assert finished.report.cause.kind is CauseKind.BUG


async def test_a_second_transaction_in_one_workflow_is_refused(runner: SagaRunner) -> None:
    handle = await runner.start(HasTwoTransactions)

    with pytest.raises(WorkflowFailureError) as failed:
        await handle.result()

    assert "a workflow has one saga" in str(failed.value.cause)
    assert [effect.provider for effect in await runner.world.active_effects()] == ["payments"]


@pytest.mark.parametrize("commits", [True, False])
async def test_a_step_that_was_never_launched_has_no_effect_and_counts_as_refused(
    runner: SagaRunner, commits: bool
) -> None:
    finished = await runner.run_workflow(LaunchesOneOfTwo, commits)

    assert finished.report.state is (SagaState.COMMITTED if commits else SagaState.COMPENSATED)
    assert finished.report.steps[1].outcome is CallOutcome.REFUSED
    assert "2 do begins" not in finished.reached


async def test_a_cancel_that_surfaces_as_an_activity_error_is_not_a_bug(runner: SagaRunner) -> None:
    handle = await runner.start(WaitsForAnUnregisteredActivity)

    async def waits() -> bool:
        pending = (await handle.describe()).raw_description.pending_activities
        return any(one.activity_type.name == "unregistered" for one in pending)

    await until(waits)
    await handle.cancel(reason="changed my mind")
    report = SagaReport.model_validate(await handle.result())

    assert (report.state, report.cancelled) == (SagaState.COMPENSATED, True)
    assert report.cause == RollbackCause(kind=CauseKind.CANCELLED, message="changed my mind")
    assert await runner.world.active_effects() == []


async def test_a_timeout_around_a_transaction_rolls_it_back(runner: SagaRunner) -> None:
    async def expire() -> None:
        await runner.client.get_workflow_handle(runner.started[-1]).signal(TimesOut.expire)

    finished = await runner.run_workflow(TimesOut, acts={"2 do ends": expire})

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]
