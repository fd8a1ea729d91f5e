"""Runs a model's script: planned without effects, approved once, and then run call by call as steps of the saga.

Say a model writes a script that lists the overdue orders, and refunds each of them.

1. ``ScriptRunner.plan`` runs the script as a dry run. The list is really read, and each refund is simulated.
2. If a refund needs an approval, a person approves the whole plan, once.
3. ``ScriptRunner.execute`` runs the script again. It gets the same list, and each refund becomes a step. The approval
   covers only refunds that match the plan. If the script fails, its steps are undone.

The script's code runs in an activity. That activity gets the answers to the script's calls so far, and returns the
script's next call, or its output.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from pydantic import JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.saga.execution.activity_calls import call_price
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import (
    CHECK_ARGUMENTS,
    CONTINUE_SCRIPT,
    MAX_CALLS,
    AnsweredCall,
    Continuation,
    HostCall,
    PlanScript,
    ScriptProgress,
)
from countermand.saga.model.errors import PolicyRefused, SagaFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.reports import Cause, CauseKind, PlanLine
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.saga.policy.approvals import describe_undo
from countermand.saga.policy.calls import Admitted, Call, Caller, Consent, is_simulated
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.limits import SessionState
from countermand.saga.policy.ownership import id_fields

_TOO_MANY_CALLS = f"it makes more than {MAX_CALLS} calls"


@dataclass
class DryRun:
    """Collects the plan of a dry run: the calls that would have been made."""

    plan: list[PlanLine] = field(default_factory=list)

    @staticmethod
    def skips(call: Call, asks: str | None) -> bool:
        """Whether a dry run simulates a call. It makes only reads that need no approval and use no simulated value.

        ``asks`` is the rule by which the call needs an approval, if any.
        """
        return bool(asks) or call.tool.effect is not Effect.READ or is_simulated(call.args)

    async def simulate(self, guard: Guard, call: Call, asks: str | None) -> JsonValue:
        """Return the result that the model receives instead, and add the call to the plan.

        Reads are only added if they need an approval; ``asks`` is the rule that requires it.
        """
        tool = call.tool
        try:
            price = call.price or await call_price(tool, call.args)
        except ToolRefused:
            # Say the price depends on a simulated result. The plan then shows the call without a price.
            price = None

        # A call in the outbox is made only at the commit, so the saga can still be rolled back after it.
        is_final_at_once = tool.effect is Effect.IRREVERSIBLE and not tool.outbox
        has_pivot = any(line.point_of_no_return for line in self.plan)
        line = PlanLine(
            no=len(self.plan) + 1,
            agent=call.caller.agent or "",
            tool=tool.name,
            args=call.args,
            current=call.current,
            price=price,
            undo=describe_undo(tool),
            asks=asks,
            point_of_no_return=is_final_at_once and not has_pivot,
        )
        if tool.effect is not Effect.READ or line.asks:
            self.plan.append(line)
        return guard.simulate(call, line.no)


class ScriptResult(Frozen):
    """What a script returned and printed."""

    output: JsonValue
    printed: str


@dataclass
class ScriptPlan:
    """The outcome of a script's dry run.

    Attributes:
        calls: The script's calls in order, each with its real or simulated result.
        lines: The plan line of each simulated call, by the call's index in ``calls``.
        consent: The answer to the request for approval of the whole plan.
    """

    script: str
    result: ScriptResult = field(default_factory=lambda: ScriptResult(output=None, printed=""))
    calls: list[AnsweredCall] = field(default_factory=list)
    lines: dict[int, PlanLine] = field(default_factory=dict)
    consent: Consent | None = None

    @property
    def asks(self) -> str | None:
        """The rule by which one of its calls needs an approval, if any."""
        return next((line.asks for line in self.lines.values() if line.asks), None)

    def added_to(self, call: Call) -> Call:
        """The script's call with this plan among its arguments, so that an approval covers both."""
        lines = tuple(line.model_dump(mode="json") for line in self.lines.values())
        args = PlanScript(script=self.script, plan=lines)
        return replace(call, args=args.model_dump(mode="json"))

    def result_of_read(self, number: int, call: HostCall) -> AnsweredCall | None:
        """Return the dry run's result of the same read, if any. The real run reuses it, to do what was approved."""
        if number >= len(self.calls):
            return None
        planned = self.calls[number]
        was_really_made = number not in self.lines and not planned.refusal
        if was_really_made and planned.call == call:
            return planned
        return None

    def consent_to(self, number: int, call: Call) -> Consent | None:
        """Return the plan's approval if it covers this call, with these arguments and this price; otherwise None."""
        line = self.lines.get(number)
        if line is None:
            return None
        is_covered = line.tool == call.tool.name and line.price == call.price and _as_planned(line.args, call.args)
        return self.consent if is_covered else None


