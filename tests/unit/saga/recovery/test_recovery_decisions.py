import pytest
from temporalio.client import WorkflowExecutionStatus

from countermand import SagaState
from countermand.saga.recovery.terminated_saga import RecoveryAction, SagaWorkflowStatuses, decide_recovery

RUNNING = WorkflowExecutionStatus.RUNNING
COMPLETED = WorkflowExecutionStatus.COMPLETED
TERMINATED = WorkflowExecutionStatus.TERMINATED
TIMED_OUT = WorkflowExecutionStatus.TIMED_OUT

OPEN = SagaState.OPEN
COMPENSATING = SagaState.COMPENSATING
COMMITTED = SagaState.COMMITTED
COMPENSATED = SagaState.COMPENSATED
NEEDS_ATTENTION = SagaState.NEEDS_ATTENTION


@pytest.mark.parametrize(
    ("found", "action"),
    [
        # The saga's workflow closed before the saga ended.
        (SagaWorkflowStatuses(saga=TERMINATED, state=OPEN), RecoveryAction.ROLL_BACK),
        (SagaWorkflowStatuses(saga=TIMED_OUT, state=COMPENSATING), RecoveryAction.ROLL_BACK),
        (SagaWorkflowStatuses(saga=TERMINATED, recovery=TERMINATED, state=OPEN), RecoveryAction.ROLL_BACK),
        # Reset after its recovery, and terminated again.
        (SagaWorkflowStatuses(saga=TERMINATED, recovery=COMPLETED, state=OPEN), RecoveryAction.ROLL_BACK),
        # Something runs already.
        (SagaWorkflowStatuses(saga=RUNNING, state=OPEN), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=RUNNING, recovery=TERMINATED, state=COMPENSATING), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, recovery=RUNNING, state=OPEN), RecoveryAction.NONE),
        # The saga ended.
        (SagaWorkflowStatuses(saga=COMPLETED, state=COMMITTED), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, state=COMMITTED), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, recovery=COMPLETED, state=COMPENSATED), RecoveryAction.NONE),
        # Without the search attribute it is not known whether it ended.
        (SagaWorkflowStatuses(saga=TERMINATED), RecoveryAction.NONE),
        # Its revocation was terminated; that comes before its residuals.
        (
            SagaWorkflowStatuses(saga=COMPLETED, revocation=TERMINATED, state=COMMITTED),
            RecoveryAction.RESUME_REVOCATION,
        ),
        (
            SagaWorkflowStatuses(saga=COMPLETED, revocation=TIMED_OUT, residuals=TERMINATED, state=COMMITTED),
            RecoveryAction.RESUME_REVOCATION,
        ),
        (SagaWorkflowStatuses(saga=COMPLETED, revocation=RUNNING, state=COMMITTED), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=COMPLETED, revocation=COMPLETED, state=COMMITTED), RecoveryAction.NONE),
        # Its residuals are held until they are decided.
        (
            SagaWorkflowStatuses(saga=COMPLETED, residuals=TERMINATED, state=NEEDS_ATTENTION),
            RecoveryAction.RESUME_RESIDUALS,
        ),
        (SagaWorkflowStatuses(saga=COMPLETED, residuals=RUNNING, state=NEEDS_ATTENTION), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, residuals=RUNNING, state=NEEDS_ATTENTION), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, residuals=COMPLETED, state=NEEDS_ATTENTION), RecoveryAction.NONE),
        (SagaWorkflowStatuses(saga=TERMINATED, state=NEEDS_ATTENTION), RecoveryAction.HOLD_RESIDUALS),
        # Retention has removed the saga's own history.
        (SagaWorkflowStatuses(), RecoveryAction.NONE),
        (SagaWorkflowStatuses(residuals=RUNNING), RecoveryAction.NONE),
        (SagaWorkflowStatuses(residuals=TIMED_OUT), RecoveryAction.RESUME_RESIDUALS),
    ],
)
def test_a_saga_gets_what_it_needs_to_end(found: SagaWorkflowStatuses, action: RecoveryAction) -> None:
    assert decide_recovery(found) is action
