"""Irreversible steps: they run last, and after them a saga only goes forward."""

import pytest

from countermand import SagaState
from tests.support.sagas.hand_written import RaisesAfterThePivot
from tests.support.sagas.runner import SagaRunner, call


@pytest.mark.smoke
async def test_a_cancel_after_the_pivot_does_not_undo_anything(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_money"), call("send_note"), call("look_up"), cancel_at=("3 do begins",))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 2}


@pytest.mark.parametrize("moment", ["2 do begins", "2 do ends"])
async def test_a_mail_in_flight_is_not_cancelled(runner: SagaRunner, moment: str) -> None:
    finished = await runner.run(call("hold_money"), call("send_note"), cancel_at=(moment,))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.active_steps == {1, 2}


async def test_a_cancel_during_a_mail_that_is_refused_undoes_everything(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_money"), call("send_note", "refused"), cancel_at=("2 do begins",))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [1]


async def test_a_refused_mail_undoes_everything(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_money"), call("hold_stock"), call("send_note", "refused"))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]


async def test_a_mail_that_was_certainly_not_sent_undoes_everything(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_money"), call("send_note", "hangs_before", "hangs_before"))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [1]


async def test_a_mail_has_an_outcome_even_if_its_probe_is_slower_than_its_timeout(runner: SagaRunner) -> None:
    mail = call("send_note", "hangs_before", "hangs_before", probe=("lost_before", "lost_before"))

    finished = await runner.run(call("hold_money"), mail)

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [1]


async def test_a_mail_that_may_have_been_sent_undoes_nothing_and_needs_attention(runner: SagaRunner) -> None:
    unknown = call("send_note", "lost_before", "lost_after", probe=("refused",))
    finished = await runner.run(call("hold_money"), unknown)

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in finished.report.residuals] == [1, 2]
    assert finished.undone == []


async def test_a_mail_waits_for_the_parallel_steps_whatever_their_order(runner: SagaRunner) -> None:
    first = await runner.run((call("send_note"), call("hold_money"), call("hold_stock")))
    last = await runner.run((call("hold_money"), call("hold_stock"), call("send_note")))

    assert first.reached[-2:] == ["1 do ends", "ended"]
    assert last.reached[-2:] == ["3 do ends", "ended"]


async def test_a_mail_is_not_sent_if_a_parallel_step_is_refused(runner: SagaRunner) -> None:
    finished = await runner.run((call("send_note"), call("hold_money", "refused"), call("hold_stock")))

    assert finished.report.state is SagaState.COMPENSATED
    assert "1 do begins" not in finished.reached


async def test_two_parallel_mails_are_sent_one_after_the_other(runner: SagaRunner) -> None:
    finished = await runner.run((call("send_note"), call("send_note"), call("hold_money")))

    assert finished.report.state is SagaState.COMMITTED
    assert finished.reached[-5:] == ["1 do begins", "1 do ends", "2 do begins", "2 do ends", "ended"]


async def test_a_bug_after_the_pivot_undoes_nothing_and_needs_attention(runner: SagaRunner) -> None:
    finished = await runner.run_workflow(RaisesAfterThePivot)

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    assert [residual.step_no for residual in finished.report.residuals] == [1, 2]
    assert finished.undone == []


async def test_a_block_goes_on_to_its_end_if_a_cancel_comes_during_its_pivot(runner: SagaRunner) -> None:
    finished = await runner.run(call("send_note"), call("send_note"), cancel_at=("1 do begins",))

    assert (finished.report.state, finished.active_steps) == (SagaState.COMMITTED, {1, 2})


async def test_a_block_that_a_cancel_cuts_short_after_its_pivot_needs_attention(runner: SagaRunner) -> None:
    reads = (call("look_up"), call("look_up"))
    finished = await runner.run(call("send_note"), reads, call("send_note"), cancel_at=("2 do begins",))

    assert (finished.report.state, finished.active_steps) == (SagaState.NEEDS_ATTENTION, {1})
