"""Count what Temporal Cloud would bill, by the server's own metric ``action``.

That has what histories show, and also the heartbeats, queries and retries that reached the server. The rules are at
https://docs.temporal.io/cloud/actions.
"""

import asyncio
import re
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import httpx2
from temporalio.client import Client, ScheduleHandle, ScheduleUpdate
from temporalio.common import RawValue

DAY = timedelta(days=1)

SETTLE_SECONDS = 2.5
"""For what follows an answer, such as the audit entries, and for the server, which publishes its counts each second."""

SCHEDULE_SURCHARGE = 2
"""What a scheduled run is billed in addition to its workflow."""


@dataclass
class Meter:
    """The actions of a client's namespace, read from the server's metrics at ``port``."""

    client: Client
    port: int
    _counted: Counter[str] = field(default_factory=Counter[str])

    async def read(self) -> Counter[str]:
        """The actions since the last reading, by kind."""
        await asyncio.sleep(SETTLE_SECONDS)
        async with httpx2.AsyncClient(trust_env=False) as http:
            metrics = (await http.get(f"http://127.0.0.1:{self.port}/metrics")).text
        actions = Counter[str]()
        for labels, count in re.findall(r"^action\{(.*)\} (\S+)$", metrics, re.MULTILINE):
            label = dict(re.findall(r'(\w+)="(.*?)"', labels))
            if label["namespace"] == self.client.namespace:
                actions[label["action_type"]] += round(float(count))
        if not actions:
            raise RuntimeError("the server has reported no action: has its metric another name?")
        before, self._counted = self._counted, actions
        return actions - before

    async def idle_day(self, window: timedelta) -> dict[str, float]:
        """Extrapolate an idle day: one run of each schedule times its runs a day, and whatever else a window shows.

        This misses what is no schedule, and is rarer than the window. The schedules don't run afterwards.
        """
        await self.read()
        listed = [self.client.get_schedule_handle(entry.id) async for entry in await self.client.list_schedules()]
        schedules = [handle for handle in listed if not (await handle.describe()).schedule.state.paused]
        for schedule in schedules:
            await _postpone(schedule)
        await self.read()
        scheduled = sum([await self._day_of(schedule) for schedule in schedules])
        await asyncio.sleep(window.total_seconds() - SETTLE_SECONDS)
        other = (await self.read()).total() * (DAY / window)
        return {"idle_day": scheduled + other, "idle_day.schedules": scheduled, "idle_day.other": other}

    async def _day_of(self, schedule: ScheduleHandle) -> float:
        described = await schedule.describe()
        action = described.raw_description.schedule.action.start_workflow
        await self.read()
        # With a trigger, the metric would include the scheduler's own workflow, for which the surcharge stands.
        await self.client.execute_workflow(
            action.workflow_type.name,
            args=[RawValue(payload) for payload in action.input.payloads],
            id=action.workflow_id,
            task_queue=action.task_queue.name,
            result_type=RawValue,
        )
        [interval] = described.schedule.spec.intervals
        return ((await self.read()).total() + SCHEDULE_SURCHARGE) * (DAY / interval.every)


async def _postpone(handle: ScheduleHandle) -> None:
    """Keep a schedule's runs out of the window. Pausing it would also stop the workers' own sweeps."""
    schedule = (await handle.describe()).schedule
    tomorrow = replace(schedule.spec, start_at=datetime.now(UTC) + DAY)
    await handle.update(lambda _: ScheduleUpdate(replace(schedule, spec=tomorrow)))
