"""Public API for operators' programs: ``saga revoke``, ``saga resolve`` and ``saga complete`` from Python."""

from countermand.saga.audit.chain import Signer
from countermand.saga.execution.residuals import Choice, Decided, Decision
from countermand.saga.model.pending import Completion
from countermand.saga.recovery.completions import InvalidCompletion, complete
from countermand.saga.recovery.residuals import NoSuchResidual, ResidualsUnresponsive, decide, settled
from countermand.saga.recovery.undo_saga import NotRevocable, revoke
from countermand.saga.revocation.client import Revocation, confirm_revoke, preview_revoke, revocation_lines, stop_revoke
from countermand.saga.revocation.job import Confirmation, JobStatus, Phase
from countermand.saga.revocation.preview import Prospect, SagaPreview, StepPreview, Totals

__all__ = [
    "Choice",
    "Completion",
    "Confirmation",
    "Decided",
    "Decision",
    "InvalidCompletion",
    "JobStatus",
    "NoSuchResidual",
    "NotRevocable",
    "Phase",
    "Prospect",
    "ResidualsUnresponsive",
    "Revocation",
    "SagaPreview",
    "Signer",
    "StepPreview",
    "Totals",
    "complete",
    "confirm_revoke",
    "decide",
    "preview_revoke",
    "revocation_lines",
    "revoke",
    "settled",
    "stop_revoke",
]
