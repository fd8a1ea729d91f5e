"""One turn: the guard checks the agents' calls, the saga runs them as steps, and the agents receive the results."""

from dataclasses import dataclass, field
from datetime import timedelta

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError

from countermand.agents.context.history import Compaction
from countermand.agents.context.messages import Messages, Notice, as_notice
from countermand.agents.models.failures import OVERFLOW
from countermand.agents.models.finish_reasons import FINISH_DESCRIPTIONS, Finish
from countermand.agents.models.normalize import InvalidCall
from countermand.agents.models.usage import Usage
from countermand.agents.team.definition import REMINDER, Agent
from countermand.agents.turn.message_calls import MessageCalls
from countermand.agents.turn.model_budgets import BudgetKeeper
from countermand.agents.turn.request import TurnInput
from countermand.agents.turn.think import TOOL_MISSING, ThinkRequest, think
from countermand.saga.model.errors import SagaFailed, ToolRefused
from countermand.saga.model.reports import Cause, CauseKind, SagaState
from countermand.saga.model.sizes import HISTORY_BYTES
from countermand.saga.policy.dry_run import DryRun
from countermand.saga.policy.guard import Guard

MAX_REFUSALS = 6
"""How many messages with refused calls end a turn."""

COMMITTED_BEFORE = "The task was already complete: the transaction is committed."

MAX_BYTES = 500_000
"""The size limit of a turn's messages as JSON: every model call carries them all, and a payload holds 2 MB."""


@dataclass
class Turn:
    """The state of a turn that is not in the graph: its saga, its guard, and how much of its limits is used."""

    request: TurnInput
    guard: Guard
    thoughts: int = 0
    refusals: int = 0
    reminded: bool = False
    malformed: dict[str, str] = field(default_factory=dict)
    invalid: dict[str, InvalidCall] = field(default_factory=dict)
    finish: Finish = Finish.COMPLETE
    usage: dict[str, Usage] = field(default_factory=dict)
    dry_run: DryRun = field(default_factory=DryRun)
    compaction: Compaction = field(default_factory=Compaction)
    budgets: BudgetKeeper = field(init=False)

    def __post_init__(self) -> None:
        self.saga = self.guard.saga
        self._open_for = self.request.team.keep_open
        self.budgets = BudgetKeeper(self.request.team.model_budgets, self.guard, self.request.budget_used)

    @property
    def left_effects(self) -> bool:
        """Whether an effect of the turn may remain."""
        return any(step.may_be_in_effect for step in self.saga.steps)

    @property
    def open_for(self) -> timedelta | None:
        """How long the saga waits for the next message if the turn ends now; None if it ends with the turn."""
        can_wait = self.request.relay and self.left_effects and not (self.saga.stopping or self.saga.pivoted)
        return self._open_for if can_wait and self.finish is Finish.COMPLETE else None

    def keep_open(self, agent: Agent) -> None:
        """The tool ``keep_open``. Raises ``ToolRefused``."""
        if self.request.relay is None:
            raise ToolRefused("no further message will come: call commit or abort")
        if self.saga.pivoted:
            raise ToolRefused("a step that can't be undone has run: complete the task, and call commit")
        self._open_for = agent.keep_open

    async def think(self, name: str, delta: list[AnyMessage]) -> AIMessage:
        """Let an agent decide what to do next, given the turn's messages after the user's.

        Raises:
            SagaFailed: The model call failed or was cancelled, a limit is reached, a person refused to extend a budget,
                or the worker does not serve all tools of the team.
        """
        self.thoughts += 1
        if self.thoughts > (limit := self.request.team.max_model_calls):
            raise _failure(CauseKind.LIMIT, f"the turn was stopped after {limit} model calls (max_model_calls)")
        if workflow.info().get_current_history_size() > HISTORY_BYTES:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped: its history has over {HISTORY_BYTES:,} bytes")
        if len(Messages.dump_json(delta)) > MAX_BYTES:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped: its messages have over {MAX_BYTES:,} bytes")
        agent = self.request.team.agent(name)
        await self.budgets.admit_call(agent)
        model = agent.model_name or self.request.model
        relayed_by = self.request.relay.turn if self.request.relay else None
        request = ThinkRequest(relayed_by=relayed_by, agent=name, model=model, delta=delta, compaction=self.compaction)
        try:
            thought = await think(request)
        except ActivityError as error:
            if (cancelled := self.saga.cancel_cause()) is not None:
                # The cancel arrived while the model was thinking, and ended its call.
                raise SagaFailed(cancelled) from error
            if isinstance(error.cause, ApplicationError) and error.cause.type == TOOL_MISSING:
                raise _failure(CauseKind.INVALID, error.cause.message) from error
            if isinstance(error.cause, ApplicationError) and error.cause.type == OVERFLOW:
                raise _failure(CauseKind.LIMIT, "the message is too long for the model") from error
            raise _failure(CauseKind.MODEL, f"the model call failed: {error.cause or error}") from error
        self.malformed, self.invalid, self.finish = thought.malformed, thought.invalid, thought.finish
        self.compaction = thought.compaction
        self.usage[request.model] = self.usage.get(request.model, Usage()).plus(thought.usage)
        self.saga.journal.record_decision(name, model=request.model, prompt=thought.prompt, reply=thought.reply)
        await self.budgets.count(request.model, thought.usage)
        if self.finish is Finish.COMPLETE or thought.message.tool_calls or self.saga.state is not SagaState.COMMITTED:
            return thought.message
        return AIMessage(f"{thought.message.text} {COMMITTED_BEFORE}")

    def reminder(self) -> HumanMessage | None:
        """The reminder for a model that ends its turn without committing; None if nothing is left to commit.

        Raises:
            SagaFailed: The model was reminded before, or gave no usable answer.
        """
        if self.saga.state is not SagaState.OPEN or not self.left_effects or self.open_for:
            return None
        if self.finish.final or (self.reminded and self.finish is not Finish.COMPLETE):
            raise _failure(CauseKind.MODEL, f"{FINISH_DESCRIPTIONS[self.finish]} before the task was complete")
        if self.reminded:
            raise _failure(CauseKind.NOT_COMMITTED, "the agent ended its turn without committing what it had done")
        self.reminded = True
        return as_notice(HumanMessage(REMINDER), Notice.REMINDER)

    async def run_calls(self, name: str, message: AIMessage) -> tuple[list[ToolMessage], str]:
        """Run the calls of a model message: all are checked and numbered before the first one runs.

        Returns their results, and the agent that continues.

        Raises:
            SagaFailed: The saga can only be rolled back now.
        """
        agent = self.request.team.agent(name)
        malformed = {
            call_id: InvalidCall(rule="json", reason=f"the arguments are not valid JSON: {why}")
            for call_id, why in self.malformed.items()
        }
        dry_run = self.dry_run if self.request.dry_run else None
        results, name = await MessageCalls(
            self.guard, agent, message.tool_calls, self.invalid | malformed, dry_run, self.keep_open
        ).run()
        # Counted once per message: the model sees all refusals of a message, and can correct them together.
        self.refusals += any(result.status == "error" for result in results)
        if self.refusals >= MAX_REFUSALS:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped after {self.refusals} messages with refused calls")
        return results, name


def _failure(kind: CauseKind, message: str) -> SagaFailed:
    return SagaFailed(Cause(kind=kind, message=message))
