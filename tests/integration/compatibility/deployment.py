"""Runs the application of ``travel.py`` on a state folder, and copies that folder to and from a release's ``state/``.

A release keeps each database as SQL text, which can be reviewed. Temporal's is compressed, and has only its rows: the
dev server does not migrate the tables of an older one, so the rows are loaded into tables that the current one creates.
"""

import asyncio
import base64
import gzip
import hashlib
import os
import shutil
import socket
import sqlite3
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from pydantic import TypeAdapter
from temporalio.client import Client
from temporalio.service import RPCError

from countermand import Countermand, Settings
from countermand.agents.chat.served_graph import ServedGraph
from countermand.runtime.embedded.programs import find_temporal
from countermand.runtime.embedded.servers import LOW_LATENCY
from countermand.saga.history.temporal_queries import SEARCH_ATTRIBUTES
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.saga_reader import list_saga_ids
from countermand.telemetry.runtimes import silent_runtime
from countermand.testing.servers import servers_group, until
from tests.integration.compatibility.travel import AGENCY, CENTURY, Cancellation, agent_of, application
from tests.support.keys import saga_among
from tests.support.own_graphs import NO_REDIS

NAMESPACE = "frozen"
TEMPORAL_FILE = "temporal.db"

_TEMPORAL_ROWS = "temporal.sql.gz"
_BOOKINGS_FILE = "provider.json"
_BOOKINGS = TypeAdapter(dict[str, str])

_SCANNERS_OFF = (
    "--dynamic-config-value=worker.historyScannerEnabled=false",
    "--dynamic-config-value=worker.taskQueueScannerEnabled=false",
)
"""These cleanups of Temporal's run on a schedule, so what they do would depend on the date."""


@dataclass(frozen=True)
class Deployment:
    """The running application. ``agent`` keeps its threads in LangGraph's own SQLite checkpointer."""

    sagas: Countermand
    agent: Any

    async def serve(self) -> ServedGraph:
        return await asyncio.to_thread(self.sagas.serve, agent_of(self.sagas), name="travel")

    async def say(self, session: str, text: str) -> str:
        """Send a message to the served graph, which keeps its threads in Countermand's database; return the ending."""
        return (await self.sagas.chat(await self.serve(), session=session).asay(text)).ending


@asynccontextmanager
async def deployed(folder: Path, temporal_host: str, *, record_runs: bool = False) -> AsyncGenerator[Deployment]:
    settings = Settings(
        temporal_host=temporal_host,
        namespace=NAMESPACE,
        test_server=True,
        redis_url=NO_REDIS,
        state_folder=folder,
        record_days=CENTURY.days,
        record_runs=record_runs,
    )
    async with (
        AsyncSqliteSaver.from_conn_string(str(folder / "threads.db")) as checkpointer,
        application(settings) as sagas,
    ):
        yield Deployment(sagas, agent_of(sagas, checkpointer))


def undo_of(item: str) -> Cancellation:
    """The undo that the provider must get for an item that the release has booked."""
    (key,) = AGENCY.keys_of(item)
    return Cancellation(item, f"reference of {item}", call_key=key, undo_key=undo_key_of(key))


async def saga_of(client: Client, item: str) -> str:
    (key,) = AGENCY.keys_of(item)
    return saga_among(key, await list_saga_ids(client))


