"""``run_plan_script``: a model's script, whose tool calls are steps of its saga.

The saga runs it (``saga/policy/script.py``): first as a dry run with made-up results, whose calls are the *plan*, and
then for real. The tool here runs nothing, and so is a read. Its step records the script with its plan, and an approval
covers both.
"""

import asyncio

from temporalio import activity

from countermand._imports import needs_extra
from countermand.saga.model.activity_inputs import (
    CHECK_ARGUMENTS,
    CONTINUE_SCRIPT,
    Continuation,
    HostCall,
    PlanScript,
    ScriptProgress,
)
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import Frozen, JsonObject, StepContext
from countermand.saga.policy.calls import parse_arguments, stored_arguments
from countermand.tools.decorator import read_only


class ScriptStarted(Frozen):
    """The saga runs the script now; its calls are the steps that follow."""

    planned_steps: int


@read_only().define
async def run_plan_script(_call: StepContext, args: PlanScript) -> ScriptStarted:
    """Run a Python script that calls your tools, as steps of this transaction.

    All of it is planned first, without effects. If it fails, everything that it did is undone. Use it for many calls
    that depend on each other; don't call other tools in the same message.
    """
    # The result must not contain text from the script: an agent owns every id that appears in a result.
    return ScriptStarted(planned_steps=len(args.plan))


@activity.defn(name=CONTINUE_SCRIPT)
async def continue_script(given: Continuation) -> ScriptProgress:
    """Replay a script with the recorded answers, up to its next tool call or its end."""
    # The interpreter is loaded only here, since clients and workflows import this module too.
    with needs_extra("scripts", "run_plan_script"):
        from countermand.tools.scripts.interpreter import run_to_next_call  # noqa: PLC0415

    return await asyncio.to_thread(run_to_next_call, given.script, given.answered)


@activity.defn(name=CHECK_ARGUMENTS)
async def check_arguments(call: HostCall, planning: bool) -> JsonObject | str:
    """Validate a call's arguments for a saga without the tool's schema. Return their stored form, or an error text.

    While the saga is ``planning``, an argument may be the made-up result of an earlier call, which need not be valid.
    """
    try:
        tool = served_tools().named(call.tool)
        arguments = parse_arguments(tool.args, call.args, dry_run=planning)
        return stored_arguments(arguments)
    except PolicyRefused as refusal:
        return str(refusal).removeprefix("not run: ")
