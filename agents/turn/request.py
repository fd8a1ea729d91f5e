"""The start input of a turn."""

from typing import Annotated

from pydantic import Field

from countermand.agents.context.attachments import Attachments
from countermand.agents.context.withdrawn import Withdrawn
from countermand.agents.team.definition import Team
from countermand.cache.values import ContextRef
from countermand.saga.model.masking import Masked
from countermand.saga.model.types import Frozen, JsonObject, Principal, SagaOptions
from countermand.saga.policy.session import SessionState

TOOL_MISSING = "ToolMissing"
"""The type of the error for a team that uses a tool which the worker does not serve."""


class ThreadState(Frozen):
    """The point in its graph's thread that a conversation has reached: the end of its last committed turn.

    Attributes:
        checkpoint: The checkpoint's id; empty before the first turn.
        digest: That of the checkpoint's copy in the cache.
        messages: How many of the conversation's messages the checkpoint has seen.
        values: The graph's output besides its messages, as far as it fits into 100 kB.

    Example::

        structured = turn.thread.values["structured_response"]
    """

    checkpoint: str = ""
    digest: str = ""
    messages: int = 0
    values: JsonObject = Field(default={})


InThread = Annotated[ThreadState, Field(exclude_if=lambda thread: thread == ThreadState())]
"""Not serialised before the first turn."""


class Relay(Frozen):
    """The ids of a turn's own workflow and of its saga, where that may outlive the turn, or ``continues`` already."""

    turn: str
    saga: str
    continues: bool


class TurnInput(Frozen):
    """A user's message, the settings of the turn, and the state of the session that it continues.

    ``session_state`` is what the policy remembers of earlier turns; ``said`` counts the conversation's messages, also
    those that were dropped.
    """

    text: Masked
    attachments: Attachments = ()
    model: str
    team: Team
    session: str | None = None
    principal: Principal = Principal()
    turn: int = Field(default=1, ge=1)
    context: ContextRef | None = None
    confirmed: bool = False
    dry_run: bool = Field(default=False, description="Simulate effects, and return them as a plan.")
    session_state: SessionState = SessionState()
    thread: InThread = ThreadState()
    said: int = Field(default=0, exclude_if=lambda said: not said)
    options: SagaOptions = SagaOptions()
    relay: Relay | None = Field(default=None, exclude_if=lambda relay: relay is None)
    withdrawn: Withdrawn | None = Field(default=None, exclude_if=lambda withdrawn: withdrawn is None)