def write_keys(folder: Path) -> None:
    """Give a state folder the keys of all frozen releases. Anyone can derive them, so they protect nothing."""
    payload_key = hashlib.sha256(b"payload key, only for Countermand's compatibility tests").digest()
    (folder / "payload.key").write_bytes(base64.b64encode(payload_key))
    seed = hashlib.sha256(b"audit key, only for Countermand's compatibility tests").digest()
    audit_key = Ed25519PrivateKey.from_private_bytes(seed)
    (folder / "audit.key").write_bytes(audit_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


@dataclass(frozen=True)
class Temporal:
    host: str
    pid: int
    client: Client


@asynccontextmanager
async def temporal_on(file: Path) -> AsyncGenerator[Temporal]:
    """Run Temporal's dev server on a database file, which it creates if necessary."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    host = f"127.0.0.1:{port}"
    command = [str(find_temporal().path), "server", "start-dev", "--headless", "--ip=127.0.0.1", f"--port={port}"]
    # The server stores the name of its file, which therefore has no folder.
    command += [f"--namespace={NAMESPACE}", f"--db-filename={file.name}", "--sqlite-pragma=synchronous=off"]
    command += ["--log-level=never", "--output=none", *LOW_LATENCY, *_SCANNERS_OFF]
    server = await asyncio.create_subprocess_exec(*command, cwd=file.parent, process_group=servers_group())

    async def connect() -> Client:
        return await Client.connect(host, namespace=NAMESPACE, runtime=silent_runtime())

    async def is_ready() -> bool:
        assert server.returncode is None, f"Temporal does not start on {file}"
        try:
            client = await connect()
            await register_search_attributes(client)
            await client.count_workflows(" AND ".join(f"{key.name} = 'none'" for key in SEARCH_ATTRIBUTES))
        except (RuntimeError, RPCError):
            return False
        return True

    try:
        await until(is_ready)
        yield Temporal(host, server.pid, await connect())
    finally:
        if server.returncode is None:
            server.kill()
        await server.wait()


# From a state folder to a release.


def freeze_state(folder: Path, state: Path, *, temporal_pid: int) -> None:
    """Copy the databases and files of a state folder whose programs have stopped, and the provider's bookings."""
    shutil.copytree(folder, state, ignore=shutil.ignore_patterns("*.db*", "*.key"))
    (state / _BOOKINGS_FILE).write_bytes(_BOOKINGS.dump_json(AGENCY.bookings, indent=2) + b"\n")
    for file in folder.glob("*.db"):
        with closing(sqlite3.connect(file)) as database:
            if file.name == TEMPORAL_FILE:
                rows = "".join(_temporal_rows(database, pids=(os.getpid(), temporal_pid)))
                (state / _TEMPORAL_ROWS).write_bytes(gzip.compress(rows.encode(), mtime=0))
            else:
                (state / f"{file.stem}.sql").write_text("\n".join(database.iterdump()) + "\n", "utf-8")


def _temporal_rows(database: sqlite3.Connection, pids: tuple[int, ...]) -> Iterator[str]:
    """Yield an ``INSERT`` for each row, without the names of this machine and its processes."""
    for table in _tables(database):
        if table == "cluster_membership":
            # A later server would try to reach the processes that have written this database.
            continue
        # This leaves out generated columns.
        columns = ", ".join(column[1] for column in database.execute(f"PRAGMA table_info({table})"))
        for row in database.execute(f"SELECT {columns} FROM {table}").fetchall():  # noqa: S608 - Temporal's own names
            literals = [database.execute("SELECT quote(?)", [_anonymous(value, pids)]).fetchone()[0] for value in row]
            yield f"INSERT INTO {table} ({columns}) VALUES ({', '.join(literals)});\n"  # noqa: S608


def _anonymous(value: object, pids: tuple[int, ...]) -> object:
    """Overwrite the identities of processes, such as ``123@laptop``. Their length stays, as protobuf stores it."""
    if isinstance(value, str):
        return _without_identities(value.encode(), pids).decode()
    if isinstance(value, bytes):
        return _without_identities(value, pids)
    return value


def _without_identities(data: bytes, pids: tuple[int, ...]) -> bytes:
    for process in (*pids, "temporal-system"):
        identity = f"{process}@{socket.gethostname()}".encode()
        data = data.replace(identity, b"x" * len(identity))
    return data


def _tables(database: sqlite3.Connection) -> list[str]:
    """The ordinary tables. Triggers fill those of the full-text search."""
    query = "SELECT name FROM pragma_table_list WHERE type = 'table' AND name NOT LIKE 'sqlite_%' ORDER BY name"
    return [name for (name,) in database.execute(query)]


# From a release to a state folder.


def restore_state(release: Path, folder: Path) -> None:
    """Give a state folder all that a release has written outside Temporal, and the provider its bookings of then."""
    state = release / "state"
    others = shutil.ignore_patterns("*.sql", _TEMPORAL_ROWS, _BOOKINGS_FILE)
    shutil.copytree(state, folder, ignore=others, dirs_exist_ok=True)
    write_keys(folder)
    for dump in state.glob("*.sql"):
        with closing(sqlite3.connect(folder / f"{dump.stem}.db")) as database:
            database.executescript(dump.read_text("utf-8"))
            database.execute("PRAGMA journal_mode=WAL")
    AGENCY.reset(_BOOKINGS.validate_json((state / _BOOKINGS_FILE).read_bytes()))


async def restore_temporal(release: Path, file: Path) -> None:
    """Create a database for the dev server, with the workflows that a release has left."""
    async with temporal_on(file):
        # The server has created its tables.
        pass
    rows = gzip.decompress((release / "state" / _TEMPORAL_ROWS).read_bytes()).decode()
    with closing(sqlite3.connect(file)) as database:
        emptying = "".join(f"DELETE FROM {table};" for table in _tables(database))  # noqa: S608 - Temporal's own names
        database.executescript(f"BEGIN; {emptying} {rows} COMMIT;")
