"""Copies all that a deployment has stored to a folder of a release, and back.

A release keeps each database as SQL text, which can be reviewed. Temporal's is compressed, and has only its rows: the
dev server does not migrate the tables of an older one, so the rows are loaded into tables that the current one creates.
"""

import gzip
import re
import shutil
import socket
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import psycopg
from pydantic import TypeAdapter

from countermand.saga.model.idempotency_keys import undo_key_of
from tests.integration.compatibility.agency import AGENCY, Agency, Cancellation
from tests.integration.compatibility.deployment import TEMPORAL_FILE, Storage, temporal_on
from tests.support.servers.postgres import postgresql_program

_TEMPORAL_ROWS = "temporal.sql.gz"
_PROVIDER_FILE = "provider.json"

_OF_PG_DUMP = re.compile(r"^(--.*|\\(un)?restrict .*|SET transaction_timeout .*|)\n", re.MULTILINE)
"""Comments, empty lines, commands for psql, and a setting that older servers reject."""


@dataclass(frozen=True)
class FrozenProvider:
    """The agency as a release has left it, and the undo key that this release derives from each booking's key."""

    agency: Agency
    undo_keys: dict[str, str]

    def undos_of(self, *items: str) -> list[Cancellation]:
        """The requests by which the release would cancel its bookings of these items."""
        return [
            Cancellation(item, f"reference of {item}", call_key=key, undo_key=self.undo_keys[key])
            for item in items
            for key in self.agency.keys_of(item)
        ]


_PROVIDER = TypeAdapter(FrozenProvider)


# From a deployment to a release.


def freeze_state(storage: Storage, state: Path) -> None:
    """Copy the databases and files of a deployment whose programs have stopped, and the provider's state."""
    shutil.copytree(storage.folder, state, ignore=shutil.ignore_patterns("*.db*", "*.key"))
    provider = FrozenProvider(AGENCY, {key: undo_key_of(key) for key in AGENCY.bookings})
    (state / _PROVIDER_FILE).write_bytes(_PROVIDER.dump_json(provider, indent=2) + b"\n")
    for file in storage.folder.glob("*.db"):
        with closing(sqlite3.connect(file)) as database:
            if file.name == TEMPORAL_FILE:
                rows = "".join(_temporal_rows(database))
                (state / _TEMPORAL_ROWS).write_bytes(gzip.compress(rows.encode(), mtime=0))
            else:
                (state / f"{file.stem}.sql").write_text("\n".join(database.iterdump()) + "\n", "utf-8")
    for name, url in storage.urls.items():
        dump = subprocess.check_output([postgresql_program("pg_dump"), "--inserts", "--no-owner", url], text=True)
        (state / f"{name}.pgsql").write_text(_OF_PG_DUMP.sub("", dump), "utf-8")


def _temporal_rows(database: sqlite3.Connection) -> Iterator[str]:
    """Yield an ``INSERT`` for each row, without the name of this machine."""
    for table in _tables(database):
        if table == "cluster_membership":
            # A later server would try to reach the processes that have written this database.
            continue
        # This leaves out generated columns.
        columns = ", ".join(column[1] for column in database.execute(f"PRAGMA table_info({table})"))
        for row in database.execute(f"SELECT {columns} FROM {table}").fetchall():  # noqa: S608 - Temporal's own names
            literals = [database.execute("SELECT quote(?)", [_anonymous(value)]).fetchone()[0] for value in row]
            yield f"INSERT INTO {table} ({columns}) VALUES ({', '.join(literals)});\n"  # noqa: S608


def _anonymous(value: object) -> object:
    """Overwrite the host in the identities of processes, such as ``123@laptop``. Protobuf stores their length."""
    if isinstance(value, str):
        return _anonymous(value.encode()).decode()
    if isinstance(value, bytes):
        host = f"@{socket.gethostname()}".encode()
        # It follows a process id or "temporal-system". Alone, a short name would also turn up in encrypted bytes.
        return re.sub(rb"(?<=\d\d\d|tem)" + re.escape(host), b"x" * len(host), value)
    return value


def _tables(database: sqlite3.Connection) -> list[str]:
    """The ordinary tables. Triggers fill those of the full-text search."""
    query = "SELECT name FROM pragma_table_list WHERE type = 'table' AND name NOT LIKE 'sqlite_%' ORDER BY name"
    return [name for (name,) in database.execute(query)]


# From a release to a deployment.


def read_provider(state: Path) -> FrozenProvider:
    return _PROVIDER.validate_json((state / _PROVIDER_FILE).read_bytes())


def restore_state(state: Path, storage: Storage) -> None:
    """Fill a new storage with all that a release has written outside Temporal, and set the provider back to then."""
    others = shutil.ignore_patterns("*.sql", "*.pgsql", _TEMPORAL_ROWS, _PROVIDER_FILE)
    shutil.copytree(state, storage.folder, ignore=others, dirs_exist_ok=True)
    for dump in state.glob("*.sql"):
        with closing(sqlite3.connect(storage.folder / f"{dump.stem}.db")) as database:
            database.executescript(dump.read_text("utf-8"))
            database.execute("PRAGMA journal_mode=WAL")
    for name, url in storage.urls.items():
        with psycopg.connect(url) as database:
            database.execute((state / f"{name}.pgsql").read_text("utf-8"))
    AGENCY.become(read_provider(state).agency)


async def restore_temporal(state: Path, file: Path) -> None:
    """Create a database for the dev server, with the workflows that a release has left."""
    async with temporal_on(file):
        # The server has created its tables.
        pass
    rows = gzip.decompress((state / _TEMPORAL_ROWS).read_bytes()).decode()
    with closing(sqlite3.connect(file)) as database:
        emptying = "".join(f"DELETE FROM {table};" for table in _tables(database))  # noqa: S608 - Temporal's own names
        database.executescript(f"BEGIN; {emptying} {rows} COMMIT;")
