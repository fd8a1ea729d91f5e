"""Cancels at every moment: before, during and after each call, and during the rollback."""

import pytest

from countermand import SagaState
from countermand.saga import CauseKind
from tests.support.sagas.runner import FinishedSaga, SagaRunner, call

PLAN = (call("hold_stock"), (call("hold_money"), call("make_cluster")), call("write_route"))
MOMENTS = [f"{no} do {edge}" for no in range(1, 5) for edge in ("begins", "ends")]


def rolled_back_by_cancel(finished: FinishedSaga) -> None:
    assert finished.report.state is SagaState.COMPENSATED
    assert finished.report.cancelled
    assert finished.report.cause is not None
    assert (finished.report.cause.kind, finished.report.cause.message) == (CauseKind.CANCELLED, "changed my mind")


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("careless", [False, True], ids=["well-behaved", "careless"])
async def test_a_cancel_undoes_everything_and_its_reason_is_reported(
    runner: SagaRunner, moment: str, careless: bool
) -> None:
    rolled_back_by_cancel(await runner.run(*PLAN, cancel_at=(moment,), careless=careless))


@pytest.mark.parametrize("moment", ["3 undo begins", "2 undo ends", "1 undo begins"])
async def test_a_cancel_does_not_stop_a_rollback(runner: SagaRunner, moment: str) -> None:
    finished = await runner.run(*PLAN[:2], call("write_route", "refused"), cancel_at=(moment,))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [3, 2, 1]
    assert finished.report.cause is not None
    assert finished.report.cause.kind is CauseKind.REFUSED


async def test_a_cancel_does_not_interrupt_a_running_undo(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock"),
        call("hold_money", undo=("hangs_before",)),
        call("write_route", "refused"),
        cancel_at=("2 undo begins",),
    )

    history = await runner.client.get_workflow_handle(finished.report.id).fetch_history()

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]
    # An interrupted undo would be retried in the background, with the same end.
    assert not any(event.HasField("activity_task_cancel_requested_event_attributes") for event in history.events)


async def test_a_second_cancel_does_not_stop_the_rollback_of_the_first(runner: SagaRunner) -> None:
    finished = await runner.run(*PLAN, cancel_at=("4 do begins", "2 undo begins"))

    rolled_back_by_cancel(finished)
    assert finished.undone[-3:] == [3, 2, 1]


@pytest.mark.smoke
async def test_a_cancelled_call_that_still_lands_is_undone(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "hangs_after"), cancel_at=("2 do ends",))

    rolled_back_by_cancel(finished)
    assert finished.undone == [2, 1]


async def test_a_cancel_during_a_probe_undoes_everything(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock"), call("hold_money", "lost_before", "lost_before"), cancel_at=("2 probe begins",)
    )

    rolled_back_by_cancel(finished)


async def test_a_swallowed_cancel_still_stops_the_saga(runner: SagaRunner) -> None:
    rolled_back_by_cancel(await runner.run(*PLAN, cancel_at=("1 do begins",), careless=True))
