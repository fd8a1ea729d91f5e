"""``think``: calls a language model from workflow code."""

from datetime import timedelta

from pydantic import Field
from temporalio import workflow
from temporalio.common import RetryPolicy

from countermand.agents.context.history import Compacted, Compaction
from countermand.agents.context.messages import Message
from countermand.agents.models.normalize import Thought
from countermand.agents.team.definition import AgentName
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT
from countermand.saga.model.types import Frozen

THINK = "think"
"""The activity's name."""

TOOL_MISSING = "ToolMissing"
"""The type of the failure if the team uses a tool that the worker does not serve."""


def queue_of_models(task_queue: str) -> str:
    """The task queue for the model calls of another one, if their rate is limited."""
    return f"{task_queue}-models"


class ThinkRequest(Frozen):
    """The agent, its model, and the turn's messages after the user's; all else is in the turn's start input."""

    agent: AgentName
    model: str
    delta: list[Message]
    compaction: Compacted = Compaction()
    relayed_by: str | None = Field(default=None, exclude_if=lambda turn: turn is None)


async def think(request: ThinkRequest) -> Thought:
    """Call the model from workflow code. Raises ``ActivityError``."""
    # By name, so that clients, which import the workflow, load no model's client.
    return await workflow.execute_activity(
        THINK,
        request,
        result_type=Thought,
        summary=f"{request.agent} thinks",
        # Only for an answer that never ends: the activity notices a silent model, and heartbeats a lost worker.
        start_to_close_timeout=timedelta(hours=1),
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=RetryPolicy(maximum_attempts=3),
    )
