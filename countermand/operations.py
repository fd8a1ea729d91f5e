"""Public API for operators' programs: the commands ``saga revoke`` and ``saga resolve`` from Python."""

from countermand.saga.audit.chain import Signer
from countermand.saga.execution.residuals import Choice, Decided, Decision
from countermand.saga.model.pending import Completion
from countermand.saga.planned import execute_plan
from countermand.saga.recovery.completions import InvalidCompletion, complete
from countermand.saga.recovery.residuals import decide, settled
from countermand.saga.recovery.revoke import NotRevocable, revocable, revoke

__all__ = [
    "Choice",
    "Completion",
    "Decided",
    "Decision",
    "InvalidCompletion",
    "NotRevocable",
    "Signer",
    "complete",
    "decide",
    "execute_plan",
    "revocable",
    "revoke",
    "settled",
]
