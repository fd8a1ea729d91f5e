"""Regular activities as the server runs them: attempts at workers, with retries, timeouts and cancellation."""

import asyncio
import itertools

from temporalio.api.common.v1 import ActivityType, Payloads
from temporalio.api.enums.v1 import EventType, TimeoutType
from temporalio.api.failure.v1 import ActivityFailureInfo, CanceledFailureInfo, Failure, TimeoutFailureInfo
from temporalio.api.history.v1 import (
    ActivityTaskCanceledEventAttributes,
    ActivityTaskCompletedEventAttributes,
    ActivityTaskFailedEventAttributes,
    ActivityTaskTimedOutEventAttributes,
    HistoryEvent,
)
from temporalio.bridge.proto.activity_result import ActivityResolution, Cancellation
from temporalio.bridge.proto.activity_result import Failure as Failed
from temporalio.bridge.proto.workflow_commands import ScheduleActivity
from temporalio.client import Client

from tests.integration.simulation.attempts import Activities, Attempt
from tests.integration.simulation.clock import now
from tests.integration.simulation.faults import Faults

CANCELLED = ActivityResolution(
    cancelled=Cancellation(failure=Failure(message="Cancelled", canceled_failure_info=CanceledFailureInfo()))
)
_DEFAULT_INTERVALS = 1.0, 100.0
"""Temporal's first and longest pause between attempts where a command sets none."""


class RegularActivity:
    """A scheduled activity."""

    def __init__(self, command: ScheduleActivity, activities: Activities, client: Client, faults: Faults) -> None:
        self._command = command
        self._function = activities[command.activity_type]
        self._client = client
        self._faults = faults
        self._scheduled = now()
        self._cancel = asyncio.Event()

    def cancel(self) -> None:
        """Request its cancellation: an attempt learns of it with its next heartbeat."""
        self._cancel.set()

    async def run(self) -> ActivityResolution:
        """Make attempts until one ends the activity."""
        for number in itertools.count(1):
            # It waits for a worker.
            if await self._cancelled_within(self._faults.delay()):
                return CANCELLED
            result = await self._attempt(number)
            pause = self._pause_after(number, result)
            limit = self._command.schedule_to_close_timeout.ToSeconds()
            if pause is None or 0 < limit < (now() - self._scheduled).total_seconds() + pause:
                return result
            if await self._cancelled_within(pause):
                return CANCELLED
        raise AssertionError

    async def _cancelled_within(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                return await self._cancel.wait()
        except TimeoutError:
            return False

    async def _attempt(self, number: int) -> ActivityResolution:
        limit = self._command.start_to_close_timeout.ToTimedelta()
        lost, given_up = self._faults.worker_lost(), False

        def heartbeat() -> None:
            if given_up or (self._cancel.is_set() and not lost):
                asyncio.get_running_loop().call_soon(attempt.cancel)

        attempt = Attempt(
            self._client,
            self._function,
            self._command.arguments,
            scheduled=self._scheduled,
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
            return _timed_out(TimeoutType.TIMEOUT_TYPE_START_TO_CLOSE)
        if self._faults.killed():
            attempt.ended.cancel()
        await asyncio.sleep(self._command.heartbeat_timeout.ToTimedelta().total_seconds())
        return _timed_out(TimeoutType.TIMEOUT_TYPE_HEARTBEAT)

    async def _report(self, attempt: Attempt) -> ActivityResolution:
        result = await attempt.ended
        await asyncio.sleep(self._faults.delay())
        return result

    def _pause_after(self, number: int, result: ActivityResolution) -> float | None:
        """Seconds until the next attempt; None if there is none."""
        policy, failure = self._command.retry_policy, result.failed.failure
        reason = failure.application_failure_info
        if not result.HasField("failed") or self._cancel.is_set() or reason.non_retryable:
            return None
        if policy.maximum_attempts and number >= policy.maximum_attempts:
            return None
        if reason.HasField("next_retry_delay"):
            return reason.next_retry_delay.ToTimedelta().total_seconds()
        first, longest = _DEFAULT_INTERVALS
        if policy.HasField("initial_interval"):
            first = policy.initial_interval.ToTimedelta().total_seconds()
        if policy.HasField("maximum_interval"):
            longest = policy.maximum_interval.ToTimedelta().total_seconds()
        return min(first * 2 ** (number - 1), longest)


def _timed_out(kind: TimeoutType.ValueType) -> ActivityResolution:
    info = TimeoutFailureInfo(timeout_type=kind)
    return ActivityResolution(failed=Failed(failure=Failure(message="activity timeout", timeout_failure_info=info)))


def closing_event(scheduled: int, result: ActivityResolution) -> HistoryEvent:
    """The event that records how an activity ended; ``scheduled`` is the id of the event that scheduled it."""
    failure = result.failed.failure
    if result.HasField("completed"):
        return HistoryEvent(
            event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED,
            activity_task_completed_event_attributes=ActivityTaskCompletedEventAttributes(
                scheduled_event_id=scheduled, result=Payloads(payloads=[result.completed.result])
            ),
        )
    if result.HasField("cancelled"):
        return HistoryEvent(
            event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_CANCELED,
            activity_task_canceled_event_attributes=ActivityTaskCanceledEventAttributes(scheduled_event_id=scheduled),
        )
    if failure.HasField("timeout_failure_info"):
        return HistoryEvent(
            event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_TIMED_OUT,
            activity_task_timed_out_event_attributes=ActivityTaskTimedOutEventAttributes(
                scheduled_event_id=scheduled, failure=failure
            ),
        )
    return HistoryEvent(
        event_type=EventType.EVENT_TYPE_ACTIVITY_TASK_FAILED,
        activity_task_failed_event_attributes=ActivityTaskFailedEventAttributes(
            scheduled_event_id=scheduled, failure=failure
        ),
    )


def as_activity_error(result: ActivityResolution, activity_id: str, activity_type: str) -> ActivityResolution:
    """A result as the workflow gets it: its failure, if any, is the cause of an activity's failure."""
    info = ActivityFailureInfo(activity_id=activity_id, activity_type=ActivityType(name=activity_type))
    message = "Activity task failed"
    if result.HasField("failed"):
        failure = Failure(message=message, cause=result.failed.failure, activity_failure_info=info)
        return ActivityResolution(failed=Failed(failure=failure))
    if result.HasField("cancelled"):
        failure = Failure(message=message, cause=result.cancelled.failure, activity_failure_info=info)
        return ActivityResolution(cancelled=Cancellation(failure=failure))
    return result
