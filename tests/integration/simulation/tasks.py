"""What the simulated server and its workers exchange."""

from collections.abc import Sequence
from dataclasses import dataclass

from temporalio.bridge.proto.workflow_activation import WorkflowActivation, WorkflowActivationJob
from temporalio.bridge.proto.workflow_commands import WorkflowCommand

RUN_ID = "run-0123abcd"


@dataclass(frozen=True)
class Turn:
    """What a workflow received, and the commands that it returned."""

    activation: WorkflowActivation
    commands: Sequence[WorkflowCommand]


@dataclass(frozen=True, eq=False)
class WorkflowTask:
    """A workflow task: what is new, and all earlier turns for a worker that has to replay them."""

    news: Sequence[WorkflowActivationJob]
    history_length: int
    earlier: Sequence[Turn]
