"""Histories of slow workers."""

from datetime import timedelta

from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent, WorkflowTaskCompletedEventAttributes
from temporalio.client import WorkflowHistory


def with_slow_task(history: WorkflowHistory, task: int) -> WorkflowHistory:
    """The history, had local activities lasted until their workflow task almost timed out.

    The worker then completes the task without a command, and continues in another one.

    Args:
        history: The history of a worker that was quick enough.
        task: Which of its workflow tasks lasts so long, from 0.
    """
    events = [_copy(event) for event in history.events]
    started = [event for event in events if event.HasField("workflow_task_started_event_attributes")][task]
    before, after = events[: started.event_id], events[started.event_id :]
    scheduled = events[started.workflow_task_started_event_attributes.scheduled_event_id - 1]

    completed = WorkflowTaskCompletedEventAttributes(
        scheduled_event_id=scheduled.event_id, started_event_id=started.event_id
    )
    between = [
        HistoryEvent(
            event_id=started.event_id,
            event_type=EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED,
            workflow_task_completed_event_attributes=completed,
        ),
        _copy(scheduled),
        _copy(started),
    ]
    for number, event in enumerate(between, start=started.event_id + 1):
        event.event_id = number
        event.event_time.FromDatetime(started.event_time.ToDatetime() + timedelta(seconds=8))
    between[-1].workflow_task_started_event_attributes.scheduled_event_id = between[-2].event_id
    for event in after:
        event.event_id += len(between)
        attributes = getattr(event, event.WhichOneof("attributes") or "")
        for field, value in attributes.ListFields():
            if field.name.endswith("_event_id") and value >= scheduled.event_id:
                setattr(attributes, field.name, value + len(between))
    return WorkflowHistory(history.workflow_id, [*before, *between, *after])


def _copy(event: HistoryEvent) -> HistoryEvent:
    copy = HistoryEvent()
    copy.CopyFrom(event)
    return copy
