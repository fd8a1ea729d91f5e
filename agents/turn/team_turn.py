"""The saga's side of a team's turn: it takes the calls of one model message at a time, and keeps their results.

``ToolNode`` starts each call by itself. A team checks all calls of a message before the first one runs, and skips those
that depend on a refused one, so its graph sends them together.
"""

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from langchain_core.messages import ToolCall, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel, Field
from temporalio import workflow

from countermand.agents.context.messages import Message, refusal_message, result_message
from countermand.agents.models.answers import InvalidCall
from countermand.agents.team.definition import (
    TRANSFER,
    Abort,
    Agent,
    HandedOver,
    KeepOpen,
    Transfer,
    UndoTo,
    as_caller,
    builtin_args,
)
from countermand.agents.turn.messages import TurnInput
from countermand.saga.driven.messages import ClientNumber, WithDecisions
from countermand.saga.model.errors import PolicyRefused, SagaFailed, ToolError, ToolRefused
from countermand.saga.model.locks import ALREADY_DONE
from countermand.saga.model.reports import Cause, CauseKind, SagaState
from countermand.saga.model.sizes import HISTORY_BYTES
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import Effect, Frozen
from countermand.saga.policy.calls import Admitted, Call, parse_arguments
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.limits import too_many_calls
from countermand.saga.policy.ownership import used_ids
from countermand.saga.policy.script import DryRun, ScriptRunner
from countermand.tools.builtin.plan_script import run_plan_script

RUN_CALLS = "countermand.run_calls"

MAX_REFUSALS = 6
"""How many messages with refused calls end a turn."""

MAX_CALLS = 16
"""How many calls a message may contain; if it has more, none of them is run."""

_COMMITTED = "this transaction is committed; the next turn starts a new one"

_Action = Admitted | Call | ToolMessage | BaseModel
"""What a call results in: a step, a script, an answer (a refusal or a simulation), or a built-in tool's arguments."""


class Calls(WithDecisions):
    """The calls of a model's message.

    Attributes:
        no: The message's index among the turn's messages with calls. A resent message gets its original results.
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
    """Runs the tool calls of one team turn, in the saga's main task, so that they stop before a rollback starts."""

    def __init__(self, turn: TurnInput, guard: Guard, dry_run: DryRun | None) -> None:
        self._turn, self._guard, self._dry_run = turn, guard, dry_run
        self._open_for, self._refusals = turn.team.keep_open, 0
        self._sent: list[Calls] = []
        self._results: list[Results] = []
        served = served_tools()
        guard.follows_values = any(
            served[name].trust.sensitive is not None for name in turn.team.tools if name in served
        )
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
        """Queue a message's calls, unless it was resent. Raises ``SagaFailed`` on a conflict with earlier ones."""
        if message.no == len(self._sent) and not self.has_calls:
            self._sent.append(message)
        elif message.no >= len(self._sent) or self._sent[message.no].calls != message.calls:
            why = "the turn has lost its checkpoints: give all workers the same database"
            raise SagaFailed(Cause(kind=CauseKind.NOT_COMMITTED, message=why))

    def results_of(self, message: Calls) -> Results | None:
        """Return the results of a message's calls, or None while they are running."""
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


# The tool calls of one model message: all are checked and numbered before the first one runs.


