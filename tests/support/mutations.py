"""Changes that each remove a guarantee from the code, and the tests that must then fail."""

from typing import NamedTuple

from tests.support import mutants
from tests.support.changed_tree import Change
from tests.support.mutants import resolving_to, returning

_EXECUTION = "tests/integration/saga/execution"
_SIMULATION = "tests/integration/simulation/test_simulation.py::test_every_simulated_saga_ends_whole"
_LATE = "tests/integration/simulation/test_simulation.py::test_no_request_that_lands_after_its_error_remains"
_RETURNED = "tests/integration/simulation/test_simulation.py::test_no_effect_remains_after_an_undo_that_only_returned"
_SHOP = "tests/integration/simulation/test_shop.py::test_every_call_has_its_own_effect_once"
_SUM = "tests/integration/simulation/test_shop.py::test_a_resend_waits_for_every_part_of_the_sum"
_MATRIX = "tests/system/crash/test_matrix.py::test_a_disrupted_order_is_complete_or_undone"
_ORDERS = "tests/integration/saga/revocation/test_machine.py::test_a_shipped_order_stays_paid_and_any_other_is_undone"
_RECOVERY = "saga/execution/forward_recovery.py"
_RULES = "saga/execution/recovery_rules.py"
_ATTRIBUTION = "saga/execution/attribution.py"
_STEP = "saga/execution/step.py"
_TOOL = "saga/model/tool_spec.py"
_VERIFICATION = "saga/execution/undo_verification.py"
_TABLE = "agents/langgraph/table/call_table.py"
_CHILDREN = "agents/langgraph/tracking/child_tasks.py"

IMPATIENT = Change("countermand/testing/servers.py", "DEADLINE", returning(30.0))
"""Made in every copy, also in the control: a mutant may fail by waiting in vain."""


class SeedMutation(NamedTuple):
    """A change of ``agents/``, and a seed of the gate whose generated program then ends wrongly."""

    seed: int
    change: Change


AGENTS = {
    "a task that starts again keeps its calls": SeedMutation(
        7, Change(_TABLE, "CallTable.task_started", mutants.only_note_the_task)
    ),
    "a task releases the calls of its siblings": SeedMutation(
        0, Change("agents/langgraph/task_positions.py", "is_replaced", mutants.replace_siblings_too)
    ),
    "any equal call is a repeat": SeedMutation(27, Change(_TABLE, "_may_take", mutants.take_a_call_in_use)),
    "an unclaimed effect is committed": SeedMutation(202, Change(_TABLE, "CallTable.unclaimed_effects", returning([]))),
    "a refused call is committed": SeedMutation(
        13, Change("agents/langgraph/transaction/commit.py", "_why_refused", returning(None))
    ),
    "a retry keeps the calls of its children": SeedMutation(
        10, Change(_CHILDREN, "_ParentTaskAttempt.is_retry", returning(value=False))
    ),
    "a failure begins no series": SeedMutation(
        77, Change(_CHILDREN, "ChildTaskNumbering._begin_series", mutants.keep_the_drawn_number)
    ),
    "a stored result holds no call": SeedMutation(
        77, Change("agents/langgraph/table/rows.py", "CallRow.unclaim", mutants.hold_nothing)
    ),
    "a failed runnable keeps the calls of its children": SeedMutation(
        274, Change(_TABLE, "CallTable.code_failed", returning(None))
    ),
    "a cancel cuts off a running call": SeedMutation(
        132, Change("saga/client/loop_bridge.py", "WaitingCaller._leave", mutants.cut_off_events)
    ),
    "a rejected resume rolls back": SeedMutation(
        0, Change("agents/langgraph/thread_run.py", "ThreadRun._was_rejected", returning(value=False))
    ),
    "an update does not shift the supersteps": SeedMutation(
        68, Change("agents/langgraph/threads/saga_resolver.py", "SagaResolver._continue_after_edit", returning(None))
    ),
    "a thread does not learn of its rollback": SeedMutation(
        4, Change("agents/langgraph/threads/branches.py", "_needs_notice", returning(value=False))
    ),
    "a repeated request runs again": SeedMutation(
        0,
        Change(
            "agents/langgraph/threads/idempotent_requests.py", "RequestDeduplicator.__init__", mutants.forget_the_key
        ),
    ),
}
"""To find a mutation's seed, make its change, and run the gate's seeds until one fails."""


