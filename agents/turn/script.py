"""Runs a model's script: planned without effects, approved once, and then run call by call as steps of the saga."""

from collections.abc import Awaitable
from dataclasses import dataclass, field, replace
from datetime import timedelta

from langchain_core.messages import ToolCall as ModelCall
from pydantic import BaseModel, JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.agents.guard.admission import Admission, Admitted
from countermand.agents.guard.dry_run import DryRun, PlanLine
from countermand.agents.guard.guard import Guard, Judgement
from countermand.agents.guard.simulated_values import is_simulated
from countermand.agents.team.definition import Agent
from countermand.saga import Cause, CauseKind, Saga, SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, Money
from countermand.tools.builtin.plan_script import Continuation, PlanScript, continue_script, run_plan_script
from countermand.tools.scripts.progress import MAX_CALLS, AnsweredCall, HostCall, ScriptProgress


class ScriptResult(Frozen):
    """What a script returned and printed."""

    output: JsonValue
    printed: str


@dataclass
class _Plan:
    """The calls of a dry run, with the lines of those that have an effect."""

    calls: list[AnsweredCall] = field(default_factory=list)
    lines: dict[int, PlanLine] = field(default_factory=dict)

    def result_of_read(self, number: int, call: HostCall) -> AnsweredCall | None:
        """What the dry run read with the same call: the run uses it again, so that it does what was approved."""
        if number >= len(self.calls) or number in self.lines or self.calls[number].refusal:
            return None
        return self.calls[number] if self.calls[number].call == call else None

    def covers(self, number: int, tool: AnyTool, args: BaseModel, price: Money | None) -> bool:
        """Whether the approved plan has this call, at this price."""
        line = self.lines.get(number)
        if line is None or (line.tool, line.price) != (tool.name, price):
            return False
        return _as_planned(line.args, args.model_dump(mode="json"))


