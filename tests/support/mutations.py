"""Changes that each remove a guarantee from the code, and the tests that must then fail."""

from typing import NamedTuple

from tests.support.changed_tree import Change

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
_UNCHECKED = "    return UndoOutput(effective=(await undo()).effective)\n"

IMPATIENT = Change("countermand/testing/servers.py", "DEADLINE = 90.0", "DEADLINE = 30.0")
"""Made in every copy, also in the control: a mutant may fail by waiting in vain."""


class SeedMutation(NamedTuple):
    """A change of ``agents/``, and a seed of the gate whose generated program then ends wrongly."""

    seed: int
    change: Change


AGENTS = {
    "a task that starts again keeps its calls": SeedMutation(
        7, Change("agents/langgraph/table/call_table.py", "self._lose(partial(is_replaced, by=position))", "return")
    ),
    "a task releases the calls of its siblings": SeedMutation(
        0,
        Change(
            "agents/langgraph/task_positions.py",
            "return segment.handles(starting)",
            "return segment.step == starting.step",
        ),
    ),
    "any equal call is a repeat": SeedMutation(
        27,
        Change(
            "agents/langgraph/table/call_table.py",
            "if not record.unclaimed or are_parallel(",
            "if are_parallel(",
        ),
    ),
    "a lost effect is committed": SeedMutation(
        202, Change("agents/langgraph/transaction/commit.py", "if lost := calls.lost_effects():", "if lost := []:")
    ),
    "a refused call is committed": SeedMutation(
        13, Change("agents/langgraph/transaction/commit.py", "return _why_refused(transaction)", "return None")
    ),
    "a retry keeps the calls of its children": SeedMutation(
        10,
        Change("agents/langgraph/tracking/child_tasks.py", "self._attempt.is_retry or not self._may", "not self._may"),
    ),
    "a failure begins no series": SeedMutation(
        77,
        Change(
            "agents/langgraph/tracking/child_tasks.py", "self._begin_series(drawn) if needs_series else drawn", "drawn"
        ),
    ),
    "a stored result holds no call": SeedMutation(
        77,
        Change(
            "agents/langgraph/table/rows.py",
            "tuple(dict.fromkeys((*self.held_by, self.position)))",
            "()",
        ),
    ),
    "a failed runnable keeps the calls of its children": SeedMutation(
        274,
        Change(
            "agents/langgraph/tracking/child_tasks.py",
            "        self._calls.code_failed(self._within(lambda other: other == child))\n",
            "",
        ),
    ),
    "a cancel cuts off a running call": SeedMutation(
        132,
        Change(
            "saga/client/loop_bridge.py",
            "                yield event\n        finally:\n",
            "                yield event\n        finally:\n            self._receive(None)\n",
        ),
    ),
    "a rejected resume rolls back": SeedMutation(
        0, Change("agents/langgraph/thread_run.py", "if self._was_rejected(error):", "if False:")
    ),
    "an update does not shift the supersteps": SeedMutation(
        68,
        Change(
            "agents/langgraph/threads/saga_resolver.py", "if origin.edits or self.thread.checkpoint_id:", "if False:"
        ),
    ),
    "a thread does not learn of its rollback": SeedMutation(
        4,
        Change(
            "agents/langgraph/threads/branches.py",
            "if report is not None and _needs_notice(report, finished) else None",
            "if False else None",
        ),
    ),
    "a repeated request runs again": SeedMutation(
        0,
        Change(
            "agents/langgraph/threads/idempotent_requests.py",
            "self.key = None if key is None else check_key(key)",
            "self.key = None",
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
            Change("saga/execution/executor.py", "        self.steps.append(step)\n", ""),
            Change(
                "saga/execution/step_runner.py",
                "            await ForwardRecovery(self._ledger, step).run()\n",
                "            await ForwardRecovery(self._ledger, step).run()\n"
                "            self._ledger.steps.append(step)\n",
            ),
        ),
    ),
    "without the shield": Mutation(
        f"{_EXECUTION}/test_cancel.py::test_a_cancel_does_not_interrupt_a_running_undo",
        (Change("saga/model/workflow_helpers.py", "await asyncio.shield(task)\n", "await task\n"),),
    ),
    "without the check for a swallowed cancel": Mutation(
        f"{_EXECUTION}/test_cancel.py::test_a_swallowed_cancel_still_stops_the_saga",
        (Change("saga/execution/executor.py", "            self._ledger.fail(cancelled)\n", "            pass\n"),),
    ),
    "without the probe": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_an_unknown_outcome_that_landed_is_done",
        (
            Change(
                "saga/execution/activity_scheduling.py",
                "        step.wait_for(output.pending)\n    return output\n",
                "        step.wait_for(output.pending)\n    return ProbeOutput(answer=ProbeAnswer.NOT_LANDED)\n",
            ),
        ),
    ),
    "without the tombstone": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_a_call_that_arrives_after_its_undo_is_refused",
        (
            Change(
                "examples/order_desk/src/order_desk/world/idempotency.py",
                "    known = _known(call, body.original_key)\n",
                "    return\n",
            ),
        ),
    ),
    "with the undos in forward order": Mutation(
        f"{_EXECUTION}/test_outcomes.py::test_steps_are_undone_in_reverse",
        (Change("saga/execution/rollback.py", "in reversed(steps) if", "in steps if"),),
    ),
}

