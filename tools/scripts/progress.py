"""A script's progress: its tool calls, their results, and its output. Importing this needs no interpreter."""

from pydantic import Field, JsonValue

from countermand.saga.model.types import FrozenModel, JsonObject

RUN_PLAN_SCRIPT = "run_plan_script"

MAX_CALLS = 50
"""The maximum number of tool calls in one script."""


class ScriptToolCall(FrozenModel):
    """A tool call that a script makes."""

    tool: str
    args: JsonObject


class CompletedScriptCall(FrozenModel):
    """A call with its result; or the reason for its refusal, which the script receives as ``RuntimeError``."""

    call: ScriptToolCall
    result: JsonValue = None
    refusal: str = ""


class ScriptProgress(FrozenModel):
    """Where a script is: it makes ``call`` next, or it failed with ``error``, or it ended with ``output``."""

    call: ScriptToolCall | None = None
    error: str = ""
    output: JsonValue = Field(default=None, description="The value of the script's last line.")
    printed: str = ""
