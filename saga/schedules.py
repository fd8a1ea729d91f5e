"""Countermand's Temporal schedules."""

import dataclasses
from datetime import timedelta

from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleAlreadyRunningError,
    ScheduleIntervalSpec,
    SchedulePolicy,
    ScheduleSpec,
    ScheduleUpdate,
    ScheduleUpdateInput,
)


async def put_schedule(
    client: Client, action: ScheduleActionStartWorkflow, every: timedelta, policy: SchedulePolicy
) -> None:
    """Create the schedule with its workflow's id, or update the existing one. A paused one stays paused."""
    schedule = Schedule(action=action, spec=ScheduleSpec(intervals=[ScheduleIntervalSpec(every=every)]), policy=policy)
    try:
        await client.create_schedule(action.id, schedule)
    except ScheduleAlreadyRunningError:

        def updated(known: ScheduleUpdateInput) -> ScheduleUpdate:
            return ScheduleUpdate(dataclasses.replace(schedule, state=known.description.schedule.state))

        await client.get_schedule_handle(action.id).update(updated)