@dataclass
class ScriptRunner:
    """Runs a script.

    Attributes:
        dry_run: Receives the plan if the whole saga is a dry run, in which no script has effects; otherwise None.
        described: The only tools that the script may call.
        registered: Gets each step before it runs.
    """

    guard: Guard
    dry_run: DryRun | None
    described: Mapping[str, AnyTool]
    registered: Callable[[Step], None]

    async def execute(self, plan: ScriptPlan, admitted: Admitted) -> ScriptResult:
        """Run the step that records a plan, and then its script.

        That step, ``admitted``, has no effect. It gets the plan's approval, and a failed script is undone back to it.

        Raises:
            ToolRefused: The script was not run; or it failed, and its steps were undone if that was possible.
            SagaFailed: The saga can only be rolled back now.
        """
        await self.guard.run(admitted)
        plan.consent = admitted.consent

        answered: list[AnsweredCall] = []
        progress = await self._continue(plan.script, answered)
        while progress.call is not None and len(answered) < MAX_CALLS:
            running = self._run_call(admitted.call.caller, progress.call, plan, len(answered))
            answered.append(await _answered(progress.call, running))
            progress = await self._continue(plan.script, answered)

        if failure := _failure_of(progress):
            await self._undo_and_raise(admitted, failure)
        return ScriptResult(output=progress.output, printed=progress.printed)

    async def plan(self, call: Call) -> ScriptPlan:
        """Run a script without effects, and return its plan. Reads are really made, so that prices are accurate."""
        script = str(call.args["script"])
        planner = self.guard.for_dry_run()
        # If the whole saga is a dry run, the script's calls join that run's plan.
        outline = self.dry_run or DryRun()
        plan = ScriptPlan(script)

        progress = await self._continue(script, [])
        while progress.call is not None and len(plan.calls) < MAX_CALLS:
            number = len(plan.calls)
            lines_before = len(outline.plan)
            planning = self._plan_call(call.caller, progress.call, planner, outline)
            plan.calls.append(await _answered(progress.call, planning))
            if len(outline.plan) > lines_before:
                plan.lines[number] = outline.plan[-1]
            progress = await self._continue(script, plan.calls)

        failure = _failure_of(progress)
        if failure or self.dry_run is not None:
            # No real run follows. The agent gets this run's error or output, which may contain untrusted text.
            self.guard.seen = self.guard.seen.merged(SessionState(tainted=planner.seen.tainted))
        if failure:
            raise ToolRefused(f"the script was not run, because it would fail: {failure}")
        plan.result = ScriptResult(output=progress.output, printed=progress.printed)
        return plan

    async def _plan_call(self, caller: Caller, request: HostCall, planner: Guard, outline: DryRun) -> JsonValue:
        """Answer one call of a script's dry run: simulate an effect, or really make a read."""
        call = await self._prepare(planner, caller, request)
        asks = planner.judge(call)
        # A read that needs an approval is simulated only if the whole saga is a dry run. Otherwise the plan needs the
        # read's real result, and ``_run_as_step`` refuses the read.
        if outline.skips(call, asks if self.dry_run else None):
            return await outline.simulate(planner, call, asks)
        return await self._run_as_step(planner, call, None)

    async def _run_call(self, caller: Caller, request: HostCall, plan: ScriptPlan, number: int) -> JsonValue:
        """Answer one call of a script's real run. ``number`` is the call's index among the script's calls."""
        call = await self._prepare(self.guard, caller, request)
        read = plan.result_of_read(number, request)
        if read is not None:
            self.guard.remember(call, read.result)
            return read.result
        return await self._run_as_step(self.guard, call, plan.consent_to(number, call))

    async def _run_as_step(self, guard: Guard, call: Call, consent: Consent | None) -> JsonValue:
        """Make a script's call, and return its result. Refuse the call if it needs an approval, and has no consent."""
        rule = guard.judge(call) if consent is None else None
        if rule:
            # A graph can't be interrupted in the middle of its script, so nobody would see the question.
            with guard.recording_refusal(call.tool, call.args, call.caller):
                raise PolicyRefused(rule, "it needs an approval of its own: call it outside a script")
        admitted = guard.admit(call, consent=consent)
        self.registered(admitted.step)
        result = await guard.run(admitted)
        return result.model_dump(mode="json")

    async def _prepare(self, guard: Guard, caller: Caller, call: HostCall) -> Call:
        """Check that a script may make this call, and then let the guard prepare it. Raises ``PolicyRefused``."""
        with guard.recording_refusal(call.tool, call.args, caller):
            if call.tool not in self.described:
                raise PolicyRefused("script", f"a script can't call {call.tool}")
            # The activity returns the valid arguments, or a text that says what is wrong with them.
            args = await self._activity(CHECK_ARGUMENTS, [call, guard.is_dry_run], call.tool)
            if isinstance(args, str):
                raise PolicyRefused("schema", args)
        tool = checking_ids(self.described[call.tool], args, guard.seen.owned)
        return await guard.prepare(tool, args, caller)

    async def _undo_and_raise(self, script: Admitted, error: str) -> None:
        """Undo the steps of a failed script, and raise ``ToolRefused`` to tell the model what remains."""
        try:
            await self.guard.saga.undo_to(script.step.no)
        except ToolRefused as refused:
            raise ToolRefused(f"the script failed: {error}. What it did remains in effect: {refused}") from refused
        raise ToolRefused(f"the script failed, and everything that it did was undone: {error}")

    async def _continue(self, script: str, answered: list[AnsweredCall]) -> ScriptProgress:
        """Run a script, given the answers to its calls so far, up to its next call or its end."""
        given = Continuation(script=script, answered=tuple(answered))
        summary = f"the script continues after {len(answered)} calls"
        return await self._activity(CONTINUE_SCRIPT, [given], summary, ScriptProgress)

    async def _activity(self, name: str, args: list[object], summary: str, result_type: type | None = None) -> Any:  # noqa: ANN401 - of that type
        """Run one of the activities for scripts. If it fails, the saga fails."""
        try:
            return await workflow.execute_activity(
                name,
                args=args,
                result_type=result_type,
                summary=summary,
                start_to_close_timeout=timedelta(seconds=15),
                retry_policy=RetryPolicy(maximum_attempts=3),
            )
        except ActivityError as error:
            cause = Cause(kind=CauseKind.UNKNOWN, message=f"the script could not be run: {error.cause or error}")
            # A cancel of the workflow also ends the activity with an error, and is then the true cause.
            raise SagaFailed(self.guard.saga.cancel_cause() or cause) from error


