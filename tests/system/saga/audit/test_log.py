"""The audit log with several writing processes, and on PostgreSQL."""

import subprocess
import sys
import uuid
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, create_development_key, read_keyring
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, SALTS_FILE, AuditLog, SaltStore, read_heads
from countermand.saga.audit.verify import verify
from tests.support.audit.trails import done_by_hand, order
from tests.support.servers.postgres import dsn, serve_postgresql

WRITER = Path(__file__).parents[3] / "support" / "audit" / "writer.py"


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


@pytest.mark.gate
def test_the_log_on_postgresql_forgets_and_amends_as_on_sqlite(tmp_path: Path, postgresql: str) -> None:
    signer = create_development_key(tmp_path)
    with closing(AuditLog(postgresql, salts=SaltStore(postgresql), signer=signer)) as log:
        first = log.append("pg", order("pg"))
        assert log.append("pg", order("pg")) == first
        assert log.append("pg", done_by_hand("pg")).previous is not None
    with closing(SaltStore(postgresql)) as salts:
        assert salts.forget("pg")
        assert not salts.forget("pg")
