"""An audit log on SQLite with a few sagas, and helpers to append to it, tamper with it and verify it."""

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from countermand.saga.audit.chain import AuditReceipt
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import (
    AuditEntry,
    CloseEntry,
    DecisionEntry,
    OutcomeEntry,
    ResidualEntry,
    StepEntry,
    VerdictEntry,
    digest,
)
from countermand.saga.audit.keys import KEYRING_FILE, create_development_key, read_keyring
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, AuditLog, read_heads
from countermand.saga.audit.receipt_checks import VerificationReport
from countermand.saga.audit.verify import verify
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import CallOutcome, EffectKind

NOON = datetime(2026, 11, 2, 12, tzinfo=UTC)


def order(saga_id: str) -> list[AuditEntry]:
    """The six entries of a committed order."""
    args = digest({"customer": "ada@example.org", "sku": "TEA-1", "saga": saga_id})
    key, tool, agent = f"{saga_id}:1", "authorize", "agent:billing"
    return [
        DecisionEntry(seq=1, time=NOON, actor=agent, model="stub", prompt=digest("one tea, please")),
        VerdictEntry(
            seq=2, time=NOON, actor="guard", step_no=1, tool=tool, args=args, rule="allowlist", verdict="allowed"
        ),
        StepEntry(
            seq=3, time=NOON, actor="executor", step_no=1, key=key, tool=tool, effect=EffectKind.COMPENSABLE, args=args
        ),
        OutcomeEntry(
            seq=4,
            time=NOON,
            actor="executor",
            step_no=1,
            key=key,
            outcome=CallOutcome.DONE,
            result=digest({"id": "pay_1"}),
        ),
        DecisionEntry(seq=5, time=NOON, actor=agent, model="stub", prompt=digest("authorized")),
        CloseEntry(seq=6, time=NOON, actor="executor", state=SagaState.COMMITTED),
    ]


def done_by_hand(saga_id: str, operator: str = "grace") -> list[AuditEntry]:
    """An operator's decision on a residual, recorded after the saga closed."""
    return [
        ResidualEntry(
            seq=1,
            time=NOON,
            actor=f"operator:{operator}",
            step_no=1,
            key=f"{saga_id}:1",
            tool="authorize",
            decision="done_by_hand",
            reason=digest("refunded at the bank's counter"),
        )
    ]


@dataclass(frozen=True)
class Trail:
    """The audit log of one folder."""

    folder: Path

    @property
    def path(self) -> Path:
        return self.folder / LOG_FILE

    def append(self, saga_id: str, entries: list[AuditEntry]) -> AuditReceipt:
        """Append through a newly opened log."""
        with closing(AuditLog.in_folder(self.folder)) as log:
            return log.append(saga_id, entries)

    def append_elsewhere(self, saga_id: str, entries: list[AuditEntry]) -> AuditReceipt:
        """Append as a new machine does, which has no watermark to notice a restore by."""
        shutil.rmtree(self.folder / "audit-watermarks")
        return self.append(saga_id, entries)

    def tamper(self, *statements: str) -> None:
        """Change the database directly."""
        connection = sqlite3.connect(self.path)
        with connection:
            for statement in statements:
                connection.execute(statement)
        connection.close()

    def verify(self, *, with_heads: bool = False) -> VerificationReport:
        heads = read_heads(self.folder / HEADS_FILE) if with_heads else ()
        with read_log(self.path) as reader:
            return verify(reader, read_keyring(self.folder / KEYRING_FILE), heads)


@pytest.fixture
def new_trail(tmp_path: Path) -> Callable[[str], Trail]:
    def make(name: str) -> Trail:
        create_development_key(tmp_path / name)
        return Trail(tmp_path / name)

    return make


@pytest.fixture
def trail(original_trail: Trail, tmp_path: Path) -> Trail:
    """Ten sagas, s0 to s9; s3 has an amendment, which makes eleven receipts."""
    return Trail(shutil.copytree(original_trail.folder, tmp_path / "trail"))


@pytest.fixture(scope="session")
def original_trail(tmp_path_factory: pytest.TempPathFactory) -> Trail:
    made = Trail(tmp_path_factory.mktemp("trail"))
    create_development_key(made.folder)
    with closing(AuditLog.in_folder(made.folder)) as log:
        for number in range(10):
            log.append(f"s{number}", order(f"s{number}"))
        log.append("s3", done_by_hand("s3"))
    return made