@dataclass
class MessageCalls:
    """Runs the calls of one message.

    Attributes:
        invalid: Why calls can't be run, by their ids.
        dry_run: Receives the calls with effects if the turn is a dry run; otherwise None.
        keep_open: Keeps the saga open for an agent, or raises ``ToolRefused``.
    """

    guard: Guard
    agent: Agent
    calls: Sequence[ModelCall]
    invalid: Mapping[str, InvalidCall]
    dry_run: DryRun | None
    keep_open: Callable[[Agent], None]

    def __post_init__(self) -> None:
        self._next_agent = self.agent.name
        names = [call["name"] for call in self.calls]
        # Where a message exceeds the agent's limit for a tool, any of these calls may be unintended: none is run.
        self._exceeded = {
            tool: limit.count
            for tool, limit in self.agent.limits.items()
            if limit.count is not None
            and len(self.guard.spending.steps(tool, self.agent.name)) + names.count(tool) > limit.count
        }

    async def run(self) -> tuple[list[ToolMessage], str]:
        """Return the results, and the agent that continues. Raises ``SagaFailed``."""
        results: list[ToolMessage] = []
        for group in _in_groups([(call, await self._check(call)) for call in self.calls]):
            actions = [(call, self._unless_skipped(call, action, results)) for call, action in group]
            results += await asyncio.gather(*(self._answer(call, action) for call, action in actions))
        return results, self._next_agent

    def _unless_skipped(self, call: ModelCall, action: _Action, results: list[ToolMessage]) -> _Action:
        if not (why := self._why_skipped(action, results)):
            return action
        if isinstance(action, Admitted):
            action.refuse(f"not run, since {why}")
        return refusal_message(call, f"not run, since {why}")

    def _why_skipped(self, action: _Action, results: list[ToolMessage]) -> str:
        if results and self.guard.saga.state is SagaState.COMMITTED:
            return _COMMITTED
        for call, result in zip(self.calls, results, strict=False):
            if result.status == "error" and _depends_on(action, call):
                return f"it depends on {call['name']}, which was refused"
        return "" if self._next_agent == self.agent.name else f"the conversation was handed over to {self._next_agent}"

    async def _check(self, request: ModelCall) -> _Action:
        name, args, caller = request["name"], request["args"], as_caller(self.agent)
        try:
            with self.guard.recording_refusal(name, args, caller):
                self._check_form(request)
                if name not in self.agent.tools and (model := builtin_args(name, self.agent)):
                    parsed = parse_arguments(model, args)
                    self.guard.allow_builtin(name, args, caller)
                    return parsed
            call = await self.guard.prepare(name, args, caller)
            if name == run_plan_script.name:
                # It becomes a step once its plan is known.
                return call
            if self.dry_run is not None:
                asks = self.guard.judge(call)
                if self.dry_run.skips(call, asks):
                    result = await self.dry_run.simulate(self.guard, call, asks)
                    return ToolMessage(json.dumps(result), tool_call_id=request["id"] or "", name=name)
            return self.guard.admit(call)
        except PolicyRefused as refusal:
            return refusal_message(request, f"{refusal}{self._advice(name) if refusal.rule == 'schema' else ''}")

    def _advice(self, name: str) -> str:
        """Return a hint to retry with valid arguments. Without it, a small model gives up after the error."""
        model = served_tools()[name].args if name in self.agent.tools else builtin_args(name, self.agent)
        required = ", ".join(model.model_json_schema().get("required", ())) if model else ""
        return f". Next, call {name} again, with {required or 'corrected arguments'}."

    def _check_form(self, call: ModelCall) -> None:
        """Raise ``PolicyRefused`` if the call is malformed, follows the commit, or its message breaks a limit."""
        if len(self.calls) > MAX_CALLS:
            raise PolicyRefused("bound", f"a message may contain at most {MAX_CALLS} calls; make fewer")
        if invalid := self.invalid.get(call["id"] or ""):
            raise PolicyRefused(invalid.rule, invalid.reason)
        if call["name"] == run_plan_script.name and len(self.calls) > 1:
            raise PolicyRefused("script", "a script's steps run in sequence: call it alone in a message")
        if self.guard.saga.state is SagaState.COMMITTED:
            raise PolicyRefused("committed", _COMMITTED)
        if call["name"] in self._exceeded:
            raise too_many_calls(call["name"], self._exceeded[call["name"]])

    async def _answer(self, call: ModelCall, action: _Action) -> ToolMessage:
        try:
            match action:
                case ToolMessage():
                    return action
                case Admitted():
                    message = result_message(call, await self.guard.run(action))
                    if action.step.repeated:
                        message.content = message.text + ALREADY_DONE
                    return message
                case Call():
                    return result_message(call, await ScriptRunner(self.guard, self.dry_run).run(action))
                case Transfer():
                    self._next_agent = call["name"].removeprefix(TRANSFER)
                    return result_message(call, HandedOver(agent=self._next_agent))
                case Abort(reason=reason):
                    raise SagaFailed(Cause(kind=CauseKind.ABORTED, message=reason))
                case KeepOpen():
                    self.keep_open(self.agent)
                case UndoTo(step_no=step_no):
                    await self.guard.saga.undo_to(step_no)
                case _:
                    with self.guard.recording_refusal(call["name"], call["args"], as_caller(self.agent)):
                        await self.guard.commit()
        except ToolError as error:
            return refusal_message(call, error.for_model(call["name"]))
        return result_message(call, self.guard.report())


def _depends_on(action: _Action, refused: ModelCall) -> bool:
    """Return whether to skip ``action`` because it may depend on an earlier, refused call of the same message."""
    if not isinstance(action, Admitted):
        # A commit or a handover relies on everything before it.
        return not isinstance(action, ToolMessage)
    tool, other = action.call.tool, served_tools().get(refused["name"])
    if tool.effect is Effect.IRREVERSIBLE or refused["name"] in {*tool.execution.after, tool.paid_by}:
        return True
    if tool.effect is Effect.READ:
        return False
    if other is None or not refused["args"]:
        # What the refused call was about is unknown.
        return True
    # The same subject. One shared id is not enough: two orders can be paid with the same card.
    own, others = {*used_ids(tool, action.call.args)}, {*used_ids(other, refused["args"])}
    return bool(own and others) and (own <= others or others <= own)


def _in_groups(checked: list[tuple[ModelCall, _Action]]) -> list[list[tuple[ModelCall, _Action]]]:
    """The calls in order, grouped where the tools allow consecutive calls to run in parallel."""
    groups: list[list[tuple[ModelCall, _Action]]] = []
    for call, action in checked:
        if groups and all(_may_overlap(earlier, action) for _, earlier in groups[-1]):
            groups[-1].append((call, action))
        else:
            groups.append([(call, action)])
    return groups


def _may_overlap(earlier: _Action, later: _Action) -> bool:
    if not (isinstance(earlier, Admitted) and isinstance(later, Admitted)):
        return False
    first, second = earlier.step.tool, later.step.tool
    return first.execution.parallel and second.execution.parallel and first.name not in second.execution.after
