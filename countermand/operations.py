"""Public API for operators' programs: ``saga revoke``, ``saga resolve`` and ``saga complete`` from Python."""

from countermand.saga.audit.chain import Signer
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.model.pending import Completion
from countermand.saga.recovery.completions import InvalidCompletion, complete
from countermand.saga.recovery.residuals import NoSuchResidual, ResidualsUnresponsive, decide, settled
from countermand.saga.recovery.undo_saga import NotRevocable
from countermand.saga.revocation.client import revocation_lines, revoke

__all__ = [
    "Choice",
    "Completion",
    "Decision",
    "InvalidCompletion",
    "NoSuchResidual",
    "NotRevocable",
    "ResidualsUnresponsive",
    "Signer",
    "complete",
    "decide",
    "revocation_lines",
    "revoke",
    "settled",
]
