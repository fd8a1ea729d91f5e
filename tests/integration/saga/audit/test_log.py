"""Appending: idempotent by saga and content, chained amendments."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pydantic import ValidationError

from countermand.saga.audit.chain import range_hash, sha256
from countermand.saga.audit.database import SALT_SCHEMA, read_log
from countermand.saga.audit.keys import create_development_key, load_signer
from countermand.saga.audit.log import HEADS_FILE, SALTS_FILE, AuditLog, SaltStore, read_heads
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database
from tests.support.audit.merkle_proofs import consistency_ranges, verify_consistency
from tests.support.audit.trails import Trail, done_by_hand, order
from tests.support.servers.redis_servers import free_port


def test_workers_that_start_at_once_can_all_open_the_database(tmp_path: Path) -> None:
    barrier = threading.Barrier(8)

    def open_and_close(number: int) -> None:
        barrier.wait()
        open_database(tmp_path / str(number) / SALTS_FILE, SALT_SCHEMA, create=True).dispose()

    with ThreadPoolExecutor(barrier.parties) as workers:
        for number in range(20):
            for opened in [workers.submit(open_and_close, number) for _ in range(barrier.parties)]:
                opened.result()


def test_appending_the_same_entries_again_returns_the_same_receipt(trail: Trail) -> None:
    first = trail.append("again", order("again"))
    assert trail.append("again", order("again")) == first
    assert trail.verify().receipts == 12


def test_an_amendment_gets_a_receipt_that_refers_to_the_previous_one(trail: Trail) -> None:
    first = trail.append("amended", order("amended"))
    second = trail.append("amended", done_by_hand("amended"))
    third = trail.append("amended", done_by_hand("amended", operator="jean"))
    assert [first.n, second.n, third.n] == [1, 2, 3]
    with read_log(trail.path) as reader:
        bodies = [leaf.receipt.body for leaf in reader.leaves_of("amended") if leaf.receipt]
    assert [None, *(sha256(body.encode()) for body in bodies[:2])] == [first.previous, second.previous, third.previous]
    assert trail.append("amended", done_by_hand("amended")) == second, "also after later amendments"
    assert trail.verify(with_heads=True).ok


def test_entries_that_are_not_numbered_from_one_are_refused_without_any_effect(trail: Trail) -> None:
    with pytest.raises(ValidationError, match="entry 1 of saga 'odd' has seq 2"):
        trail.append("odd", order("odd")[1:])
    with pytest.raises(ValidationError, match="at least 1 item"):
        trail.append("odd", [])
    assert trail.verify().receipts == 11


def test_every_published_head_is_a_proven_prefix_of_the_latest(trail: Trail) -> None:
    heads = read_heads(trail.folder / HEADS_FILE)
    assert [head.size for head in heads] == list(range(1, 12))
    last = heads[-1]
    with read_log(trail.path) as reader:
        assert reader.head() == last
        for head in heads:
            roots = bytes.fromhex(head.root), bytes.fromhex(last.root)
            ranges = consistency_ranges(head.size, last.size)
            proof = [range_hash(leaves, lambda node: reader.node(node) or b"") for leaves in ranges]
            assert verify_consistency(head.size, roots[0], last.size, roots[1], proof)


def test_a_log_with_missing_tree_nodes_refuses_appends(trail: Trail) -> None:
    trail.tamper("delete from audit_nodes where level = 3")
    with pytest.raises(AuditError, match=r"tree node \(3, 0\) is missing from the log: run `countermand audit verify`"):
        trail.append("next", order("next"))
    assert trail.verify().receipts == 11


def test_reading_does_not_create_a_missing_log(tmp_path: Path) -> None:
    with pytest.raises(AuditError, match="does not exist"), read_log(tmp_path / "none.db"):
        pass
    assert not (tmp_path / "none.db").exists()


def test_an_unreachable_database_is_a_one_line_error_without_the_password(tmp_path: Path) -> None:
    create_development_key(tmp_path)
    unused = f"postgresql+psycopg://audit:hunter2@127.0.0.1:{free_port()}/none"
    with pytest.raises(AuditError, match="cannot be opened") as error:
        AuditLog(unused, salts=SaltStore(tmp_path / SALTS_FILE), signer=load_signer(tmp_path))
    assert "\n" not in str(error.value)
    assert "hunter2" not in str(error.value)
