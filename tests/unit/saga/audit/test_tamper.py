"""The tamper matrix (I8): every kind of tampering is detected and located."""

import json
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from countermand.saga.audit.chain import AuditReceipt, MerkleTree, canonical_json, leaf_hash, sign_receipt
from countermand.saga.audit.keys import KEYRING_FILE, LocalSigner, create_development_key, load_signer, read_keyring
from countermand.saga.audit.log import HEADS_FILE, publish_head, read_heads
from countermand.saga.audit.receipt_checks import AuditFinding, AuditFindingKind
from countermand.saga.audit.verify import reconcile
from countermand.saga.model.reports import SagaState
from tests.support.audit.trails import Trail, order

SWAP_SECOND_AND_THIRD = (
    "update audit_entries set seq = 102 where leaf = 4 and seq = 2",
    "update audit_entries set seq = 2 where leaf = 4 and seq = 3",
    "update audit_entries set seq = 3 where leaf = 4 and seq = 102",
)
INSERT_AFTER_THE_SECOND = (
    "update audit_entries set seq = seq + 100 where leaf = 4 and seq > 2",
    "update audit_entries set seq = seq - 99 where leaf = 4 and seq > 100",
    "insert into audit_entries select leaf, 3, upper(body) from audit_entries where leaf = 4 and seq = 2",
)
MATRIX = {
    "an entry edited": (
        ("update audit_entries set body = replace(body, 'committed', 'compensated') where leaf = 4 and seq = 6",),
        [(AuditFindingKind.ENTRY_EDITED, "saga s4, receipt 1, entry 6, leaf 4")],
    ),
    "an entry deleted": (
        ("delete from audit_entries where leaf = 4 and seq = 2",),
        [(AuditFindingKind.ENTRY_DELETED, "saga s4, receipt 1, entry 2, leaf 4")],
    ),
    "the last entry deleted": (
        ("delete from audit_entries where leaf = 4 and seq = 6",),
        [(AuditFindingKind.ENTRY_DELETED, "saga s4, receipt 1, entry 6, leaf 4")],
    ),
    "an entry inserted": (
        INSERT_AFTER_THE_SECOND,
        [(AuditFindingKind.ENTRY_INSERTED, "saga s4, receipt 1, entry 3, leaf 4")],
    ),
    "an entry repeated": (
        ("insert into audit_entries select leaf, 7, body from audit_entries where leaf = 4 and seq = 6",),
        [(AuditFindingKind.ENTRY_INSERTED, "saga s4, receipt 1, entry 7, leaf 4")],
    ),
    "two entries swapped": (
        SWAP_SECOND_AND_THIRD,
        [
            (AuditFindingKind.ENTRIES_SWAPPED, "saga s4, receipt 1, entry 2, leaf 4"),
            (AuditFindingKind.ENTRIES_SWAPPED, "saga s4, receipt 1, entry 3, leaf 4"),
        ],
    ),
    "the last three receipts cut off": (
        (
            "delete from audit_receipts where leaf >= 8",
            "delete from audit_entries where leaf >= 8",
            'delete from audit_nodes where ("index" + 1) << level > 8',
        ),
        [(AuditFindingKind.CUT_OFF, "leaf 8")],
    ),
    "a whole saga removed": (
        ("delete from audit_receipts where saga = 's4'", "delete from audit_entries where leaf = 4"),
        [(AuditFindingKind.RECEIPT_MISSING, "leaf 4")],
    ),
    "only a saga's first receipt removed": (
        ("delete from audit_receipts where saga = 's3' and n = 1", "delete from audit_entries where leaf = 3"),
        [(AuditFindingKind.RECEIPT_MISSING, "leaf 3"), (AuditFindingKind.RECEIPT_MISSING, "saga s3, receipt 1")],
    ),
    "a receipt filed under another saga": (
        ("update audit_receipts set saga = 'sX' where leaf = 4",),
        [(AuditFindingKind.RECEIPT_BROKEN, "saga sX, receipt 1, leaf 4")],
    ),
    "a receipt made unreadable": (
        ("update audit_receipts set body = '{}' where leaf = 10",),
        [
            (AuditFindingKind.RECEIPT_BROKEN, "saga s3, receipt 2, leaf 10"),
            (AuditFindingKind.HEAD_MISMATCH, "head of size 11"),
            (AuditFindingKind.TREE_EDITED, "leaf 10"),
        ],
    ),
    "a stored tree node edited": (
        ('update audit_nodes set hash = zeroblob(32) where level = 1 and "index" = 2',),
        [(AuditFindingKind.TREE_EDITED, "leaf 4")],
    ),
    "a stored tree node removed": (
        ('delete from audit_nodes where level = 1 and "index" = 2',),
        [(AuditFindingKind.TREE_EDITED, "the log")],
    ),
    "a receipt put where no leaf is": (
        (
            "insert into audit_receipts select 1000000000000, saga, 9, 'x', body from audit_receipts where leaf = 4",
            "insert into audit_receipts select -1, saga, 8, 'y', body from audit_receipts where leaf = 4",
        ),
        [
            (AuditFindingKind.RECEIPT_BROKEN, "saga s4, receipt 8, leaf -1"),
            (AuditFindingKind.RECEIPT_BROKEN, "saga s4, receipt 9, leaf 1000000000000"),
        ],
    ),
    "records without a receipt": (
        ("insert into audit_entries select 11, seq, body from audit_entries where leaf = 4",),
        [(AuditFindingKind.RECEIPT_BROKEN, "leaf 11")],
    ),
    "a head rolled back": (
        ("delete from audit_heads where size > 8",),
        [(AuditFindingKind.HEAD_MISSING, "head of size 9")],
    ),
    "a head edited": (
        ("""update audit_heads set body = replace(body, '"time":"2', '"time":"1') where size = 8""",),
        [(AuditFindingKind.BAD_SIGNATURE, "head of size 8")],
    ),
    "a head put in another's place": (
        ("update audit_heads set body = (select body from audit_heads where size = 7) where size = 8",),
        [(AuditFindingKind.HEAD_MISMATCH, "head of size 8")],
    ),
}


