"""``run_plan_script``: a model's script, whose tool calls are steps of its saga.

The turn runs it (``agents/turn/script.py``). This step records the script with its plan, and an approval covers both.
"""

import asyncio
from typing import Annotated

from pydantic import Field
from pydantic.json_schema import SkipJsonSchema
from temporalio import activity

from countermand._extras import needs_extra
from countermand.saga.model.types import Frozen, JsonObject, StepContext
from countermand.tools.decorator import read_only
from countermand.tools.scripts.progress import AnsweredCall, ScriptProgress


class PlanScript(Frozen):
    """A script, and the plan that its dry run made."""

    script: str = Field(
        min_length=1,
        max_length=20_000,
        description=(
            "Python. Your tools are functions: call them with keyword arguments, and they return their results as "
            "dictionaries. A refused call raises RuntimeError. The last line's value is the script's result."
        ),
    )
    plan: Annotated[SkipJsonSchema[tuple[JsonObject, ...]], Field(description="Set by the dry run.")] = ()


class ScriptStarted(Frozen):
    """The turn runs the script now; its calls are the steps that follow."""

    planned_steps: int


@read_only().define
async def run_plan_script(_call: StepContext, args: PlanScript) -> ScriptStarted:
    """Run a Python script that calls your tools, as steps of this transaction.

    All of it is planned first, without effects. If it fails, everything that it did is undone. Use it for many calls
    that depend on each other; don't call other tools in the same message.
    """
    # Nothing of what the script says may be in the result: agents own the ids that results contain.
    return ScriptStarted(planned_steps=len(args.plan))


class Continuation(Frozen):
    """A script with the answers to its calls so far."""

    script: str
    answered: tuple[AnsweredCall, ...]


@activity.defn(name="continue_script")
async def continue_script(given: Continuation) -> ScriptProgress:
    """Run a script up to the call that follows the answered ones."""
    # Loaded here, since clients and workflows import this module too.
    with needs_extra("scripts", "run_plan_script"):
        from countermand.tools.scripts.interpreter import run_to_next_call  # noqa: PLC0415

    return await asyncio.to_thread(run_to_next_call, given.script, given.answered)
