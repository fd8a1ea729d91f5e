"""One turn: the guard checks the agents' calls, the saga runs them as steps, and the agents receive the results."""

import asyncio
import json
from dataclasses import dataclass, field

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage
from langchain_core.messages import ToolCall as ModelCall
from temporalio.exceptions import ActivityError, ApplicationError

from countermand.agents.context.messages import Messages, Notice, as_notice, refusal_message, result_message
from countermand.agents.guard.admission import Admission, Admitted
from countermand.agents.guard.dry_run import DryRun
from countermand.agents.guard.guard import Guard, Judgement
from countermand.agents.guard.simulated_values import is_simulated
from countermand.agents.models.finish_reasons import FINISH_DESCRIPTIONS, Finish
from countermand.agents.models.normalize import InvalidCall
from countermand.agents.models.usage import Usage
from countermand.agents.team.builtin_tools import TRANSFER, Abort, HandedOver, Transfer, UndoTo
from countermand.agents.team.definition import REMINDER, Agent
from countermand.agents.turn.model_budgets import BudgetKeeper
from countermand.agents.turn.request import TurnInput
from countermand.agents.turn.script import ScriptRunner
from countermand.agents.turn.think import TOOL_MISSING, ThinkRequest, think
from countermand.saga import Cause, CauseKind, Saga, SagaFailed, SagaState, ToolRefused, ToolUnavailable
from countermand.saga.execution.step import Step
from countermand.saga.model.types import Effect
from countermand.tools.builtin.plan_script import PlanScript, run_plan_script

MAX_THOUGHTS = 40
MAX_REFUSALS = 6
"""The limits of a turn: model calls, and messages with refused calls."""

COMMITTED_BEFORE = "The order was already complete: the transaction is committed."

MAX_BYTES = 500_000
"""The size limit of a turn's messages as JSON: every model call carries them all, and a payload holds 2 MB."""


@dataclass
class PlannedCall:
    """A checked call: refused, simulated in a dry run, or ready to run."""

    call: ModelCall
    judged: Judgement
    admitted: Admitted | None = None
    simulated: str | None = None

    @property
    def step(self) -> Step | None:
        """The call's step, if it has one."""
        return self.admitted.step if self.admitted else None