class Mutation(NamedTuple):
    """The test that must fail, the changes that make it fail, and a part of its output."""

    test: str
    changes: tuple[Change, ...]
    symptom: str = ""


def _simulated(*changes: Change) -> Mutation:
    return Mutation(_SIMULATION, changes, "repeat it: pytest")


def _at_shop(symptom: str, change: Change) -> Mutation:
    return Mutation(_SHOP, (change,), symptom)


EXECUTOR = {
    "without the write-ahead order": Mutation(
        f"{_EXECUTION}/test_cancel.py::test_a_cancelled_call_that_still_lands_is_undone",
        (
            Change("saga/execution/executor.py", "SagaExecutor.register", mutants.leave_unlisted),
            Change(_RECOVERY, "ForwardRecovery.run", mutants.list_after_the_call),
        ),
    ),
    "without the shield": Mutation(
        f"{_EXECUTION}/test_cancel.py::test_a_cancel_does_not_interrupt_a_running_undo",
        (Change("saga/model/workflow_helpers.py", "uninterrupted", mutants.await_unshielded),),
    ),
    "without the check for a swallowed cancel": Mutation(
        f"{_EXECUTION}/test_cancel.py::test_a_swallowed_cancel_still_stops_the_saga",
        (Change("saga/execution/executor.py", "SagaExecutor.check_open", mutants.overlook_a_cancel),),
    ),
    "without the probe": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_an_unknown_outcome_that_landed_is_done",
        (Change("saga/execution/activity_scheduling.py", "call_probe", mutants.find_nothing),),
    ),
    "without the tombstone": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_a_call_that_arrives_after_its_undo_is_refused",
        (Change("examples/order_desk/src/order_desk/world/idempotency.py", "leave_tombstone", returning(None)),),
    ),
    "with the undos in forward order": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_steps_are_undone_in_reverse",
        (Change("saga/execution/rollback.py", "undo_in_reverse", mutants.undo_in_forward_order),),
    ),
}

SAMPLE = {
    **EXECUTOR,
    "simulation without the wait for a provider that accepts late calls": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_attempt_that_a_retry_overtook_remains",
        (Change(_STEP, "SagaStep.until_next_recheck", resolving_to(value=True)),),
    ),
    "shop that resends without waiting": _at_shop(
        "a double effect", Change(_RECOVERY, "ForwardRecovery._gather_evidence", mutants.expect_no_lag)
    ),
}
"""Every guarantee of the executor, and one proof that each simulation can fail."""

