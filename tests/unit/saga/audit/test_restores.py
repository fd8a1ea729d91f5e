"""A declared restore explains its own gap, and nothing else."""

import shutil
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import RestoreEntry, SagaAuditEntries
from countermand.saga.audit.keys import KEY_FILE, KEYRING_FILE, create_development_key
from countermand.saga.audit.log import HEADS_FILE, AuditLog, read_heads
from countermand.saga.audit.receipt_checks import AuditFindingKind
from countermand.saga.audit.verify import RESTORES, unexplained_heads
from countermand.saga.model.errors import AuditLogRewound
from countermand.saga.records.sealing import AuditWriter
from tests.support.audit.trails import Trail, order


def lose(trail: Trail, *sagas: str) -> None:
    """Back the log up, append some sagas, and restore the backup."""
    backup = shutil.copy(trail.path, trail.folder / "backup")
    for saga in sagas:
        trail.append(saga, order(saga))
    shutil.copy(backup, trail.path)


def declare(trail: Trail, clock_ahead: timedelta = timedelta()) -> None:
    trail.append(RESTORES, [RestoreEntry(seq=1, time=datetime.now(UTC) + clock_ahead, actor="operator:grace")])


def kinds(trail: Trail) -> set[AuditFindingKind]:
    return {finding.kind for finding in trail.verify(with_heads=True).findings}


def unexplained(trail: Trail) -> list[int]:
    with read_log(trail.path) as reader:
        return [head.size for head in unexplained_heads(reader, read_heads(trail.folder / HEADS_FILE))]


def test_a_declared_restore_is_a_gap_and_no_finding(trail: Trail) -> None:
    lose(trail, "a", "b", "c")
    assert (kinds(trail), unexplained(trail)) == ({AuditFindingKind.ROLLED_BACK}, [12, 13, 14])

    declare(trail)
    declare(trail)
    trail.append("d", order("d"))

    assert (kinds(trail), unexplained(trail)) == (set(), [])
    gap, repeated = trail.verify(with_heads=True).warnings
    assert "operator:grace declared a restore of the first 11 receipts: the next 3, published until" in gap
    assert "no published head" in repeated


def test_it_does_not_excuse_a_later_truncation_even_if_its_clock_was_ahead(trail: Trail) -> None:
    lose(trail, "a", "b", "c")
    declare(trail, clock_ahead=timedelta(hours=1))
    lose(trail, "d")

    assert (kinds(trail), unexplained(trail)) == ({AuditFindingKind.ROLLED_BACK}, [13])


def test_it_does_not_excuse_a_change_in_the_backup(trail: Trail) -> None:
    lose(trail, "a")
    trail.tamper("update audit_entries set body = replace(body, 'committed', 'compensated') where leaf = 4")
    declare(trail)

    assert kinds(trail) == {AuditFindingKind.ENTRY_EDITED}


@pytest.mark.parametrize(
    "change",
    [
        "insert into audit_entries (leaf, seq, body) values (0, 1.5, '{}')",
        "update audit_entries set seq = 'x' where leaf = 0 and seq = 1",
        "update audit_receipts set n = 'x' where leaf = 0",
    ],
)
def test_it_does_not_excuse_a_value_of_the_wrong_type(trail: Trail, change: str) -> None:
    lose(trail, "a")
    trail.tamper(change)
    declare(trail)

    assert AuditFindingKind.RECEIPT_BROKEN in kinds(trail)


def test_it_does_not_excuse_a_fork_before_it(trail: Trail) -> None:
    lose(trail, "a")
    trail.append_elsewhere("b", order("b"))
    declare(trail)

    assert kinds(trail) == {AuditFindingKind.FORK}


def test_a_log_that_has_gone_back_takes_nothing_until_each_restore_is_declared(trail: Trail) -> None:
    for lost in ("a", "b"):
        lose(trail, lost)
        with pytest.raises(AuditLogRewound, match="countermand admin restore"):
            trail.append(f"after {lost}", order(lost))
        declare(trail)
        trail.append(f"after {lost}", order(lost))

    assert kinds(trail) == set()


def test_so_does_a_log_that_has_gone_back_to_before_its_first_receipt(trail: Trail) -> None:
    trail.path.unlink()

    with pytest.raises(AuditLogRewound):
        trail.append("a", order("a"))
    declare(trail)
    assert trail.append("a", order("a")).n == 1


def test_the_watermark_of_another_log_says_nothing(trail: Trail, tmp_path: Path) -> None:
    for saga_id in ("a", "b"):
        with closing(AuditLog.in_folder(trail.folder, database=str(tmp_path / "other.db"))) as other:
            assert other.append(saga_id, order(saga_id)).n == 1
        assert trail.append(saga_id, order(saga_id)).n == 1


def test_it_excuses_nothing_without_the_key(trail: Trail) -> None:
    lose(trail, "a", "b")
    create_development_key(trail.folder / "forger")
    shutil.copy(trail.folder / "forger" / KEY_FILE, trail.folder / KEY_FILE)
    heads, keyring = ((trail.folder / name).read_bytes() for name in (HEADS_FILE, KEYRING_FILE))
    declare(trail)
    (trail.folder / HEADS_FILE).write_bytes(heads)
    (trail.folder / KEYRING_FILE).write_bytes(keyring)

    assert kinds(trail) == {AuditFindingKind.UNKNOWN_KEY, AuditFindingKind.FORK, AuditFindingKind.ROLLED_BACK}


async def test_no_workflow_can_have_a_restore_signed(trail: Trail) -> None:
    entry = RestoreEntry(seq=1, time=datetime.now(UTC), actor="operator:mallory")

    with closing(AuditLog.in_folder(trail.folder)) as log, pytest.raises(ApplicationError, match="only"):
        await AuditWriter(log).append(SagaAuditEntries(saga_id=RESTORES, entries=(entry,)), None)
