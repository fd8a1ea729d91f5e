"""A model's script, and how far it has come: its calls, their answers, and its end."""

from typing import Annotated

from pydantic import Field, JsonValue
from pydantic.json_schema import SkipJsonSchema

from countermand.saga.model.types import Frozen, JsonObject

RUN_PLAN_SCRIPT, CONTINUE_SCRIPT, CHECK_ARGUMENTS = "run_plan_script", "continue_script", "check_script_arguments"

MAX_CALLS = 50
"""Tool calls of one script."""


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


class HostCall(Frozen):
    """A tool call that a script makes."""

    tool: str
    args: JsonObject


class AnsweredCall(Frozen):
    """A call with its result; or the reason for its refusal, which the script receives as ``RuntimeError``."""

    call: HostCall
    result: JsonValue = None
    refusal: str = ""


class Continuation(Frozen):
    """A script with the answers to its calls so far."""

    script: str
    answered: tuple[AnsweredCall, ...]


class ScriptProgress(Frozen):
    """Where a script is: it makes ``call`` next, or it failed with ``error``, or it ended with ``output``."""

    call: HostCall | None = None
    error: str = ""
    output: JsonValue = Field(default=None, description="The value of the script's last line.")
    printed: str = ""
