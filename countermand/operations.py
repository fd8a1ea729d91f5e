"""Public API for operators' programs: the commands ``saga revoke`` and ``saga resolve`` from Python."""

from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.revoke import NotRevocable, revocable, revoke

__all__ = ["Choice", "Decision", "NotRevocable", "decide", "revocable", "revoke"]
