"""The saga's side of a team's turn: it takes the calls of one model message at a time, and keeps their results.

``ToolNode`` starts each call by itself. A team checks all calls of a message before the first one runs, and skips those
that depend on a refused one, so its graph sends them together.
"""

from datetime import timedelta

from langchain_core.messages import ToolCall
from pydantic import Field
from temporalio import workflow

from countermand.agents.context.messages import Message
from countermand.agents.models.normalize import InvalidCall
from countermand.agents.team.definition import Agent
from countermand.agents.turn.message_calls import MessageCalls
from countermand.agents.turn.request import TurnInput
from countermand.saga.driven.messages import ClientNumber, WithDecisions
from countermand.saga.model.errors import SagaFailed, ToolRefused
from countermand.saga.model.reports import Cause, CauseKind, SagaState
from countermand.saga.model.serving import served_tools
from countermand.saga.model.sizes import HISTORY_BYTES
from countermand.saga.model.types import Frozen
from countermand.saga.policy.dry_run import DryRun
from countermand.saga.policy.guard import Guard

RUN_CALLS = "countermand.run_calls"

MAX_REFUSALS = 6
"""How many messages with refused calls end a turn."""


class Calls(WithDecisions):
    """The calls of a model's message.

    Attributes:
        no: Counts the turn's messages with calls from 0. One that is sent again gets its first results.
        invalid: Why calls can't be run, by their ids.
    """

    no: int
    agent: str
    calls: tuple[ToolCall, ...]
    invalid: dict[str, InvalidCall] = Field(default={})
    client: ClientNumber = 0


class Results(Frozen):
    """The results of a message's calls.

    Attributes:
        agent: The agent that continues.
        is_uncommitted: Whether the saga is open, and has effects.
        may_wait: Whether it would then wait for the next message if the turn ended now.
    """

    messages: tuple[Message, ...]
    agent: str
    is_uncommitted: bool
    may_wait: bool
    is_committed: bool = False


class TeamTurn:
    """One turn. Its saga's main task makes the calls, so that a cancel or a failure stops them before the rollback."""

    def __init__(self, turn: TurnInput, guard: Guard, dry_run: DryRun | None) -> None:
        self._turn, self._guard, self._dry_run = turn, guard, dry_run
        self._open_for, self._refusals = turn.team.keep_open, 0
        self._sent: list[Calls] = []
        self._results: list[Results] = []
        served = served_tools()
        guard.follows_values = any(served[name].sensitive is not None for name in turn.team.tools if name in served)
        guard.remember_message(turn.text, with_files=bool(turn.attachments))

    @property
    def has_calls(self) -> bool:
        """Whether a message waits for its results."""
        return len(self._results) < len(self._sent)

    @property
    def is_uncommitted(self) -> bool:
        """Whether the saga is open, and an effect may remain."""
        saga = self._guard.saga
        return saga.state is SagaState.OPEN and any(step.may_be_in_effect for step in saga.steps)

    @property
    def open_for(self) -> timedelta | None:
        """How long the saga waits for the next message if the turn ends now; None if it ends with the turn."""
        saga = self._guard.saga
        can_wait = self._turn.relay and self.is_uncommitted and not (saga.stopping or saga.pivoted)
        return self._open_for if can_wait else None

    def take(self, message: Calls) -> None:
        """Accept a message. Raises ``SagaFailed`` if its model does not know of the turn's earlier calls."""
        if message.no == len(self._sent) and not self.has_calls:
            self._sent.append(message)
        elif message.no >= len(self._sent) or self._sent[message.no].calls != message.calls:
            why = "the turn has lost its checkpoints: give all workers the same database"
            raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=why))

    def results_of(self, message: Calls) -> Results | None:
        """None while its calls are running."""
        return self._results[message.no] if message.no < len(self._results) else None

    async def run_calls(self) -> None:
        """Run the calls of the message that waits. Raises ``SagaFailed``."""
        if workflow.info().get_current_history_size() > HISTORY_BYTES:
            raise _limit(f"the turn was stopped: its history has over {HISTORY_BYTES:,} bytes")
        sent = self._sent[-1]
        agent = self._turn.team.agent(sent.agent)
        calls = MessageCalls(self._guard, agent, sent.calls, sent.invalid, self._dry_run, self._keep_open)
        messages, name = await calls.run()
        # Counted once per message: the model sees all refusals of a message, and can correct them together.
        self._refusals += any(message.status == "error" for message in messages)
        if self._refusals >= MAX_REFUSALS:
            raise _limit(f"the turn was stopped after {self._refusals} messages with refused calls")
        results = Results(
            messages=(*messages,),
            agent=name,
            is_uncommitted=self.is_uncommitted,
            may_wait=bool(self.open_for),
            is_committed=self._guard.saga.state is SagaState.COMMITTED,
        )
        self._results.append(results)

    def _keep_open(self, agent: Agent) -> None:
        if self._turn.relay is None:
            raise ToolRefused("no further message will come: call commit or abort")
        if self._guard.saga.pivoted:
            raise ToolRefused("a step that can't be undone has run: complete the task, and call commit")
        self._open_for = agent.keep_open


def _limit(message: str) -> SagaFailed:
    return SagaFailed(Cause(kind=CauseKind.LIMIT, message=message))