@dataclass
class Turn:
    """The state of a turn that is not in the graph: its saga, its guard, and how much of its limits is used."""

    request: TurnInput
    saga: Saga
    thoughts: int = 0
    refusals: int = 0
    reminded: bool = False
    malformed: dict[str, str] = field(default_factory=dict)
    unfit: dict[str, InvalidCall] = field(default_factory=dict)
    finish: Finish = Finish.COMPLETE
    usage: dict[str, Usage] = field(default_factory=dict)
    dry_run: DryRun = field(default_factory=DryRun)
    guard: Guard = field(init=False)
    budgets: BudgetKeeper = field(init=False)

    def __post_init__(self) -> None:
        request = self.request
        self.guard = Guard(
            request.team, self.saga, request.spent, request.tainted, dry_run=request.dry_run, owned=request.owned
        )
        self._admission = Admission(request.team, self.saga, self.guard, request.tenant, request.by)
        self.budgets = BudgetKeeper(request.team.model_budgets, self.saga, self._admission, request.budget_used)
        self._scripts = ScriptRunner(
            self.saga, self.guard, self._admission, dry_run=self.dry_run if request.dry_run else None
        )

    @property
    def left_effects(self) -> bool:
        """Whether an effect of the turn may remain."""
        return any(step.may_be_in_effect for step in self.saga.steps)

    async def think(self, name: str, delta: list[AnyMessage]) -> AIMessage:
        """Let an agent decide what to do next, given the turn's messages after the customer's.

        Raises:
            SagaFailed: The model call failed or was cancelled, a limit is reached, a person refused to extend a budget,
                or the worker does not serve all tools of the team.
        """
        self.thoughts += 1
        if self.thoughts > MAX_THOUGHTS:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped after {MAX_THOUGHTS} model calls")
        if len(Messages.dump_json(delta)) > MAX_BYTES:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped: its messages have over {MAX_BYTES:,} bytes")
        agent = self.request.team.agent(name)
        await self.budgets.admit_call(agent)
        request = ThinkRequest(agent=name, model=agent.model or self.request.model, delta=delta)
        try:
            thought = await think(request, task_queue=self.request.model_queue)
        except ActivityError as error:
            if (cancelled := self.saga.cancel_cause()) is not None:
                # The cancel arrived while the model was thinking, and ended its call.
                raise SagaFailed(cancelled) from error
            if isinstance(error.cause, ApplicationError) and error.cause.type == TOOL_MISSING:
                raise _failure(CauseKind.INVALID, error.cause.message) from error
            raise _failure(CauseKind.MODEL, f"the model call failed: {error.cause or error}") from error
        self.malformed, self.unfit, self.finish = thought.malformed, thought.unfit, thought.finish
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
        if self.saga.state is not SagaState.OPEN or not self.left_effects:
            return None
        if self.finish.final or (self.reminded and self.finish is not Finish.COMPLETE):
            raise _failure(CauseKind.MODEL, f"{FINISH_DESCRIPTIONS[self.finish]} before the order was complete")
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
        calls = message.tool_calls
        over_limit = self.guard.tools_over_limit(agent, calls)
        planned = [
            await self._plan_call(agent, call, calls_in_message=len(calls), over_limit=over_limit) for call in calls
        ]
        results: list[ToolMessage] = []
        for group in _group_calls(planned):
            if self.saga.state is SagaState.COMMITTED:
                results += [_skip(one, "the transaction is committed; the next turn starts a new one") for one in group]
            elif any(result.status == "error" for result in results):
                results += [_skip(one, "an earlier call of the same message was refused") for one in group]
            elif name != agent.name:
                results += [_skip(one, f"the conversation was handed over to {name}") for one in group]
            else:
                results += await self._run_group(agent, group)
                name = next((_next_agent(one, name) for one in group), name)
        # Counted once per message: the model sees all refusals of a message, and can correct them together.
        self.refusals += any(one.status == "error" for one in results)
        if self.refusals >= MAX_REFUSALS:
            raise _failure(CauseKind.LIMIT, f"the turn was stopped after {self.refusals} messages with refused calls")
        return results, name

    async def _plan_call(
        self, agent: Agent, call: ModelCall, *, calls_in_message: int, over_limit: frozenset[str]
    ) -> PlannedCall:
        """Check a call, and register it if it is a step."""
        judged = await self.guard.judge(
            agent,
            call,
            calls_in_message=calls_in_message,
            over_limit=over_limit,
            invalid=self._invalid_call(call, calls_in_message),
        )
        if judged.verdict.verdict == "refused" or judged.tool is None or judged.args is None:
            return PlannedCall(call, judged)
        if judged.tool is run_plan_script:
            # It becomes a step once its plan is known.
            return PlannedCall(call, judged)
        if self.request.dry_run and (judged.tool.effect is not Effect.READ or _is_not_read(call, judged)):
            simulated = await self.dry_run.simulate(judged.tool, judged.args, judged.verdict)
            self.guard.own_simulated(judged.tool, judged.args, simulated)
            return PlannedCall(call, judged, simulated=json.dumps(simulated))
        return PlannedCall(call, judged, self._admission.register(agent, judged, judged.tool, judged.args))

    def _invalid_call(self, call: ModelCall, calls_in_message: int) -> InvalidCall | None:
        call_id = call["id"] or ""
        if why := self.malformed.get(call_id):
            return InvalidCall(rule="json", reason=f"the arguments are not valid JSON: {why}")
        if call["name"] == run_plan_script.name and calls_in_message > 1:
            return InvalidCall(rule="script", reason="a script's steps need their order: call it alone in a message")
        return self.unfit.get(call_id)

    async def _run_group(self, agent: Agent, group: list[PlannedCall]) -> list[ToolMessage]:
        for one in group:
            if one.admitted is not None and not one.admitted.is_deferred:
                self.saga.launch(one.admitted.step)
        return list(await asyncio.gather(*(self._finish(agent, one) for one in group)))

    async def _finish(self, agent: Agent, one: PlannedCall) -> ToolMessage:
        if one.judged.verdict.verdict == "refused":
            return refusal_message(one.call, one.judged.verdict.reason)
        try:
            if one.simulated is not None:
                return ToolMessage(one.simulated, tool_call_id=one.call["id"] or "", name=one.call["name"])
            if one.admitted is None:
                return await self._run_builtin(agent, one)
            return result_message(one.call, await self._admission.finish(agent, one.call, one.admitted))
        except (ToolRefused, ToolUnavailable) as error:
            return refusal_message(one.call, str(error))

    async def _run_builtin(self, agent: Agent, one: PlannedCall) -> ToolMessage:
        match one.judged.args:
            case Abort(reason=reason):
                raise _failure(CauseKind.ABORTED, reason)
            case UndoTo(step_no=step_no):
                await self.saga.undo_to(step_no)
            case Transfer():
                return result_message(one.call, HandedOver(agent=_next_agent(one, "")))
            case PlanScript(script=script):
                return result_message(one.call, await self._scripts.run(agent, one.call, one.judged, script))
            case _:
                await self.saga.commit()
        return result_message(one.call, self.saga.report())


def _is_not_read(call: ModelCall, judged: Judgement) -> bool:
    """Whether a dry run simulates a read: what it reads would not exist yet, or a person would have to approve it."""
    asks = judged.verdict.verdict == "needs_approval"
    return is_simulated(call["args"]) or asks


def _next_agent(one: PlannedCall, name: str) -> str:
    """The agent that a call hands over to; ``name`` if it doesn't hand over."""
    is_transfer = isinstance(one.judged.args, Transfer) and one.judged.tool is None
    return one.call["name"].removeprefix(TRANSFER) if is_transfer else name


def _skip(one: PlannedCall, why: str) -> ToolMessage:
    reason = f"not run, since {why}"
    if one.admitted is not None:
        one.admitted.refuse(reason)
    return refusal_message(one.call, reason)


def _group_calls(planned: list[PlannedCall]) -> list[list[PlannedCall]]:
    """The calls in order, grouped where the tools allow consecutive calls to run in parallel."""
    groups: list[list[PlannedCall]] = []
    for one in planned:
        if groups and _is_parallel(one) and _is_parallel(groups[-1][0]) and not _depends_on(one, groups[-1]):
            groups[-1].append(one)
        else:
            groups.append([one])
    return groups


def _is_parallel(one: PlannedCall) -> bool:
    return one.step is not None and one.step.tool.parallel


def _depends_on(one: PlannedCall, group: list[PlannedCall]) -> bool:
    after = one.step.tool.after if one.step is not None else ()
    return any(other.call["name"] in after for other in group)


def _failure(kind: CauseKind, message: str) -> SagaFailed:
    return SagaFailed(Cause(kind=kind, message=message))
