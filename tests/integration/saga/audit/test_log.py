"""Appending: idempotent by saga and content, chained amendments, concurrent writers on both databases."""

import subprocess
import sys
import threading
import uuid
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
from pydantic import ValidationError

from countermand.saga.audit.chain import sha256
from countermand.saga.audit.database import SaltTables, open_database
from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.heads import read_heads
from countermand.saga.audit.keys import KEYRING_FILE, create_development_key, load_signer, read_keyring
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, SALTS_FILE, AuditLog
from countermand.saga.audit.merkle import verify_consistency
from countermand.saga.audit.reader import read_log
from countermand.saga.audit.salts import Salts
from countermand.saga.audit.verify import verify
from tests.support.audit_trails import Trail, done_by_hand, order
from tests.support.postgres import dsn, serve_postgresql
from tests.support.redis_servers import free_port

WRITER = Path(__file__).parents[3] / "support" / "audit_writer.py"


def test_workers_that_start_at_once_can_all_open_the_database(tmp_path: Path) -> None:
    barrier = threading.Barrier(8)

    def open_and_close(number: int) -> None:
        barrier.wait()
        open_database(tmp_path / str(number) / SALTS_FILE, SaltTables, create=True).dispose()

    with ThreadPoolExecutor(barrier.parties) as workers:
        for number in range(100):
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
            proof = reader.consistency(head.size, last.size)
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


def append_from_four_processes(folder: Path, log: str, salts: str) -> None:
    """Append fifty sagas, and one that all four processes append."""
    shares = {"a": 13, "b": 13, "c": 12, "d": 12}
    writers = [
        subprocess.Popen(
            [sys.executable, str(WRITER), str(folder), log, salts, prefix, str(count)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for prefix, count in shares.items()
    ]
    outputs = [writer.communicate(timeout=600) for writer in writers]
    assert [writer.returncode for writer in writers] == [0, 0, 0, 0], outputs
    assert len({shared for shared, _ in outputs}) == 1, "all four processes get the same receipt"
    with read_log(log) as reader:
        found = verify(reader, read_keyring(folder / KEYRING_FILE), read_heads(folder / HEADS_FILE))
    assert found.findings == ()
    assert (found.receipts, found.size, len(found.closed)) == (51, 51, 51)


def test_fifty_concurrent_appends_from_four_processes_make_one_log_on_sqlite(tmp_path: Path) -> None:
    create_development_key(tmp_path)
    append_from_four_processes(tmp_path, str(tmp_path / LOG_FILE), str(tmp_path / SALTS_FILE))


@pytest.fixture(scope="module")
async def postgresql_port() -> AsyncGenerator[int]:
    async with serve_postgresql() as port:
        yield port


@pytest.fixture
def postgresql(postgresql_port: int) -> str:
    """The SQLAlchemy URL of a new, empty database."""
    name = f"log_{uuid.uuid4().hex}"
    with psycopg.connect(dsn(postgresql_port), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}".encode())
    return dsn(postgresql_port, name).replace("postgresql://", "postgresql+psycopg://")


def test_fifty_concurrent_appends_from_four_processes_make_one_log_on_postgresql(
    tmp_path: Path, postgresql: str
) -> None:
    create_development_key(tmp_path)
    append_from_four_processes(tmp_path, postgresql, postgresql)


def test_the_log_on_postgresql_forgets_and_amends_as_on_sqlite(tmp_path: Path, postgresql: str) -> None:
    signer = create_development_key(tmp_path)
    with closing(AuditLog(postgresql, salts=Salts(postgresql), signer=signer)) as log:
        first = log.append("pg", order("pg"))
        assert log.append("pg", order("pg")) == first
        assert log.append("pg", done_by_hand("pg")).previous is not None
    with closing(Salts(postgresql)) as salts:
        assert salts.forget("pg")
        assert salts.find("pg") is None


def test_an_unreachable_database_is_a_one_line_error_without_the_password(tmp_path: Path) -> None:
    create_development_key(tmp_path)
    unused = f"postgresql+psycopg://audit:hunter2@127.0.0.1:{free_port()}/none"
    with pytest.raises(AuditError, match="cannot be opened") as error:
        AuditLog(unused, salts=Salts(tmp_path / SALTS_FILE), signer=load_signer(tmp_path))
    assert "\n" not in str(error.value)
    assert "hunter2" not in str(error.value)
