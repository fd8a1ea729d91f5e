"""Public API for operators' programs: ``saga revoke``, ``saga resolve`` and ``saga complete`` from Python."""

from countermand.saga.audit.chain import AuditSigner
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.pending import StepCompletion
from countermand.saga.recovery.completion_delivery import InvalidCompletion, complete
from countermand.saga.recovery.following import settled
from countermand.saga.recovery.revoking import NotRevocable
from countermand.saga.recovery.send import NoSuchResidual, ResidualsUnresponsive, decide
from countermand.saga.revocation.client import revoke
from countermand.saga.revocation.report import revocation_lines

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
