"""Activities as the server runs them: attempts at workers, with retries, timeouts and cancellation."""

import asyncio
import itertools
from abc import ABC, abstractmethod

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

from tests.support.temporal.clock import now

CANCELLED = ActivityResolution(
    cancelled=Cancellation(failure=Failure(message="Cancelled", canceled_failure_info=CanceledFailureInfo()))
)
_DEFAULT_INTERVALS = 1.0, 100.0
"""Temporal's first and longest pause between attempts where a command sets none."""


class ScheduledActivity(ABC):
    """A scheduled activity. A subclass says how an attempt reaches a worker."""

    def __init__(self, command: ScheduleActivity) -> None:
        self.command = command
        self.scheduled = now()
        self.cancel_requested = asyncio.Event()
        self._next_heartbeat: asyncio.Timeout | None = None

    async def run(self) -> ActivityResolution:
        """Make attempts until one ends the activity."""
        for number in itertools.count(1):
            result = await self.attempt(number)
            pause = self._pause_after(number, result)
            limit = self.command.schedule_to_close_timeout.ToSeconds()
            if pause is None or 0 < limit < (now() - self.scheduled).total_seconds() + pause:
                return result
            if await self.is_cancelled_within(pause):
                return CANCELLED
        raise AssertionError

    @abstractmethod
    async def attempt(self, number: int) -> ActivityResolution:
        """Wait for a worker, and let it make the attempt with this number, counted from 1."""

    async def follow_heartbeats(self) -> ActivityResolution:
        """Keep an attempt open whose worker has left it to a client, until that client's heartbeats stop."""
        try:
            async with asyncio.timeout(None) as self._next_heartbeat:
                self.heartbeat()
                await self.cancel_requested.wait()
        except TimeoutError:
            return timed_out(TimeoutType.TIMEOUT_TYPE_HEARTBEAT)
        finally:
            self._next_heartbeat = None
        return CANCELLED

    def heartbeat(self) -> bool:
        """Take a client's heartbeat. Returns False if no attempt waits for one."""
        if self._next_heartbeat is None or self._next_heartbeat.expired():
            return False
        limit = self.command.heartbeat_timeout.ToTimedelta().total_seconds()
        self._next_heartbeat.reschedule(asyncio.get_running_loop().time() + limit)
        return True

    async def is_cancelled_within(self, seconds: float) -> bool:
        """Wait for a request to cancel the activity, and return whether one has come."""
        try:
            async with asyncio.timeout(seconds):
                return await self.cancel_requested.wait()
        except TimeoutError:
            return False

    def _pause_after(self, number: int, result: ActivityResolution) -> float | None:
        """Seconds until the next attempt; None if there is none."""
        policy, failure = self.command.retry_policy, result.failed.failure
        reason = failure.application_failure_info
        if not result.HasField("failed") or self.cancel_requested.is_set() or reason.non_retryable:
            return None
        if failure.timeout_failure_info.timeout_type == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START:
            return None
        if reason.type in policy.non_retryable_error_types:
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
        return min(first * (policy.backoff_coefficient or 2) ** (number - 1), longest)


def timed_out(kind: TimeoutType.ValueType) -> ActivityResolution:
    """The result of an attempt that has exceeded a time limit."""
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
            activity_task_canceled_event_attributes=ActivityTaskCanceledEventAttributes(
                scheduled_event_id=scheduled, started_event_id=int(result is not CANCELLED)
            ),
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
        # The workflow only asks whether there is such an event. ``CANCELLED`` comes from no worker.
        info.started_event_id = int(result is not CANCELLED)
        failure = Failure(message=message, cause=result.cancelled.failure, activity_failure_info=info)
        return ActivityResolution(cancelled=Cancellation(failure=failure))
    return result
