"""What a rollback can promise about a tool's call that got no answer, and what would raise that."""

from typing import Literal

from typing_extensions import override

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen

_KEY = "send call.key, find the effect by call.step_key in the undo, and declare Guarantees(idempotent=True)"
_FENCE = "have the provider reject a call after its undo, and declare rejects_late_calls=True"


class Guarantee(Frozen):
    """A tool's guarantee. ``to_raise`` is empty if it is the best for its kind of effect."""

    level: Literal["read", "fenced", "checked", "manual"]
    meaning: str
    to_raise: str = ""

    @override
    def __str__(self) -> str:
        return f"{self.level}: {self.meaning}" + (f". To raise it: {self.to_raise}" if self.to_raise else "")


def guarantee_of(tool: AnyTool) -> Guarantee:
    """The guarantee that follows from what a tool declares."""
    if tool.effect is Effect.READ:
        return Guarantee(level="read", meaning="it has no effect")
    call = f"an unanswered call is {'retried, then' if tool.repeatable else 'not retried, but'}"
    window = f"{tool.late_window.total_seconds():g} s"
    if tool.fenced:
        return Guarantee(level="fenced", meaning=f"{call} undone for good")
    if tool.undo and (tool.undoes_by_key or tool.probe):
        meaning = f"{call} undone if it landed, and checked again after {window}"
        return Guarantee(level="checked", meaning=meaning, to_raise=_FENCE if tool.undoes_by_key else _KEY)
    if tool.probe:
        return Guarantee(level="checked", meaning=f"{call} looked for during {window}; it can't be undone")
    to_raise = f"pass probe=; or {_KEY}" if tool.undo else "pass probe="
    return Guarantee(level="manual", meaning=f"{call} left in doubt, for a person to decide", to_raise=to_raise)
