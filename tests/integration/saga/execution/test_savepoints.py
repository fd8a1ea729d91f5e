"""Savepoints: ``undo_to`` undoes the steps after one of them, and the saga continues from there."""

import pytest

from countermand import SagaState
from tests.support.sagas.hand_written import UndoesDuringAFailure, WaitsAfterAnUndo
from tests.support.sagas.runner import SagaRunner, call
from tests.support.sagas.scripted_saga import UndoTo


async def test_the_steps_after_a_savepoint_are_undone_and_the_saga_continues(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_money"), call("hold_stock"), call("make_cluster"), UndoTo(step_no=1), call("write_route")
    )

    assert finished.report.state is SagaState.COMMITTED
    assert finished.undone == [3, 2]
    assert finished.active_steps == {1, 4}


async def test_a_step_undone_by_a_savepoint_is_not_undone_again(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_money"), call("hold_stock"), UndoTo(step_no=1), call("make_cluster"), call("write_route", "refused")
    )

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 3, 1]
    assert finished.reached.count("2 undo begins") == 1


async def test_a_failed_undo_to_a_savepoint_fails_the_saga(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_money"), call("hold_stock", undo=("refused", "refused")), UndoTo(step_no=1), call("make_cluster")
    )

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in finished.report.residuals] == [1, 2]
    assert finished.undone == []


@pytest.mark.parametrize("step_no", [0, 1, 2])
async def test_a_savepoint_may_be_used_twice(runner: SagaRunner, step_no: int) -> None:
    back = UndoTo(step_no=step_no)
    finished = await runner.run(call("hold_money"), call("hold_stock"), back, back, call("make_cluster"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {*range(1, step_no + 1), 3}


async def test_a_kept_step_that_fails_while_later_ones_are_undone_fails_the_saga(runner: SagaRunner) -> None:
    finished = await runner.run_workflow(UndoesDuringAFailure)

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2]


async def test_a_failed_undo_to_a_savepoint_is_retried_before_earlier_steps_are_undone(runner: SagaRunner) -> None:
    stuck = call("hold_money", undo=("lost_before", "lost_before", "lost_before"))
    finished = await runner.run(call("hold_stock"), stuck, UndoTo(step_no=0))

    assert finished.report.state is SagaState.COMPENSATED
    undos = [moment for moment in finished.reached if moment.endswith("undo begins")]
    assert undos == ["2 undo begins"] * 10 + ["1 undo begins"]


async def test_a_cancel_during_an_undo_to_a_savepoint_is_not_lost(runner: SagaRunner) -> None:
    finished = await runner.run_workflow(WaitsAfterAnUndo, cancel_at=("2 undo begins",))

    assert (finished.report.cancelled, finished.undone) == (True, [2, 1])