ALL = {
    **SAMPLE,
    **{
        f"simulation {name}": _simulated(*mutation.changes)
        for name, mutation in EXECUTOR.items()
        if name not in {"without the check for a swallowed cancel", "without the tombstone"}
    },
    "simulation without the doubt about a refusal after an earlier attempt": Mutation(
        "tests/integration/simulation/test_simulation.py::test_a_refused_retry_does_not_hide_an_earlier_attempt",
        (Change(_RECOVERY, "ForwardRecovery._conclude", mutants.believe_the_last_refusal),),
        "compensated, but still in effect",
    ),
    "simulation that watches for a late request only as long as an attempt takes": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_request_that_lands_within_five_minutes_remains",
        (Change(_TOOL, "ToolSpec.late_window", mutants.wait_for_one_attempt),),
    ),
    "simulation whose checks repeat a key that found nothing": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_request_that_lands_within_five_minutes_remains",
        (Change("saga/execution/step_state.py", "UndoState.start_recheck", mutants.repeat_the_key),),
    ),
    "simulation that takes an empty probe for a refusal": Mutation(
        _LATE, (Change(_RECOVERY, "ForwardRecovery._gather_evidence", mutants.believe_an_empty_probe),)
    ),
    "simulation that forgets an attempt which a retry overtook": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_attempt_that_a_retry_overtook_remains",
        (Change(_STEP, "SagaStep.record_response", mutants.forget_earlier_attempts),),
    ),
    "shop that never resends without a key": _at_shop(
        "is not resolved", Change(_RULES, "decide", mutants.resend_only_with_a_key)
    ),
    "shop without the probe lock": _at_shop(
        "another call's effect", Change(_ATTRIBUTION, "_probe_lock_of", mutants.lock_only_the_step)
    ),
    "shop without a baseline": _at_shop(
        "another call's effect", Change(_STEP, "SagaStep.record_baseline", mutants.see_no_earlier_effect)
    ),
    "shop whose baseline does not wait for an equal call to show": _at_shop(
        "repeat it: pytest",
        Change("saga/execution/step_locks.py", "StepLocks.acquire_probe_lock", mutants.expect_nothing_hidden),
    ),
    "shop that resends over a partial effect": _at_shop(
        "repeat it: pytest", Change(_RULES, "_decide_without_key", mutants.resume_every_call)
    ),
    "shop that does not wait for a lost attempt": Mutation(
        _SUM, (Change(_RECOVERY, "ForwardRecovery._record_fault", mutants.lose_no_attempt),), "a double effect"
    ),
    "shop that does not wait for retransmissions": Mutation(
        _SUM, (Change(_TOOL, "ToolSpec.late_window", mutants.expect_no_retransmission),), "a double effect"
    ),
    "simulation that undoes past a failing undo": _simulated(
        Change("saga/execution/undo_order.py", "waiting_undos", returning({}))
    ),
    "simulation that undoes without evidence": _simulated(
        Change(_VERIFICATION, "undo_without_result", mutants.undo_blindly)
    ),
    "simulation without the check after an undo": Mutation(
        _RETURNED,
        (Change(_VERIFICATION, "verified_undo", mutants.believe_the_undo),),
        "compensated, but still in effect",
    ),
    "simulation that trusts a probe which lags": Mutation(
        _RETURNED, (Change(_VERIFICATION, "verified_undo", mutants.doubt_no_probe),)
    ),
    "orders whose undos do not look ahead": Mutation(
        _ORDERS, (Change(_STEP, "SagaStep.must_be_asked", returning(value=False)),), "a shipped order was undone"
    ),
    "orders whose preview ignores an objection": Mutation(
        _ORDERS,
        (Change("saga/revocation/preview.py", "RevocationPredictor._predict_step", mutants.ignore_the_objection),),
    ),
    "chat without answer keys": Mutation(
        "tests/integration/programs/test_repaired.py::test_a_late_copy_of_a_keyed_answer_or_message_answers_no_question",
        (
            Change(
                "agents/langgraph/threads/answer_keys.py",
                "AnswerKeys.has_answered_other_pause",
                resolving_to(value=False),
            ),
        ),
    ),
    "crash matrix without the janitor": Mutation(
        f"{_MATRIX}[terminate]",
        (
            Change("tests/system/crash/matrix.py", "BOUND_S", returning(15.0)),
            Change("saga/recovery/janitor.py", "_recover_runs", resolving_to([])),
        ),
        "I10: no end within",
    ),
    "crash matrix without the tombstone": Mutation(
        f"{_MATRIX}[terminate]",
        (
            Change("tests/system/crash/holding.py", "_hold", mutants.always_be_slow),
            *EXECUTOR["without the tombstone"].changes,
        ),
        "I2: compensated, but still in effect",
    ),
}
