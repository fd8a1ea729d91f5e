"""The janitor's schedule, which sweeps every few seconds, and its health."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleUpdate,
)

from countermand.saga.history.requests import if_found
from countermand.saga.model.types import Frozen, SagaOptions
from countermand.saga.recovery.janitor import Janitor

SWEEP_EVERY = timedelta(seconds=10)

OVERDUE_AFTER = timedelta(minutes=1)
"""How old the last sweep may be before the janitor counts as unhealthy."""

JANITOR = "janitor"
"""The schedule's id."""


class JanitorHealth(Frozen):
    """When the janitor last swept, and what is wrong with it; ``problem`` is empty if nothing is."""

    last_sweep: datetime | None = None
    problem: str = ""


async def schedule_janitor(
    client: Client, options: SagaOptions, *, task_queue: str, every: timedelta = SWEEP_EVERY
) -> None:
    """Create the janitor's schedule, or update the existing one. A paused janitor stays paused."""
    action = ScheduleActionStartWorkflow(Janitor.run, options, id=JANITOR, task_queue=task_queue)
    policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.SKIP, catchup_window=timedelta(minutes=1))
    schedule = Schedule(action=action, spec=ScheduleSpec(intervals=[ScheduleIntervalSpec(every=every)]), policy=policy)
    try:
        await client.create_schedule(JANITOR, schedule)
    except ScheduleAlreadyRunningError:
        await client.get_schedule_handle(JANITOR).update(
            lambda known: ScheduleUpdate(replace(schedule, state=known.description.schedule.state))
        )


async def janitor_health(client: Client) -> JanitorHealth:
    """When the janitor last swept; it is overdue when no worker runs, since an unfinished sweep blocks the next."""
    janitor = await if_found(client.get_schedule_handle(JANITOR).describe())
    if janitor is None:
        return JanitorHealth(problem="the janitor has no schedule: run 'countermand setup' to create it")
    actions = janitor.info.recent_actions
    last = actions[-1].started_at if actions else janitor.info.created_at
    age = datetime.now(UTC) - last
    problem = ""
    if janitor.schedule.state.paused:
        problem = "the janitor is paused, so no saga is recovered: unpause the Temporal schedule 'janitor'"
    elif age > OVERDUE_AFTER:
        problem = f"the janitor last swept {age.total_seconds():.0f} s ago: is a worker running on its task queue?"
    return JanitorHealth(last_sweep=last, problem=problem)


async def clock_ahead(client: Client) -> timedelta:
    """How far this machine's clock is ahead of Temporal's, at least; negative if it is behind.

    The next sweep is always due within the schedule's interval by Temporal's clock. A paused janitor has none.
    """
    janitor = await if_found(client.get_schedule_handle(JANITOR).describe())
    if janitor is None or janitor.schedule.state.paused or not janitor.info.next_action_times:
        return timedelta()
    due, now = janitor.info.next_action_times[0], datetime.now(UTC)
    return max(now - due, timedelta()) or min(now - due + janitor.schedule.spec.intervals[0].every, timedelta())
