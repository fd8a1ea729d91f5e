"""A workflow's history, and the news that the workflow has not received yet."""

from temporalio.api.history.v1 import HistoryEvent
from temporalio.bridge.proto.workflow_activation import WorkflowActivationJob

from tests.integration.simulation.clock import now


class History:
    """The events, and the jobs that follow from them: the form in which a workflow receives an event.

    Attributes:
        events: What has happened.
        news: The jobs that no completed workflow task has delivered.
        held: What happened while a workflow task ran. It is added after the task.
    """

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []
        self.news: list[WorkflowActivationJob] = []
        self.held: list[tuple[HistoryEvent, WorkflowActivationJob | None]] = []

    def write(self, event: HistoryEvent, job: WorkflowActivationJob | None = None) -> int:
        """Add an event, and return its id."""
        event.event_id = len(self.events) + 1
        event.event_time.FromDatetime(now())
        self.events.append(event)
        if job is not None:
            self.news.append(job)
        return event.event_id

    def release(self) -> None:
        """Add the events that were held back."""
        held, self.held = self.held, []
        for event, job in held:
            self.write(event, job)
