"""A script's progress: its tool calls, their answers, and its result. Importing this needs no interpreter."""

from pydantic import Field, JsonValue

from countermand.saga.model.types import Frozen, JsonObject

RUN_PLAN_SCRIPT = "run_plan_script"

MAX_CALLS = 50
"""The maximum number of tool calls in one script."""


class HostCall(Frozen):
    """A tool call that a script makes."""

    tool: str
    args: JsonObject


class AnsweredCall(Frozen):
    """A call with its result; or the reason for its refusal, which the script receives as ``RuntimeError``."""

    call: HostCall
    result: JsonValue = None
    refusal: str = ""


class ScriptProgress(Frozen):
    """Where a script is: it makes ``call`` next, or it failed with ``error``, or it ended with ``output``."""

    call: HostCall | None = None
    error: str = ""
    output: JsonValue = Field(default=None, description="The value of the script's last line.")
    printed: str = ""
