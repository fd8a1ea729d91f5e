"""What the server keeps of a workflow: its events, the news that it has not received yet, and its turns."""

from collections.abc import Sequence
from dataclasses import dataclass

from temporalio.api.history.v1 import HistoryEvent
from temporalio.bridge.proto.workflow_activation import NotifyHasPatch, WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import WorkflowCommand

from tests.support.temporal.clock import now


@dataclass(frozen=True)
class Turn:
    """What a workflow received, and the commands that it returned. ``flags`` name the SDK's behaviours that it used."""

    activation: WorkflowActivation
    commands: Sequence[WorkflowCommand]
    flags: Sequence[int] = ()

    def for_replay(self) -> WorkflowActivation:
        """The activation with which a worker that has not seen this turn repeats it."""
        activation = WorkflowActivation()
        activation.CopyFrom(self.activation)
        activation.is_replaying = True
        activation.available_internal_flags.extend(self.flags)
        for command in self.commands:
            if command.HasField("set_patch_marker"):
                activation.jobs.add(notify_has_patch=NotifyHasPatch(patch_id=command.set_patch_marker.patch_id))
        return activation


@dataclass(frozen=True, eq=False)
class WorkflowTask:
    """A workflow task: what is new, and all earlier turns for a worker that has to replay them."""

    news: Sequence[WorkflowActivationJob]
    history_length: int
    earlier: Sequence[Turn]


class History:
    """The events, and the jobs that follow from them: the form in which a workflow receives an event.

    Attributes:
        events: What has happened.
        news: The jobs that no completed workflow task has delivered.
        held: What happened while a workflow task ran. It is added after the task. An update has no event yet.
    """

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []
        self.news: list[WorkflowActivationJob] = []
        self.held: list[tuple[HistoryEvent | None, WorkflowActivationJob | None]] = []

    def write(self, event: HistoryEvent | None, job: WorkflowActivationJob | None = None) -> int:
        """Add an event and its job, and return the id of the last event."""
        if event is not None:
            event.event_id = len(self.events) + 1
            event.event_time.FromDatetime(now())
            self.events.append(event)
        if job is not None and job.HasField("signal_workflow"):
            job.signal_workflow.originating_event_id = len(self.events)
        if job is not None:
            self.news.append(job)
        return len(self.events)

    def release(self) -> None:
        """Add the events that were held back."""
        held = self.held
        self.held = []
        for event, job in held:
            self.write(event, job)