def locate(findings: tuple[AuditFinding, ...]) -> list[tuple[AuditFindingKind, str]]:
    return [(finding.kind, finding.location) for finding in findings]


@pytest.mark.parametrize("case", MATRIX)
def test_tampering_is_detected_and_located(trail: Trail, case: str) -> None:
    statements, expected = MATRIX[case]
    assert trail.verify(with_heads=True).ok
    trail.tamper(*statements)
    assert locate(trail.verify().findings) == expected


def rewrite(trail: Trail, leaf: int, receipt: AuditReceipt) -> None:
    """Replace a receipt and rebuild the stored tree, as a thorough attacker would."""
    connection = sqlite3.connect(trail.path)
    with connection:
        connection.execute(
            "update audit_receipts set body = ? where leaf = ?", (canonical_json(receipt).decode(), leaf)
        )
        tree = MerkleTree()
        for (body,) in connection.execute("select body from audit_receipts order by leaf").fetchall():
            tree.append(leaf_hash(body.encode()))
        for level, index in connection.execute('select level, "index" from audit_nodes').fetchall():
            connection.execute(
                'update audit_nodes set hash = ? where level = ? and "index" = ?',
                (tree.node((level, index)), level, index),
            )
    connection.close()


def receipt_at(trail: Trail, leaf: int) -> AuditReceipt:
    connection = sqlite3.connect(trail.path)
    (body,) = connection.execute("select body from audit_receipts where leaf = ?", (leaf,)).fetchone()
    connection.close()
    return AuditReceipt.model_validate_json(body)


def signed_again(receipt: AuditReceipt, signer: LocalSigner) -> AuditReceipt:
    return sign_receipt(receipt.saga, receipt.n, receipt.previous, receipt.digests, time=receipt.time, signer=signer)


def test_a_receipt_signed_with_another_key_is_found(trail: Trail) -> None:
    other = LocalSigner(Ed25519PrivateKey.generate())
    rewrite(trail, 4, signed_again(receipt_at(trail, 4), other))
    assert locate(trail.verify().findings) == [
        (AuditFindingKind.UNKNOWN_KEY, "saga s4, receipt 1, leaf 4"),
        (AuditFindingKind.HEAD_MISMATCH, "head of size 5"),
    ]


def test_a_receipt_with_a_forged_key_id_is_found(trail: Trail) -> None:
    real = receipt_at(trail, 4)
    forged = signed_again(real, LocalSigner(Ed25519PrivateKey.generate())).model_copy(update={"key": real.key})
    rewrite(trail, 4, forged)
    assert (AuditFindingKind.BAD_SIGNATURE, "saga s4, receipt 1, leaf 4") in locate(trail.verify().findings)


def test_a_receipt_rewritten_with_the_real_key_is_found_by_the_heads(trail: Trail) -> None:
    real = receipt_at(trail, 4)
    rewrite(trail, 4, signed_again(real.model_copy(update={"digests": real.digests[:-1]}), load_signer(trail.folder)))
    trail.tamper("delete from audit_entries where leaf = 4 and seq = 6")
    found = locate(trail.verify().findings)
    assert (AuditFindingKind.HEAD_MISMATCH, "head of size 5") in found


