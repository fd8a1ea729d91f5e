"""Runs a model's script: planned without effects, approved once, and then run call by call as steps of the saga."""

from collections.abc import Awaitable
from dataclasses import dataclass, field, replace
from datetime import timedelta

from pydantic import JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.agents.team.builtin_tools import BUILTINS
from countermand.agents.turn.dry_run import DryRun, PlanLine
from countermand.saga.model.errors import PolicyRefused, SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.reports import Cause, CauseKind
from countermand.saga.model.types import Effect, Frozen
from countermand.saga.policy.calls import Admitted, Call, Caller, Consent
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.session import SessionState
from countermand.saga.policy.simulated_values import is_simulated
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
    consent: Consent | None = None

    def result_of_read(self, number: int, call: HostCall) -> AnsweredCall | None:
        """What the dry run read with the same call: the run uses it again, so that it does what was approved."""
        if number >= len(self.calls) or number in self.lines or self.calls[number].refusal:
            return None
        return self.calls[number] if self.calls[number].call == call else None

    def consent_to(self, number: int, call: Call) -> Consent | None:
        """The approval of the plan, if it has one and contains this call at this price."""
        line = self.lines.get(number)
        if line is None or (line.tool, line.price) != (call.tool.name, call.price):
            return None
        return self.consent if _as_planned(line.args, call.args) else None


@dataclass
class ScriptRunner:
    """Runs the scripts of one turn.

    Attributes:
        dry_run: Receives the plan if the whole turn is a dry run, in which no script has effects; otherwise None.
    """

    guard: Guard
    dry_run: DryRun | None

    async def run(self, call: Call) -> ScriptResult:
        """Plan a script, let a person approve it if one of its calls needs that, and run it.

        Raises:
            ToolRefused: It was not run; or it failed, and everything that it did was undone.
            SagaFailed: The saga can only be rolled back now.
        """
        script = PlanScript.model_validate(call.args).script
        plan, planned = await self._plan(call.caller, script)
        if self.dry_run is not None:
            return planned
        args = PlanScript(script=script, plan=tuple(line.model_dump(mode="json") for line in plan.lines.values()))
        asks = next((line.asks for line in plan.lines.values() if line.asks), None)
        admitted = self.guard.admit(replace(call, args=args.model_dump(mode="json")), ask=asks)
        await self.guard.run(admitted)
        plan.consent = admitted.consent
        answered: list[AnsweredCall] = []
        progress = await self._continue(script, answered)
        while progress.call is not None and len(answered) < MAX_CALLS:
            running = self._run_call(call.caller, progress.call, plan, len(answered))
            answered.append(await _answered(progress.call, running))
            progress = await self._continue(script, answered)
        if progress.call is not None or progress.error:
            await self._undo(admitted, progress.error or _TOO_MANY)
        return ScriptResult(output=progress.output, printed=progress.printed)

    async def _plan(self, caller: Caller, script: str) -> tuple[_Plan, ScriptResult]:
        """Run a script without effects. What it reads is really read, so that prices are true."""
        planner, outline, plan = self.guard.for_dry_run(), self.dry_run or DryRun(), _Plan()
        progress = await self._continue(script, [])
        while progress.call is not None and len(plan.calls) < MAX_CALLS:
            before = len(outline.plan)
            plan.calls.append(await _answered(progress.call, self._plan_call(caller, progress.call, planner, outline)))
            if len(outline.plan) > before:
                plan.lines[len(plan.calls) - 1] = outline.plan[-1]
            progress = await self._continue(script, plan.calls)
        if progress.call is not None or progress.error or self.dry_run is not None:
            # The agent now learns what the script has read.
            self.guard.seen = self.guard.seen.merged(SessionState(tainted=planner.seen.tainted))
        if progress.call is not None or progress.error:
            raise ToolRefused(f"the script was not run, because it would fail: {progress.error or _TOO_MANY}")
        return plan, ScriptResult(output=progress.output, printed=progress.printed)

    async def _plan_call(self, caller: Caller, request: HostCall, planner: Guard, outline: DryRun) -> JsonValue:
        call = await _prepare(planner, caller, request)
        asks = planner.judge(call)
        if call.tool.effect is not Effect.READ or is_simulated(call.args) or (asks and self.dry_run is not None):
            return await outline.simulate(planner, call, asks)
        return (await planner.run(planner.admit(call))).model_dump(mode="json")

    async def _run_call(self, caller: Caller, request: HostCall, plan: _Plan, number: int) -> JsonValue:
        call = await _prepare(self.guard, caller, request)
        if (read := plan.result_of_read(number, request)) is not None:
            self.guard.remember(call, read.result)
            return read.result
        admitted = self.guard.admit(call, consent=plan.consent_to(number, call))
        return (await self.guard.run(admitted)).model_dump(mode="json")

    async def _undo(self, script: Admitted, error: str) -> None:
        """Undo the steps of a failed script. Always raises."""
        try:
            await self.guard.saga.undo_to(script.step.no)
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
            raise SagaFailed(self.guard.saga.cancel_cause() or cause) from error


_TOO_MANY = f"it makes more than {MAX_CALLS} calls"


async def _prepare(guard: Guard, caller: Caller, call: HostCall) -> Call:
    if call.tool in {*BUILTINS, run_plan_script.name}:
        with guard.recording_refusal(call.tool, call.args, caller):
            raise PolicyRefused("script", f"a script can't call {call.tool}")
    return await guard.prepare(call.tool, call.args, caller)


async def _answered(call: HostCall, result: Awaitable[JsonValue]) -> AnsweredCall:
    """The call with its result, or with the reason for its refusal."""
    try:
        return AnsweredCall(call=call, result=await result)
    except (ToolRefused, ToolUnavailable) as error:
        return AnsweredCall(call=call, refusal=error.for_model(call.tool))


def _as_planned(planned: JsonValue, actual: JsonValue) -> bool:
    """Whether arguments are as planned, where the plan has a true value and not a simulated one."""
    match planned, actual:
        case dict(), dict():
            return planned.keys() == actual.keys() and all(_as_planned(planned[name], actual[name]) for name in planned)
        case list(), list():
            return len(planned) == len(actual) and all(map(_as_planned, planned, actual))
        case _:
            return planned == actual or is_simulated(planned)
