"""The start input of a turn. The turn's activities read it from there, so that the history does not repeat it."""

from typing import Annotated

from cachetools import LRUCache
from pydantic import Field
from temporalio import activity

from countermand.agents.context.attachments import Attachments
from countermand.agents.context.withdrawn import Withdrawn
from countermand.agents.team.definition import Team
from countermand.cache.values import ContextRef
from countermand.saga.history.start_input import read_start_input
from countermand.saga.model.masking import Masked
from countermand.saga.model.types import Frozen, JsonObject, Principal, SagaOptions
from countermand.saga.policy.model_budgets import Used
from countermand.saga.policy.session import SessionState

BudgetUsed = Annotated[Used, Field(exclude_if=lambda used: used == Used())]
"""Not serialised without a budget."""


class ThreadState(Frozen):
    """The point in its graph's thread that a conversation has reached: the end of its last turn that stands.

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

    ``session_state`` is what the policy remembers of earlier turns; ``budget_used`` is what their model calls used
    since the session's budget was last extended; ``said`` counts the conversation's messages, also the dropped ones.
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
    budget_used: BudgetUsed = Used()
    thread: InThread = ThreadState()
    said: int = Field(default=0, exclude_if=lambda said: not said)
    options: SagaOptions = SagaOptions()
    relay: Relay | None = Field(default=None, exclude_if=lambda relay: relay is None)
    withdrawn: Withdrawn | None = Field(default=None, exclude_if=lambda withdrawn: withdrawn is None)


_MAX_KEPT = 512
"""With more turns than this at a time, model calls read their turn's history again."""


class TurnInputs:
    """The start inputs of a worker's latest turns, by run id: a turn calls its model many times."""

    def __init__(self) -> None:
        self._kept = LRUCache[tuple[str | None, str | None], TurnInput](_MAX_KEPT)

    async def read(self, relayed_by: str | None = None) -> TurnInput:
        """The start input of the turn that the current activity belongs to."""
        info = activity.info()
        run = (info.workflow_run_id, relayed_by)
        turn = self._kept.get(run)
        if turn is None:
            run_id = None if relayed_by else info.workflow_run_id
            turn = await read_start_input(
                activity.client(), relayed_by or info.workflow_id or "", TurnInput, run_id=run_id
            )
            self._kept[run] = turn
        return turn
