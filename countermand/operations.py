"""Public API for operators' programs: ``saga revoke``, ``saga resolve`` and ``saga complete`` from Python."""

from countermand.saga.audit.chain import AuditSigner
from countermand.saga.execution.residuals_workflow import ResidualAction, ResidualDecision
from countermand.saga.model.pending import StepCompletion
from countermand.saga.recovery.completion_delivery import InvalidCompletion, complete
from countermand.saga.recovery.residuals_client import NoSuchResidual, ResidualsUnresponsive, decide, settled
from countermand.saga.recovery.undo_saga import NotRevocable
from countermand.saga.revocation.client import revocation_lines, revoke

__all__ = [
    "AuditSigner",
    "InvalidCompletion",
    "NoSuchResidual",
    "NotRevocable",
    "ResidualAction",
    "ResidualDecision",
    "ResidualsUnresponsive",
    "StepCompletion",
    "complete",
    "decide",
    "revocation_lines",
    "revoke",
    "settled",
]
