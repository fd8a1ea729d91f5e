"""The attempts at an activity, by workers that may be lost. They run the executor's own activity code."""

import asyncio
import dataclasses
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple, get_type_hints, override

from temporalio.api.enums.v1 import TimeoutType
from temporalio.api.failure.v1 import Failure
from temporalio.bridge.proto.activity_result import ActivityResolution, Cancellation, Success
from temporalio.bridge.proto.activity_result import Failure as Failed
from temporalio.bridge.proto.workflow_commands import ScheduleActivity
from temporalio.client import Client
from temporalio.exceptions import CancelledError
from temporalio.testing import ActivityEnvironment

from countermand.payloads.converter import data_converter
from tests.integration.simulation.faults import Faults
from tests.support.temporal.activities import CANCELLED, ScheduledActivity, timed_out
from tests.support.temporal.clock import now
from tests.support.temporal.workflow_run import WorkflowRun

CONVERTER = data_converter(None)
_PAYLOADS = CONVERTER.payload_converter
_FAILURES = CONVERTER.failure_converter

# The SDK's type for what a worker accepts as an activity.
Activities = dict[str, Callable[..., Any]]


class Disconnection(NamedTuple):
    """A worker loses its connection to the server, for so many ``seconds``; or for good, because it is ``killed``."""

    seconds: float = 0
    killed: bool = False


disconnection: ContextVar[asyncio.Future[Disconnection]] = ContextVar("disconnection")
"""A tool sets its result to disconnect the worker that runs it."""


class Workers:
    """The activities of several workers, which take turns. Each remembers only its own unfinished attempts."""

    def __init__(self, start: Callable[[], Activities], count: int) -> None:
        self._start = start
        self._connected = deque(start() for _ in range(count))

    def take_turn(self) -> Activities:
        """The worker for the next attempt."""
        self._connected.rotate()
        return self._connected[0]

    def replace(self, worker: Activities) -> None:
        """Give a worker's further tasks to a new one."""
        self._connected = deque(self._start() if each is worker else each for each in self._connected)


class UnreliableActivity(ScheduledActivity):
    """An activity whose attempts are delayed, and whose workers are lost, as the ``faults`` decide."""

    def __init__(
        self, command: ScheduleActivity, run: WorkflowRun, workers: Workers, client: Client, faults: Faults
    ) -> None:
        super().__init__(command)
        self._workflow_id = run.start.workflow_id
        self._run_id = run.id
        self._workers = workers
        self._client = client
        self._faults = faults

    @override
    async def attempt(self, number: int) -> ActivityResolution:
        # It waits for a worker.
        if await self.is_cancelled_within(self._faults.delay()):
            return CANCELLED
        limit = self.command.start_to_close_timeout.ToTimedelta()
        # A local activity has no time limit here, and is lost only with its workflow task.
        lost = bool(limit) and self._faults.worker_lost()
        given_up = False
        worker = self._workers.take_turn()
        loop = asyncio.get_running_loop()
        disconnected: asyncio.Future[Disconnection] = loop.create_future()
        disconnection.set(disconnected)

        def heartbeat() -> None:
            if given_up or (self.cancel_requested.is_set() and not lost):
                loop.call_soon(attempt.cancel)

        attempt = Attempt(
            self._client,
            worker[self.command.activity_type],
            self.command,
            workflow_id=self._workflow_id,
            run_id=self._run_id,
            scheduled=self.scheduled,
            number=number,
            heartbeat=heartbeat,
        )
        reported = asyncio.create_task(self._report(attempt))
        contact = self._faults.within(0.2) if lost else limit.total_seconds()
        await asyncio.wait([reported, disconnected], timeout=contact or None, return_when=asyncio.FIRST_COMPLETED)
        if reported.done():
            return reported.result()
        if disconnected.done():
            lost = True
            self._workers.replace(worker)
            seconds, killed = disconnected.result()
            loop.call_later(seconds, attempt.ended.cancel if killed else attempt.cancel)
        elif not lost:
            given_up = True
            return timed_out(TimeoutType.TIMEOUT_TYPE_START_TO_CLOSE)
        elif self._faults.killed():
            attempt.ended.cancel()
        await asyncio.sleep(self.command.heartbeat_timeout.ToTimedelta().total_seconds())
        return timed_out(TimeoutType.TIMEOUT_TYPE_HEARTBEAT)

    async def _report(self, attempt: Attempt) -> ActivityResolution:
        result = await attempt.ended
        await asyncio.sleep(self._faults.delay())
        return result


class Attempt:
    """A running attempt; ``ended`` is how it ends. It may run on after the server has given it up.

    Args:
        client: What the activity finds as its worker's client.
        function: The activity.
        command: Its id, arguments and time limit.
        workflow_id: The workflow that has scheduled it.
        run_id: The run of that workflow.
        scheduled: When the activity was scheduled, which may have been several attempts ago.
        number: Which attempt it is, from 1.
        heartbeat: Called for each heartbeat.
    """

    def __init__(
        self,
        client: Client,
        function: Callable[..., Any],
        command: ScheduleActivity,
        *,
        workflow_id: str,
        run_id: str,
        scheduled: datetime,
        number: int = 1,
        heartbeat: Callable[[], None] = lambda: None,
    ) -> None:
        self._environment = ActivityEnvironment(client)
        self._environment.info = dataclasses.replace(
            self._environment.info,
            attempt=number,
            scheduled_time=scheduled,
            started_time=now(),
            start_to_close_timeout=command.start_to_close_timeout.ToTimedelta(),
            activity_id=command.activity_id,
            workflow_id=workflow_id,
            workflow_run_id=run_id,
        )
        self._environment.on_heartbeat = heartbeat
        self._function = function
        self._arguments = command.arguments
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


@lru_cache(maxsize=256)
def _argument_types(function: Callable[..., Any]) -> list[type]:
    return [hint for name, hint in get_type_hints(function).items() if name != "return"]


def _failure(error: BaseException) -> Failure:
    failure = Failure()
    _FAILURES.to_failure(error, _PAYLOADS, failure)
    return failure
