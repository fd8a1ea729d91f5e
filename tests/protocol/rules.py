"""The rules that make the protocol safe, each with the function that enforces it.

The search removes one rule at a time and must find a violation. A rule that can be removed without one is not needed,
or its reason is not in the model.
"""

from enum import Enum


class Rule(Enum):
    """A rule, and the function that enforces it, as ``module:name`` in ``countermand``."""

    RECORD_FIRST = "A call is in the history before it is sent", "saga.execution.activity_scheduling:call_forward"
    STEP_KEY = "All attempts at a step have one idempotency key", "saga.execution.executor:SagaExecutor.register"
    TOMBSTONE = "An undo leaves a tombstone, which rejects a late call", "testing.fault_check:check"
    UNKNOWN = "A call counts as refused only if the provider says so", "saga.execution.activity_scheduling:call_probe"
    NOT_LANDED = (
        "'Not landed' is final only if no attempt can still run",
        "saga.execution.forward_recovery:record_probe",
    )
    REFUSED_AGAIN = (
        "A refusal is final only if no earlier attempt can still run",
        "saga.execution.forward_recovery:ForwardRecovery._conclude",
    )
    SECOND_CHECK = "Without tombstones, an undo is repeated once no attempt can run", "saga.execution.undo:recheck_undo"
    VERIFIED = "An undo counts only once its probe finds no effect", "saga.execution.undo_verification:verified_undo"
    TIME_LIMIT = "An attempt stops at its time limit", "saga.pipeline.attempts:AttemptSupervisor.limited"
    STOP_FIRST = "A rollback first stops the calls that run", "saga.execution.rollback:stop_steps"
    REVERSE = "Steps are undone in reverse order", "saga.execution.rollback:undo_in_reverse"
    STRICT_ORDER = "Earlier undos wait for one that fails", "saga.execution.undo_order:waiting_undos"
    UNDO_KEY = "All attempts at an undo have one idempotency key", "saga.execution.step:SagaStep.undo_key"
    CANCEL = "A saga checks for a swallowed cancel", "saga.execution.executor:SagaExecutor.check_open"
    UNINTERRUPTED = "No cancel interrupts a rollback", "saga.model.workflow_helpers:uninterrupted"
    PIVOT = "After an irreversible step, nothing is undone", "saga.execution.rollback:roll_back"
    SIBLINGS = "An irreversible step waits for concurrent steps", "saga.execution.pivot_waits:running_steps_succeed"
    RESIDUALS = "A workflow holds residuals until they are decided", "saga.execution.handing_over:hand_over"
    JANITOR = "A lost saga is recovered from its history", "saga.recovery.janitor:sweep"
    ONE_RUN = "A saga is not recovered while one of its runs is active", "saga.recovery.terminated_saga:needs_recovery"
    RESET_UNDOS = "A reset run looks for undos that began earlier", "saga.execution.resets:reset_conflict"
    RESET_CALLS = "A reset run looks for calls that it does not repeat", "saga.execution.resets:orphaned_steps"
    RESET_RECALLS = "A reset run makes no call, and takes the recorded outcome", "saga.execution.resets:recall_call"
    RESET_KEEPS = "A reset run undoes nothing of a committed saga", "saga.execution.reset_guards:undone_before_reset"
    SAME_RUN = (
        "A recovery undoes nothing if the saga was reset since",
        "saga.recovery.settle:SettleSaga._check_saga_was_not_reset",
    )

    def __init__(self, text: str, function: str) -> None:
        self.text = text
        self.function = function

    # Enum's own hash is computed in Python, and the search looks up rules all the time.
    __hash__ = object.__hash__


Rules = frozenset[Rule]

ALL_RULES: Rules = frozenset(Rule)
