"""The attempts at an activity, by workers that may be lost. They run the executor's own activity code."""

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import cache
from typing import Any, get_type_hints

from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import TimeoutType
from temporalio.api.failure.v1 import Failure
from temporalio.bridge.proto.activity_result import ActivityResolution, Cancellation, Success
from temporalio.bridge.proto.activity_result import Failure as Failed
from temporalio.bridge.proto.workflow_commands import ScheduleActivity
from temporalio.client import Client
from temporalio.exceptions import CancelledError
from temporalio.testing import ActivityEnvironment
from typing_extensions import override

from countermand.payloads.converter import data_converter
from tests.integration.simulation.faults import Faults
from tests.support.temporal.activities import CANCELLED, ScheduledActivity, timed_out
from tests.support.temporal.clock import now

CONVERTER = data_converter(None)
_PAYLOADS = CONVERTER.payload_converter
_FAILURES = CONVERTER.failure_converter

# The SDK's type for what a worker accepts as an activity.
Activities = dict[str, Callable[..., Any]]


class UnreliableActivity(ScheduledActivity):
    """An activity whose attempts are delayed, and whose workers are lost, as the ``faults`` decide."""

    def __init__(self, command: ScheduleActivity, activities: Activities, client: Client, faults: Faults) -> None:
        super().__init__(command)
        self._function = activities[command.activity_type]
        self._client = client
        self._faults = faults

    @override
    async def attempt(self, number: int) -> ActivityResolution:
        # It waits for a worker.
        if await self.is_cancelled_within(self._faults.delay()):
            return CANCELLED
        limit = self.command.start_to_close_timeout.ToTimedelta()
        lost = self._faults.worker_lost()
        given_up = False

        def heartbeat() -> None:
            if given_up or (self.cancel_requested.is_set() and not lost):
                asyncio.get_running_loop().call_soon(attempt.cancel)

        attempt = Attempt(
            self._client,
            self._function,
            self.command.arguments,
            scheduled=self.scheduled,
            number=number,
            time_limit=limit,
            heartbeat=heartbeat,
        )
        reported = asyncio.create_task(self._report(attempt))
        contact = self._faults.within(0.2) if lost else limit.total_seconds()
        await asyncio.wait([reported], timeout=contact)
        if reported.done():
            return reported.result()
        if not lost:
            given_up = True
            return timed_out(TimeoutType.TIMEOUT_TYPE_START_TO_CLOSE)
        if self._faults.killed():
            attempt.ended.cancel()
        await asyncio.sleep(self.command.heartbeat_timeout.ToTimedelta().total_seconds())
        return timed_out(TimeoutType.TIMEOUT_TYPE_HEARTBEAT)

    async def _report(self, attempt: "Attempt") -> ActivityResolution:
        result = await attempt.ended
        await asyncio.sleep(self._faults.delay())
        return result


class Attempt:
    """A running attempt; ``ended`` is how it ends. It may run on after the server has given it up.

    Args:
        client: What the activity finds as its worker's client.
        function: The activity.
        arguments: Its arguments as payloads.
        scheduled: When the activity was scheduled, which may have been several attempts ago.
        number: Which attempt it is, from 1.
        time_limit: The activity's start-to-close.
        heartbeat: Called for each heartbeat.
    """

    def __init__(
        self,
        client: Client,
        function: Callable[..., Any],
        arguments: Sequence[Payload],
        *,
        scheduled: datetime,
        number: int = 1,
        time_limit: timedelta,
        heartbeat: Callable[[], None] = lambda: None,
    ) -> None:
        self._environment = ActivityEnvironment(client)
        self._environment.info = dataclasses.replace(
            self._environment.info,
            attempt=number,
            scheduled_time=scheduled,
            started_time=now(),
            start_to_close_timeout=time_limit,
        )
        self._environment.on_heartbeat = heartbeat
        self._function = function
        self._arguments = arguments
        self._cancelled = False
        self.ended = asyncio.create_task(self._run())

    def cancel(self) -> None:
        """Cancel the activity, as a worker does if the server or the workflow asks for it."""
        self._cancelled = True
        self._environment.cancel()

    async def _run(self) -> ActivityResolution:
        try:
            given = _PAYLOADS.from_payloads(self._arguments, _argument_types(self._function))
            result = await self._environment.run(self._function, *given)
        except asyncio.CancelledError:
            if not self._cancelled:
                raise
            return ActivityResolution(cancelled=Cancellation(failure=_failure(CancelledError("Cancelled"))))
        except Exception as error:  # noqa: BLE001 - a worker reports every error as a failure
            return ActivityResolution(failed=Failed(failure=_failure(error)))
        return ActivityResolution(completed=Success(result=_PAYLOADS.to_payload(result)))


@cache
def _argument_types(function: Callable[..., Any]) -> list[type]:
    return [hint for name, hint in get_type_hints(function).items() if name != "return"]


def _failure(error: BaseException) -> Failure:
    failure = Failure()
    _FAILURES.to_failure(error, _PAYLOADS, failure)
    return failure
