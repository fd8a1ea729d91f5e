"""``once_per``: a business action is a tool with the values of some arguments, and has its effect once."""

from typing import Literal

from countermand.saga.model.idempotency_keys import StepKey
from countermand.saga.model.types import Frozen, JsonObject

FIND_ACTION = "countermand.find_action"

ALREADY_DONE = "\n\nThis was already done by an earlier call, and was not repeated."
"""What a model reads after the result."""


class Action(Frozen):
    """What the activity ``FIND_ACTION`` looks for.

    Attributes:
        values: A digest of the values of the tool's ``once_per``.
        claim: The key of the step that makes the call if the action is free; None only asks.
    """

    tool: str
    tenant: str
    values: str
    claim: StepKey | None = None


class Earlier(Frozen):
    """What is known of an action. It never names the saga that did it, which may be another user's.

    Attributes:
        name: The action's name, which is also that of its lock.
        state: ``free``: it has no effect. ``done``: it has, with ``result``. ``undecided``: its saga has not ended.
            ``in_doubt``: its saga has ended, and has left an effect, or may have, whose result is not known.
    """

    name: str
    state: Literal["free", "done", "undecided", "in_doubt"]
    result: JsonObject | None = None
