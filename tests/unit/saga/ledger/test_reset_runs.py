"""Merging the steps of a saga's runs."""

from itertools import permutations

from countermand import StepContext
from countermand.saga.ledger.reset_runs import merge_runs
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.types import CallOutcome


def test_a_step_done_in_any_run_is_done_after_merging() -> None:
    call = StepContext(saga_id="saga", step_no=1, key="saga:1")
    runs = [
        [RecordedStep(tool="hold_stock", call=call, args={}, outcome=outcome)]
        for outcome in (CallOutcome.REFUSED, CallOutcome.DONE, CallOutcome.UNKNOWN)
    ]

    assert {merge_runs(order)[0].outcome for order in permutations(runs)} == {CallOutcome.DONE}