SAMPLE = {
    **EXECUTOR,
    "simulation without the wait for a provider that accepts late calls": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_attempt_that_a_retry_overtook_remains",
        (Change("saga/execution/step.py", "left = self.window - elapsed", "left = timedelta()"),),
    ),
    "shop that resends without waiting": _at_shop(
        "a double effect",
        Change(_RECOVERY, "may_be_hidden = workflow.now() < self._hidden_until", "may_be_hidden = False"),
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
        (
            Change(
                _RECOVERY,
                "if not step.forward.has_unanswered_attempt:\n            _record",
                "if fault.had_no_effect:\n            _record",
            ),
        ),
        "compensated, but still in effect",
    ),
    "simulation that watches for a late request only as long as an attempt takes": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_request_that_lands_within_five_minutes_remains",
        (Change("saga/model/tool_spec.py", "call.retransmission_time + self.lands_within", "self.timeout"),),
    ),
    "simulation whose checks repeat a key that found nothing": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_request_that_lands_within_five_minutes_remains",
        (Change("saga/execution/step_state.py", '":again" if is_last else f":again:{no}"', '":again"'),),
    ),
    "simulation that takes an empty probe for a refusal": Mutation(
        _LATE,
        (Change(_RECOVERY, "if evidence.proves_absence:", "if evidence.finding is ProbeFinding.NOTHING:"),),
    ),
    "simulation that forgets an attempt which a retry overtook": Mutation(
        "tests/integration/simulation/test_simulation.py::test_no_attempt_that_a_retry_overtook_remains",
        (
            Change(
                "saga/execution/step.py",
                "self.forward.record_response(output, failure)",
                "self.forward.record_response(output, failure); self.forward.rule_out_late_request()",
            ),
        ),
    ),
    "shop that never resends without a key": _at_shop(
        "is not resolved", Change(_RULES, "RESEND if evidence.has_attempts_left", "RESEND if evidence.has_key")
    ),
    "shop without the probe lock": _at_shop(
        "another call's effect",
        Change(_ATTRIBUTION, "{step.tool.first_name}:", "{step.call.step_id}:"),
    ),
    "shop without a baseline": _at_shop("another call's effect", Change(_ATTRIBUTION, "earlier=earlier", "earlier=()")),
    "shop whose baseline does not wait for an equal call to show": _at_shop(
        "repeat it: pytest", Change(_ATTRIBUTION, "if hidden_until else", "if False else")
    ),
    "shop that resends over a partial effect": _at_shop(
        "repeat it: pytest", Change(_RULES, "if evidence.resumes:", "if True:")
    ),
    "shop that does not wait for a lost attempt": Mutation(
        _SUM, (Change(_RECOVERY, "if fault.is_lost else", "if False else"),), "a double effect"
    ),
    "shop that does not wait for retransmissions": Mutation(
        _SUM, (Change("saga/model/tool_spec.py", "call.retransmission_time + ", ""),), "a double effect"
    ),
    "simulation that undoes past a failing undo": _simulated(
        Change(
            "saga/execution/rollback.py", "if not step.leaves_no_effect:\n            unfinished.append(step)", "pass"
        )
    ),
    "simulation that undoes without evidence": _simulated(
        Change("saga/execution/undo_activities.py", "if loaded.result is None:", "if False:")
    ),
    "simulation without the check after an undo": Mutation(
        _RETURNED,
        (Change("saga/execution/undo_verification.py", "    undone = await undo()\n\n", _UNCHECKED),),
        "compensated, but still in effect",
    ),
    "simulation that trusts a probe which lags": Mutation(
        _RETURNED,
        (Change("saga/execution/undo_verification.py", "if may_be_hidden and not has_hit_effect:", "if False:"),),
    ),
    "orders whose undos do not look ahead": Mutation(
        _ORDERS,
        (Change("saga/execution/step.py", "return is_ahead and ", "return False and "),),
        "a shipped order was undone",
    ),
    "orders whose preview ignores an objection": Mutation(
        _ORDERS, (Change("saga/revocation/preview.py", "undo_preview.objection or obstacle", "obstacle"),)
    ),
    "chat without answer keys": Mutation(
        "tests/integration/programs/test_repaired.py::test_a_late_copy_of_a_keyed_answer_or_message_answers_no_question",
        (Change("agents/langgraph/threads/answer_keys.py", "if saved is None:", "if True:"),),
    ),
    "crash matrix without the janitor": Mutation(
        f"{_MATRIX}[terminate]",
        (
            Change("tests/system/crash/matrix.py", "BOUND_S = 90.0", "BOUND_S = 15.0"),
            Change("saga/recovery/janitor.py", "and await recover_located(", "and False and await recover_located("),
        ),
        "I10: no end within",
    ),
    "crash matrix without the tombstone": Mutation(
        f"{_MATRIX}[terminate]",
        (
            Change("tests/system/crash/holding.py", "if held.draw.random() < 1 / 3:", "if held.draw.random() < 1:"),
            *EXECUTOR["without the tombstone"].changes,
        ),
        "I2: compensated, but still in effect",
    ),
}
