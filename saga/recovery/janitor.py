"""The janitor's workflow: one sweep. A Temporal Schedule starts it again and again."""

from datetime import timedelta

from temporalio import workflow
from temporalio.common import RetryPolicy

from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.sweep import Sweep, SweepInput, sweep_activity

VISIBILITY_LAG = timedelta(minutes=1)
"""How late a closed workflow may appear in a listing."""

FULL_SWEEP_EVERY = 60
"""Every 60th sweep looks at all closed sagas within retention, the others only at those that closed recently."""


@workflow.defn(name="Janitor")
class Janitor:
    """One sweep; the schedule passes the previous run's result to each run."""

    @workflow.run
    async def run(self, options: SagaOptions) -> Sweep:
        """Sweep the sagas that closed since the last sweep, or all of them."""
        last = workflow.get_last_completion_result(Sweep) if workflow.has_last_completion_result() else None
        number = last.number + 1 if last else 1
        full = last is None or number % FULL_SWEEP_EVERY == 0
        done = await workflow.execute_activity(
            sweep_activity,
            SweepInput(since=None if full or last is None else last.began - VISIBILITY_LAG, options=options),
            start_to_close_timeout=timedelta(minutes=5),
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=RetryPolicy(maximum_attempts=3),
        )
        return done.model_copy(update={"number": number})
