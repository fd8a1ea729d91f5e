"""Runs the application of ``travel.py``, with Temporal's dev server, and with SQLite or PostgreSQL."""

import asyncio
import base64
import hashlib
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psycopg
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from temporalio.client import Client
from temporalio.service import RPCError

from countermand import Countermand, Settings
from countermand.agents.chat.served_graph import ServedGraph
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.runtime.embedded.programs import find_temporal
from countermand.runtime.embedded.servers import LOW_LATENCY
from countermand.saga.history.temporal_queries import SEARCH_ATTRIBUTES
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.saga_reader import list_saga_ids
from countermand.telemetry.runtimes import silent_runtime
from countermand.testing.servers import servers_group, until
from tests.integration.compatibility.agency import AGENCY
from tests.integration.compatibility.travel import CENTURY, adas_agent_of, agent_of, application, guide_of
from tests.support.keys import saga_among
from tests.support.own_graphs import NO_REDIS
from tests.support.servers.postgres import dsn, serve_postgresql

NAMESPACE = "frozen"
TEMPORAL_FILE = "temporal.db"

DATABASES = ("sqlite", "postgresql")
"""Where Countermand's own tables are. Temporal and LangGraph's checkpointer always use SQLite."""

_SCANNERS_OFF = (
    "--dynamic-config-value=worker.historyScannerEnabled=false",
    "--dynamic-config-value=worker.taskQueueScannerEnabled=false",
)
"""These cleanups of Temporal's run on a schedule, so what they do would depend on the date."""


@dataclass(frozen=True)
class Storage:
    """A state folder, and the URL of each database that is not in it, by the name of its setting."""

    folder: Path
    urls: dict[str, str]

    def settings(self, **more: object) -> Settings:
        return Settings(
            namespace=NAMESPACE,
            test_server=True,
            redis_url=NO_REDIS,
            state_folder=self.folder,
            record_days=CENTURY.days,
            **self.urls,
            **more,
        )


@asynccontextmanager
async def new_storage(folder: Path, database: str) -> AsyncGenerator[Storage]:
    """Empty databases of one of the ``DATABASES``, and the keys of all frozen releases."""
    _write_keys(folder)
    if database == "sqlite":
        yield Storage(folder, {})
        return
    async with serve_postgresql() as port:
        urls = {name: dsn(port, name) for name in ("audit_database", "audit_salts")}
        async with await psycopg.AsyncConnection.connect(dsn(port), autocommit=True) as server:
            for name in urls:
                await server.execute(f"CREATE DATABASE {name}")
        yield Storage(folder, urls)


def _write_keys(folder: Path) -> None:
    """Anyone can derive these keys, so they protect nothing."""
    payload_key = hashlib.sha256(b"payload key, only for Countermand's compatibility tests").digest()
    (folder / "payload.key").write_bytes(base64.b64encode(payload_key))
    seed = hashlib.sha256(b"audit key, only for Countermand's compatibility tests").digest()
    audit_key = Ed25519PrivateKey.from_private_bytes(seed)
    (folder / "audit.key").write_bytes(audit_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


@dataclass(frozen=True)
class Deployment:
    """The running application. Its graphs keep their threads in LangGraph's own SQLite checkpointer."""

    sagas: Countermand
    agent: object
    adas_agent: object
    guide: object

    async def serve(self) -> ServedGraph:
        return await asyncio.to_thread(self.sagas.serve, agent_of(self.sagas), name="travel")

    async def say(self, session: str, text: str) -> str:
        """Send a message to the served graph, which keeps its threads in Countermand's database; return the ending."""
        return (await self.sagas.chat(await self.serve(), session=session).asay(text)).ending

    async def run_batch(self):
        """Start or resume a batch whose second line fails, which pauses it."""
        lines = ["book:tram", "book:scooter book:car", "book:zeppelin"]
        return await self.sagas.arun_batch(
            lines, graph=await self.serve(), idempotency_key="monday", concurrency=1, stop_after_failures=1
        )

    async def saga_of(self, item: str) -> str:
        (key,) = AGENCY.keys_of(item)
        return saga_among(key, await list_saga_ids(await self.sagas.client()))

    async def decide(self, saga_id: str, step_no: int, choice: ResidualAction) -> None:
        decision = ResidualDecision(step_no=step_no, choice=choice, by="grace", reason="checked at the agency")
        await decide(await self.sagas.client(), saga_id, decision)


@asynccontextmanager
async def deployed(settings: Settings) -> AsyncGenerator[Deployment]:
    async with (
        AsyncSqliteSaver.from_conn_string(str(settings.state_folder / "threads.db")) as threads,
        application(settings) as sagas,
    ):
        yield Deployment(sagas, agent_of(sagas, threads), adas_agent_of(sagas, threads), guide_of(sagas, threads))


@dataclass(frozen=True)
class Temporal:
    host: str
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
        except RuntimeError, RPCError:
            return False
        return True

    try:
        await until(is_ready)
        yield Temporal(host, await connect())
    finally:
        if server.returncode is None:
            server.kill()
        await server.wait()