def test_a_fork_is_found_by_the_published_heads(trail: Trail, new_trail: Callable[[str], Trail]) -> None:
    twin = new_trail("twin")
    shutil.copytree(trail.folder, twin.folder, dirs_exist_ok=True)
    trail.append("mine", order("mine"))
    twin.append("theirs", order("theirs"))
    assert trail.verify(with_heads=True).ok
    assert twin.verify(with_heads=True).ok
    for head in read_heads(twin.folder / HEADS_FILE):
        publish_head(trail.folder / HEADS_FILE, head)
    assert locate(trail.verify(with_heads=True).findings) == [(AuditFindingKind.FORK, "head of size 12")]


def test_a_log_truncated_with_its_heads_is_found_by_a_published_head(trail: Trail) -> None:
    trail.tamper(
        "delete from audit_receipts where leaf >= 8",
        "delete from audit_entries where leaf >= 8",
        'delete from audit_nodes where ("index" + 1) << level > 8',
        "delete from audit_heads where size > 8",
    )
    assert trail.verify().ok, "a shorter log is valid: only published heads reveal it"
    assert locate(trail.verify(with_heads=True).findings) == [(AuditFindingKind.ROLLED_BACK, "leaf 8")]


def test_a_database_restored_from_an_older_backup_is_found(trail: Trail, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    shutil.copy(trail.path, backup)
    trail.append("later", order("later"))
    shutil.copy(backup, trail.path)
    (finding,) = trail.verify(with_heads=True).findings
    assert (finding.kind, finding.location) == (AuditFindingKind.ROLLED_BACK, "leaf 11")
    assert "has 11 receipts, but 12 were published" in finding.message


def test_a_log_that_grew_again_after_a_restore_is_a_fork(trail: Trail, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    shutil.copy(trail.path, backup)
    trail.append("later", order("later"))
    shutil.copy(backup, trail.path)
    trail.append_elsewhere("instead", order("instead"))
    assert locate(trail.verify(with_heads=True).findings) == [(AuditFindingKind.FORK, "head of size 12")]


def test_a_published_head_with_an_invalid_signature_is_found(trail: Trail) -> None:
    heads = read_heads(trail.folder / HEADS_FILE)
    publish_head(trail.folder / HEADS_FILE, heads[-1].model_copy(update={"root": heads[0].root}))
    assert locate(trail.verify(with_heads=True).findings) == [(AuditFindingKind.BAD_SIGNATURE, "head of size 11")]


def test_a_new_receipt_signed_with_a_retired_key_is_found(trail: Trail) -> None:
    old = load_signer(trail.folder)
    (trail.folder / "audit.key").rename(trail.folder / "retired.key")
    create_development_key(trail.folder, size=11)
    trail.append("after", order("after"))
    assert trail.verify(with_heads=True).ok
    rewrite(trail, 11, signed_again(receipt_at(trail, 11), old))
    assert (AuditFindingKind.RETIRED_KEY, "saga after, receipt 1, leaf 11") in locate(trail.verify().findings)


def test_a_step_without_a_verdict_is_found(trail: Trail) -> None:
    entries = order("rogue")
    unjudged = [entry.model_copy(update={"seq": seq}) for seq, entry in enumerate([entries[0], *entries[2:]], start=1)]
    trail.append("rogue", unjudged)
    assert locate(trail.verify().findings) == [
        (AuditFindingKind.STEP_WITHOUT_VERDICT, "saga rogue, receipt 1, entry 2, leaf 11")
    ]


@pytest.mark.parametrize("verdict", ["refused", "needs_approval"])
def test_a_step_that_ran_against_the_guards_verdict_is_found(trail: Trail, verdict: str) -> None:
    entries = order("rogue")
    entries[1] = entries[1].model_copy(update={"verdict": verdict})
    trail.append("rogue", entries)
    assert locate(trail.verify().findings) == [
        (AuditFindingKind.STEP_WITHOUT_VERDICT, "saga rogue, receipt 1, entry 3, leaf 11")
    ]


def test_differences_between_temporal_and_the_log_are_found(trail: Trail) -> None:
    closed = trail.verify().closed
    committed = SagaState.COMMITTED
    assert reconcile(closed, [("s1", committed), ("s3", committed)]) == []
    found = reconcile(closed, [("s1", SagaState.COMPENSATED), ("s2", committed), ("gone", committed)])
    assert locate(tuple(found)) == [
        (AuditFindingKind.STATE_DIFFERS, "saga s1"),
        (AuditFindingKind.ABSENT_FROM_LOG, "saga gone"),
    ]


def test_a_development_key_is_reported(trail: Trail) -> None:
    (key,) = read_keyring(trail.folder / KEYRING_FILE).keys
    assert trail.verify().development_keys == (key.id,)
    assert json.loads((trail.folder / HEADS_FILE).read_text().splitlines()[0])["key"].startswith("development-")
