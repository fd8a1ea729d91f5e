"""Plan scripts in a client-driven saga: a model writes several calls as one script, which is one call for its client.

A script first has a dry run, which yields its plan. If the plan needs an approval, it is kept until the client sends
the call again. Any process of the application then runs the script's steps, so a script outlives its sender.
"""

from collections.abc import Awaitable, Callable

from countermand.saga.driven.calls import CallState
from countermand.saga.driven.messages import CallRequest, DescribedTool
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.calls import Admitted, Call
from countermand.saga.policy.guard import Guard
from countermand.saga.policy.script import DryRun, ScriptPlan, ScriptRunner


class Scripts:
    """Runs the scripts of a saga.

    Args:
        saga: The saga's executor.
        guard: Its guard.
        dry_run: Set if the whole saga is a dry run. A script then only returns its plan.
        prepare: Checks and prices the call of a request.
        admit: Registers that call as a step, given the rule by which it needs an approval, if any.

    Attributes:
        returned_ids: The ids that the calls of scripts have returned. The client has not seen those calls.
    """

    def __init__(
        self,
        saga: Executor,
        guard: Guard,
        dry_run: DryRun | None,
        *,
        prepare: Callable[[CallRequest], Awaitable[Call]],
        admit: Callable[[CallRequest, Call, str | None], Admitted],
    ) -> None:
        self.returned_ids: set[str] = set()
        self._saga = saga
        self._guard = guard
        self._dry_run = dry_run
        self._prepare = prepare
        self._admit = admit

    async def run(self, request: CallRequest, state: CallState) -> JsonObject:
        """Plan a script, and run it once it is admitted. Raises ``ToolRefused``, also if it needs an approval."""
        if state.half_done is not None:
            # An earlier request has had some of the script's effects, which another run would repeat.
            raise state.half_done
        runner = self._runner_for(request)
        call = await self._prepare(request)
        plan = state.plan
        # A stored plan is of no use if the call has come back with another script, as after an edit by its approver.
        if plan is None or plan.script != call.args["script"]:
            plan = await runner.plan(call)
            if request.approved:
                # The answer was given for another plan: no person has seen this one yet.
                request = request.model_copy(update={"approved": None})
        if self._dry_run is not None:
            return plan.result.model_dump(mode="json")

        # If the plan needs an approval, ``admit`` raises, and the plan stays for the request that brings the answer.
        state.plan = plan
        admitted = self._admit(request, plan.added_to(call), request.details.ask or plan.asks)
        state.plan = None
        return await self._execute(runner, plan, admitted, state)

    def _runner_for(self, request: CallRequest) -> ScriptRunner:
        """A runner for the script of a request, with the tools that the script may call."""

        def detach(step: Step) -> None:
            # The step gets the request's context but not its queue, so that any process can run it.
            step.call = step.call.model_copy(update={"request": request.id, "context": request.details.context})

        tools = {tool.name: tool for tool in map(DescribedTool.as_tool, request.details.script_tools)}
        # For a tool that declares ``sensitive=``, even as (), the guard has to know where each value came from. It
        # has not seen these tools before, and records the origins of results only if some tool needs them.
        if any(tool.trust.sensitive is not None for tool in tools.values()):
            self._guard.follows_values = True
        return ScriptRunner(self._guard, self._dry_run, tools, detach)

    async def _execute(
        self, runner: ScriptRunner, plan: ScriptPlan, admitted: Admitted, state: CallState
    ) -> JsonObject:
        """Make the calls of an admitted script, and note the ids that they return, also if the script fails."""
        owned_before = set(self._guard.seen.owned)
        try:
            result = await runner.execute(plan, admitted)
        except ToolRefused as failure:
            steps_of_script = self._saga.steps[admitted.step.no :]
            if any(step.may_be_in_effect for step in steps_of_script):
                # A repeat would have these effects again.
                state.half_done = failure
            raise
        finally:
            self.returned_ids.update(set(self._guard.seen.owned) - owned_before)
        return result.model_dump(mode="json")