@dataclass
class ScriptRunner:
    """Runs the scripts of one turn.

    Attributes:
        dry_run: Receives the plan if the whole turn is a dry run, in which no script has effects; otherwise None.
    """

    saga: Saga
    guard: Guard
    admission: Admission
    dry_run: DryRun | None

    async def run(self, agent: Agent, call: ModelCall, judged: Judgement, script: str) -> ScriptResult:
        """Plan a script, let a person approve it if one of its calls needs that, and run it.

        Raises:
            ToolRefused: It was not run; or it failed, and everything that it did was undone.
            SagaFailed: The saga can only be rolled back now.
        """
        plan, planned = await self._plan(agent, script)
        if self.dry_run is not None:
            return planned
        args = PlanScript(script=script, plan=tuple(line.model_dump(mode="json") for line in plan.lines.values()))
        asking = next((line.asks for line in plan.lines.values() if line.asks), None)
        if asking is not None and judged.verdict.verdict == "allowed":
            verdict = judged.verdict.model_copy(update={"verdict": "needs_approval", "rule": asking})
            judged = replace(judged, verdict=verdict)
        admitted = self.admission.register(agent, judged, run_plan_script, args)
        if not admitted.is_deferred:
            self.saga.launch(admitted.step)
        await self.admission.finish(agent, call, admitted)
        answered: list[AnsweredCall] = []
        progress = await self._continue(script, answered)
        while progress.call is not None and len(answered) < MAX_CALLS:
            answered.append(await _answered(progress.call, self._run_call(agent, progress.call, plan, len(answered))))
            progress = await self._continue(script, answered)
        if progress.call is not None or progress.error:
            await self._undo(admitted, progress.error or _TOO_MANY)
        return ScriptResult(output=progress.output, printed=progress.printed)

    async def _plan(self, agent: Agent, script: str) -> tuple[_Plan, ScriptResult]:
        """Run a script without effects. What it reads is really read, so that prices are true."""
        planner = replace(self.guard, dry_run=True, verdicts=[], expenses={}, simulated=[])
        admission = replace(self.admission, guard=planner, reservations=[])
        outline, plan = self.dry_run or DryRun(), _Plan()
        progress = await self._continue(script, [])
        while progress.call is not None and len(plan.calls) < MAX_CALLS:
            before = len(outline.plan)
            planning = self._plan_call(agent, progress.call, planner, admission, outline)
            plan.calls.append(await _answered(progress.call, planning))
            if len(outline.plan) > before:
                plan.lines[len(plan.calls) - 1] = outline.plan[-1]
            progress = await self._continue(script, plan.calls)
        self.guard.verdicts += [verdict for verdict in planner.verdicts if verdict.verdict == "refused"]
        if progress.call is not None or progress.error or self.dry_run is not None:
            # The agent now learns what the script has read.
            self.guard.tainted = planner.tainted
        if progress.call is not None or progress.error:
            raise ToolRefused(f"the script was not run, because it would fail: {progress.error or _TOO_MANY}")
        return plan, ScriptResult(output=progress.output, printed=progress.printed)

    async def _plan_call(
        self, agent: Agent, call: HostCall, planner: Guard, admission: Admission, outline: DryRun
    ) -> JsonValue:
        judged, tool, args = await _judge(planner, agent, call)
        asks_nobody = self.dry_run is not None and judged.verdict.verdict == "needs_approval"
        if tool.effect is Effect.READ and not is_simulated(call.args) and not asks_nobody:
            return await self._run_step(agent, call, judged, tool, args, admission=admission)
        simulated = await outline.simulate(tool, args, judged.verdict)
        planner.own_simulated(tool, args, simulated)
        return simulated

    async def _run_call(self, agent: Agent, call: HostCall, plan: _Plan, number: int) -> JsonValue:
        judged, tool, args = await _judge(self.guard, agent, call)
        if (read := plan.result_of_read(number, call)) is not None:
            self.guard.mark_read([tool])
            self.guard.own(tool, read.result)
            return read.result
        if judged.verdict.verdict == "needs_approval" and plan.covers(number, tool, args, judged.price):
            verdict = judged.verdict.model_copy(update={"verdict": "allowed", "rule": f"{judged.verdict.rule}.granted"})
            judged = replace(judged, verdict=verdict)
        return await self._run_step(agent, call, judged, tool, args, admission=self.admission)

    async def _run_step(
        self, agent: Agent, call: HostCall, judged: Judgement, tool: AnyTool, args: BaseModel, *, admission: Admission
    ) -> JsonValue:
        admitted = admission.register(agent, judged, tool, args)
        if not admitted.is_deferred:
            self.saga.launch(admitted.step)
        result = await admission.finish(agent, _as_model_call(call), admitted)
        return result.model_dump(mode="json")

    async def _undo(self, script: Admitted, error: str) -> None:
        """Undo the steps of a failed script. Always raises."""
        try:
            await self.saga.undo_to(script.step.no)
        except ToolRefused as refused:
            raise ToolRefused(f"the script failed: {error}. What it did remains in effect: {refused}") from refused
        raise ToolRefused(f"the script failed, and everything that it did was undone: {error}")

    async def _continue(self, script: str, answered: list[AnsweredCall]) -> ScriptProgress:
        try:
            return await workflow.execute_activity(
                continue_script,
                Continuation(script=script, answered=tuple(answered)),
                summary=f"the script continues after {len(answered)} calls",
                start_to_close_timeout=timedelta(seconds=15),
                retry_policy=RetryPolicy(maximum_attempts=3),
            )
        except ActivityError as error:
            cause = Cause(kind=CauseKind.UNKNOWN, message=f"the script could not be run: {error.cause or error}")
            raise SagaFailed(self.saga.cancel_cause() or cause) from error


_TOO_MANY = f"it makes more than {MAX_CALLS} calls"


async def _judge(guard: Guard, agent: Agent, call: HostCall) -> tuple[Judgement, AnyTool, BaseModel]:
    """The verdict on a call, its tool and its arguments. Raises ``ToolRefused`` if a script may not make it."""
    made = _as_model_call(call)
    over_limit = guard.tools_over_limit(agent, [made])
    judged = await guard.judge(agent, made, calls_in_message=1, over_limit=over_limit, invalid=None)
    if judged.verdict.verdict == "refused":
        raise ToolRefused(judged.verdict.reason)
    if judged.tool is None or judged.args is None or judged.tool is run_plan_script:
        raise ToolRefused(f"not run: a script can't call {judged.verdict.tool}")
    return judged, judged.tool, judged.args


async def _answered(call: HostCall, result: Awaitable[JsonValue]) -> AnsweredCall:
    """The call with its result, or with the reason for its refusal."""
    try:
        return AnsweredCall(call=call, result=await result)
    except (ToolRefused, ToolUnavailable) as error:
        return AnsweredCall(call=call, refusal=str(error))


def _as_model_call(call: HostCall) -> ModelCall:
    return ModelCall(name=call.tool, args=call.args, id=None, type="tool_call")


def _as_planned(planned: JsonValue, actual: JsonValue) -> bool:
    """Whether arguments are as planned, where the plan has a true value and not a simulated one."""
    match planned, actual:
        case dict(), dict():
            return planned.keys() == actual.keys() and all(_as_planned(planned[name], actual[name]) for name in planned)
        case list(), list():
            return len(planned) == len(actual) and all(map(_as_planned, planned, actual))
        case _:
            return planned == actual or is_simulated(planned)
