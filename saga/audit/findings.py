"""The result of verifying an audit log."""

from enum import StrEnum

from countermand.saga.model.types import Frozen


class FindingKind(StrEnum):
    """The kinds of damage that verification detects; docs/concepts/audit.md explains them."""

    ENTRY_EDITED = "entry_edited"
    ENTRY_DELETED = "entry_deleted"
    ENTRY_INSERTED = "entry_inserted"
    ENTRIES_SWAPPED = "entries_swapped"
    STEP_WITHOUT_VERDICT = "step_without_verdict"
    RECEIPT_MISSING = "receipt_missing"
    RECEIPT_BROKEN = "receipt_broken"
    BAD_SIGNATURE = "bad_signature"
    UNKNOWN_KEY = "unknown_key"
    RETIRED_KEY = "retired_key"
    TREE_EDITED = "tree_edited"
    HEAD_MISMATCH = "head_mismatch"
    HEAD_MISSING = "head_missing"
    CUT_OFF = "cut_off"
    ROLLED_BACK = "rolled_back"
    FORK = "fork"
    RECORD_EDITED = "record_edited"
    ABSENT_FROM_LOG = "absent_from_log"
    STATE_DIFFERS = "state_differs"


class Finding(Frozen):
    """One defect. ``receipt`` counts from 1 in its saga, ``entry`` from 1 in its receipt, ``leaf`` from 0."""

    kind: FindingKind
    message: str
    saga: str | None = None
    receipt: int | None = None
    entry: int | None = None
    leaf: int | None = None
    size: int | None = None

    @property
    def place(self) -> str:
        """The location in readable form."""
        parts = {
            "saga": self.saga,
            "receipt": self.receipt,
            "entry": self.entry,
            "leaf": self.leaf,
            "head of size": self.size,
        }
        return ", ".join(f"{name} {value}" for name, value in parts.items() if value is not None) or "the log"


class Verification(Frozen):
    """What was verified, and the findings.

    ``closed`` holds the states in which each saga closed according to the log, for ``verify.reconcile``. ``warnings``
    say what could not be verified.
    """

    receipts: int
    size: int
    root: str
    development_keys: tuple[str, ...]
    findings: tuple[Finding, ...]
    closed: dict[str, frozenset[str]]
    warnings: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether there are no findings."""
        return not self.findings