def _failure_of(progress: ScriptProgress) -> str | None:
    """Why a script that is not continued any more has failed; None if it has reached its end."""
    if progress.error:
        return progress.error
    if progress.call is not None:
        return _TOO_MANY_CALLS
    return None


def checking_ids(tool: AnyTool, args: JsonObject, returned: Iterable[str]) -> AnyTool:
    """Return the tool, set to check the ownership of those ids in ``args`` whose kind occurs in ``returned``.

    A script's tools reach the workflow as descriptions without types, so the guard checks only their ``argument_ids``.
    Say a read has returned ``order/17``. That shows that tools return orders, so an ``order_id`` is now checked too.
    """
    kinds = {id_.partition("/")[0] for id_ in returned}
    if not kinds:
        return tool
    kinds_by_field = {name: kind for name, kind, _ in id_fields(tool, args) if kind in kinds}
    return tool.with_argument_ids(kinds_by_field) if kinds_by_field else tool


async def _answered(call: HostCall, result: Awaitable[JsonValue]) -> AnsweredCall:
    """Await a call's result. Return the call with that result, or with the reason for its refusal."""
    try:
        return AnsweredCall(call=call, result=await result)
    except (ToolRefused, ToolUnavailable) as error:
        return AnsweredCall(call=call, refusal=error.for_model(call.tool))


def _as_planned(planned: JsonValue, actual: JsonValue) -> bool:
    """Whether the actual arguments equal the planned ones. A simulated value in the plan matches anything."""
    match planned, actual:
        case dict(), dict():
            return planned.keys() == actual.keys() and all(_as_planned(planned[name], actual[name]) for name in planned)
        case list(), list():
            return len(planned) == len(actual) and all(map(_as_planned, planned, actual))
        case _:
            return planned == actual or is_simulated(planned)
