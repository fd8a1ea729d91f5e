"""The outcomes of a forward call, and their consequences for its saga."""

import pytest

from countermand import SagaState
from countermand.saga import CauseKind
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome
from tests.support.providers.faulty_tools import CallFault
from tests.support.sagas.runner import SagaRunner, call


@pytest.mark.smoke
async def test_steps_are_undone_in_reverse(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock"), call("hold_money"), call("make_cluster"), call("write_route", "refused")
    )

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [3, 2, 1]
    assert finished.report.cause is not None
    assert (finished.report.cause.kind, finished.report.cause.step_no) == (CauseKind.REFUSED, 4)


async def test_a_refused_step_is_not_undone(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "refused"))

    assert "2 undo begins" not in finished.reached
    assert finished.report.steps[1].outcome is CallOutcome.REFUSED


@pytest.mark.smoke
async def test_a_successful_saga_commits_and_keeps_its_effects(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money"), call("send_note"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 2, 3}


@pytest.mark.parametrize("fault", ["busy", "lost_before", "breaks_before", "hangs_before"])
async def test_a_call_that_failed_before_its_effect_is_retried(runner: SagaRunner, fault: CallFault) -> None:
    finished = await runner.run(call("hold_money", fault), call("hold_stock"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.reached.count("1 do begins") == 2


@pytest.mark.smoke
@pytest.mark.parametrize("fault", ["lost_after", "breaks_after", "hangs_after"])
async def test_a_call_whose_response_was_lost_is_found_by_its_probe_and_not_repeated(
    runner: SagaRunner, fault: CallFault
) -> None:
    finished = await runner.run(call("hold_money", fault), call("hold_stock"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.reached.count("1 do begins") == 1


async def test_a_saga_whose_retries_are_exhausted_leaves_nothing(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "lost_before", "lost_before"))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.report.cause is not None
    assert finished.report.cause.kind is CauseKind.UNAVAILABLE
    assert finished.undone == [1]


async def test_an_unknown_outcome_that_landed_is_done(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_money", "lost_before", "lost_after"), call("hold_stock"))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 2}


async def test_a_call_whose_outcome_stays_unknown_is_undone(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "lost_before", "lost_after", probe=("refused",)))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]


async def test_the_undo_of_a_call_without_effect_is_a_no_op(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock"), call("hold_money", "lost_before", "lost_before", probe=("refused",))
    )

    assert finished.report.steps[1].compensation is CompensationStatus.NOOP
    assert finished.undone == [1]


async def test_a_call_that_arrives_after_its_undo_is_refused(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "late", "late"))

    assert finished.report.state is SagaState.COMPENSATED
    assert "2 late call is refused" in finished.reached


async def test_the_outcome_is_unknown_if_an_attempt_timed_out_before_the_last_one_failed(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "late", "lost_before"))

    assert finished.report.steps[1].outcome is CallOutcome.UNKNOWN
    assert "2 late call is refused" in finished.reached


async def test_the_outcome_is_unknown_if_an_attempt_timed_out_before_the_last_one_was_refused(
    runner: SagaRunner,
) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "late", "refused"))

    assert finished.report.steps[1].outcome is CallOutcome.UNKNOWN
    assert "2 late call is refused" in finished.reached


async def test_a_refused_probe_does_not_count_as_a_refused_call(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "lost_after", probe=("none", "refused")))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 2}


async def test_a_saga_continues_after_a_tool_that_may_fail(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_money"),
        call("try_stock", "lost_before", "lost_after", probe=("refused",)),
        call("hold_stock"),
        careless=True,
    )

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 3}
    assert finished.undone == [2]


async def test_a_tool_that_may_fail_fails_its_saga_if_its_undo_fails(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_money"),
        call("try_stock", "lost_before", "lost_after", probe=("refused",), undo=("refused", "refused")),
        call("hold_stock"),
        careless=True,
    )

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in finished.report.residuals] == [1, 2]
    assert finished.undone == []


async def test_a_retried_undo_has_its_effect_once(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock", undo=("lost_before",)),
        call("hold_money", undo=("lost_after",)),
        call("make_cluster", "refused"),
    )

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]


async def test_a_refused_undo_needs_attention_and_earlier_undos_wait(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("hold_stock"), call("hold_money", undo=("refused",)), call("make_cluster"), call("write_route", "refused")
    )

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [(left.step_no, left.status) for left in finished.report.residuals] == [(1, "waiting"), (2, "failed")]
    assert "undo_hold_money failed" in finished.report.residuals[1].message
    assert finished.undone == [3]
    assert finished.active_steps == {1, 2}
