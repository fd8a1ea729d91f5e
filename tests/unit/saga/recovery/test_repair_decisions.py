from datetime import UTC, datetime

import pytest

from countermand import SagaState
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome, StepContext
from countermand.saga.recovery.reconcile import Discrepancy, DiscrepancyKind, RepairAction, decide_repair, residuals_of
from countermand.saga.recovery.saga_reader import RecordedSaga

UNDONE = datetime(2026, 11, 1, tzinfo=UTC)


def finding(kind: DiscrepancyKind, *, saga_id: str | None = "order", step_no: int = 3) -> Discrepancy:
    return Discrepancy(
        kind=kind,
        tool="authorize_payment",
        key=f"order:{step_no}",
        saga_id=saga_id,
        step_no=step_no,
        id="pay_1",
        amount=100,
        currency="eur",
        args={"card_token": "tok_listed"},
        detail="found by a test",
    )


def saga(state: SagaState, outcome: CallOutcome) -> RecordedSaga:
    step = RecordedStep(
        tool="authorize_payment",
        call=StepContext(saga_id="order", step_no=3, key="order:3"),
        args={"card_token": "tok_recorded"},
        outcome=outcome,
        compensation=CompensationStatus.DONE,
        undo_ended=UNDONE,
    )
    return RecordedSaga(id="order", state=state, running=False, residuals=None, task_queue="queue", steps=(step,))


@pytest.mark.parametrize(
    ("kind", "state", "action"),
    [
        (DiscrepancyKind.ORPHAN, SagaState.OPEN, RepairAction.RECOVER),
        (DiscrepancyKind.ORPHAN, SagaState.COMPENSATING, RepairAction.RECOVER),
        (DiscrepancyKind.ORPHAN, SagaState.COMMITTED, RepairAction.HOLD),
        (DiscrepancyKind.ORPHAN, SagaState.COMPENSATED, RepairAction.HOLD),
        (DiscrepancyKind.ORPHAN, SagaState.NEEDS_ATTENTION, RepairAction.HOLD),
        # After retention has ended, a valid effect looks the same.
        (DiscrepancyKind.ORPHAN, None, RepairAction.HOLD),
        (DiscrepancyKind.LATE_FAILURE, SagaState.COMPENSATED, RepairAction.HOLD),
        (DiscrepancyKind.MISSING, SagaState.COMMITTED, RepairAction.BY_HAND),
        (DiscrepancyKind.AMOUNT_DIFFERS, SagaState.COMMITTED, RepairAction.BY_HAND),
    ],
)
def test_a_finding_is_repaired_by_its_kind_and_its_sagas_state(
    kind: DiscrepancyKind, state: SagaState | None, action: RepairAction
) -> None:
    assert decide_repair(finding(kind), state) is action


@pytest.mark.parametrize("kind", DiscrepancyKind)
def test_an_effect_with_an_unknown_key_is_left_by_hand(kind: DiscrepancyKind) -> None:
    assert decide_repair(finding(kind, saga_id=None), None) is RepairAction.BY_HAND


def test_a_late_failure_is_undone_again_under_a_new_key() -> None:
    recorded = saga(SagaState.COMPENSATED, CallOutcome.DONE)

    residuals = residuals_of("order", [finding(DiscrepancyKind.LATE_FAILURE)], recorded)

    (step,) = residuals.steps
    assert (step.args, step.outcome) == ({"card_token": "tok_recorded"}, CallOutcome.DONE)
    assert (step.compensation, step.failed_undo) == (CompensationStatus.NONE, UNDONE)
    assert residuals.final_state is SagaState.COMPENSATED


def test_a_refused_call_whose_effect_is_listed_counts_as_unknown() -> None:
    recorded = saga(SagaState.COMMITTED, CallOutcome.REFUSED)

    residuals = residuals_of("order", [finding(DiscrepancyKind.ORPHAN)], recorded)

    (step,) = residuals.steps
    assert (step.outcome, step.failed_undo) == (CallOutcome.UNKNOWN, None)
    assert residuals.final_state is SagaState.COMMITTED


@pytest.mark.parametrize("recorded", [None, saga(SagaState.COMMITTED, CallOutcome.DONE)], ids=["saga", "step"])
def test_without_a_recorded_step_the_residual_is_what_the_provider_lists(recorded: RecordedSaga | None) -> None:
    (step,) = residuals_of("order", [finding(DiscrepancyKind.ORPHAN, step_no=77)], recorded).steps

    assert (step.no, step.call.step_key) == (77, "order:77")
    assert (step.args, step.outcome) == ({"card_token": "tok_listed"}, CallOutcome.UNKNOWN)
