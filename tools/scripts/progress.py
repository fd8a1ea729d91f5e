"""How far a script has come: its calls, their answers, and its end."""

from pydantic import Field, JsonValue

from countermand.saga.model.types import Frozen, JsonObject

MAX_CALLS = 50
"""Tool calls of one script."""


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
