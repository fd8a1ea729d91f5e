"""The embedded servers: the command and the health check of each."""

import asyncio
import socket
import sys
from collections.abc import AsyncGenerator, Generator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from importlib.metadata import entry_points
from pathlib import Path

from pydantic import Field
from redis.asyncio import Redis
from temporalio.api.namespace.v1 import NamespaceConfig
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest, UpdateNamespaceRequest
from temporalio.client import Client

from countermand.cache.encoding import Cipher
from countermand.payloads.converter import data_converter
from countermand.runtime.embedded.endpoints import Endpoints
from countermand.runtime.embedded.errors import EmbeddedError
from countermand.runtime.embedded.process import STOP_DEADLINE, Server, run_servers
from countermand.runtime.embedded.programs import find_temporal, find_valkey, record_use
from countermand.runtime.embedded.state_folder import lock_folder, make_folder, write_private
from countermand.runtime.queues import Queues
from countermand.saga.history.search_attributes import SEARCH_ATTRIBUTES
from countermand.saga.model.types import Frozen, SagaOptions
from countermand.saga.recovery.janitor_schedule import schedule_janitor
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.settings import WORLD_TOKEN, Settings
from countermand.telemetry.runtimes import silent_runtime

LOW_LATENCY = (
    # By default the history service polls a shard 20 times a second. A saga is many short tasks in one shard.
    "--dynamic-config-value", "history.transferProcessorMaxPollRPS=2000",
    "--dynamic-config-value", "history.timerProcessorMaxPollRPS=2000",
    # By default a retry after milliseconds is delayed by up to a second.
    "--dynamic-config-value", 'history.timerProcessorMaxTimeShift="1ms"',
    # By default a workflow that has just closed can't be deleted for up to a minute.
    "--dynamic-config-value", 'history.transferProcessorUpdateAckInterval="1s"',
    "--dynamic-config-value", 'history.visibilityProcessorUpdateAckInterval="1s"',
)  # fmt: skip
"""Options of Temporal's dev server without which a saga mostly waits for polling intervals."""

_UI_FETCHES_NEWS = (1, 32)
"""Programs with an older server may not know the option that prevents it."""

LOW_PRIORITY = ("nice", "-n", "10")
"""Runs the swarms' worker at low priority. docs/concepts/performance.md shows how this speeds up chats."""

_COUNTERMAND = (sys.executable, "-m", "countermand")

READY_PREFIX = "ready: "
"""The start of the line that ``countermand worker`` prints once it serves."""


class Ports(Frozen):
    """The ports to serve on; 0 selects a free one. Temporal's web UI runs only if it is given a port."""

    temporal: int = Field(default=0, ge=0, le=65535)
    ui: int | None = Field(default=None, ge=0, le=65535)
    redis: int = Field(default=0, ge=0, le=65535)
    world: int = Field(default=0, ge=0, le=65535)

    def with_free_ports(self) -> "Ports":
        """The ports with every 0 replaced by a free port.

        Raises:
            EmbeddedError: A requested port is in use.
        """
        with self.reserved() as ports:
            return ports

    @contextmanager
    def reserved(self) -> Generator["Ports"]:
        """As ``with_free_ports``, but until the context ends, no other program is assigned one of them."""
        requested: set[int] = set()
        for name, port in self:
            if port in requested:
                raise EmbeddedError(f"--{name}-port: port {port} is not available (requested twice): choose another")
            requested |= {port} - {0, None}
        with ExitStack() as held:
            ports = Ports(**{name: held.enter_context(_bound(name, port)) for name, port in self if port is not None})
            if sys.platform != "linux":
                # Elsewhere, a server can't listen on a port that another socket is bound to.
                held.close()
            yield ports


@contextmanager
def _bound(name: str, port: int) -> Generator[int]:
    """Bind a port without listening, which a server with SO_REUSEADDR may still do; yields its number."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind(("127.0.0.1", port))
        except OSError as error:
            raise EmbeddedError(
                f"--{name}-port: port {port} is not available ({error.strerror}): choose another"
            ) from error
        yield holder.getsockname()[1]


def endpoints_of(settings: Settings, ports: Ports, secret: str = "") -> Endpoints:
    """The endpoints of servers on these ports; configured addresses take precedence.

    Args:
        settings: The namespace, the task queue and configured addresses.
        ports: The ports.
        secret: The password of Valkey and the world, if they have one.
    """
    user = f":{secret}@" if secret else ""
    embedded = Endpoints(
        temporal_host=f"127.0.0.1:{ports.temporal}",
        temporal_ui=f"http://127.0.0.1:{ports.ui}" if ports.ui else None,
        namespace=settings.namespace,
        task_queue=settings.task_queue,
        redis_url=f"redis://{user}127.0.0.1:{ports.redis}/0",
        world_url=f"http://{user}127.0.0.1:{ports.world}" if has_world() else "",
        embedded=True,
    )
    return embedded.model_copy(update=settings.configured_urls)


def temporal(settings: Settings, ports: Ports, folder: Path) -> Server:
    """Temporal's dev server, on a database file."""
    program = find_temporal(settings.temporal_program, folder)
    record_use(folder, "temporal", program)
    command = [
        str(program.path), "server", "start-dev", "--ip", "127.0.0.1", "--log-level", "warn",
        # The web UI accepts any host name, so any web page could cancel sagas through it.
        "--port", str(ports.temporal), *(["--ui-port", str(ports.ui)] if ports.ui else ["--headless"]),
        # The same holds for the HTTP API, which can't be switched off. No request has this host name.
        "--dynamic-config-value", 'frontend.httpAllowedHosts=["no host"]',
        *(["--ui-disable-news-fetch"] if program.version >= _UI_FETCHES_NEWS else []),
        "--namespace", settings.namespace, *(f"--search-attribute={key.name}=Keyword" for key in SEARCH_ATTRIBUTES),
        "--db-filename", str(folder / "temporal.db"),
        "--sqlite-pragma", "journal_mode=wal", "--sqlite-pragma", "synchronous=normal",
        *LOW_LATENCY,
        # Otherwise it checks for new versions over the network.
        "--dynamic-config-value", "frontend.enableServerVersionCheck=false",
    ]  # fmt: skip

    async def healthy() -> bool:
        client = await Client.connect(
            f"127.0.0.1:{ports.temporal}", namespace=settings.namespace, runtime=silent_runtime()
        )
        await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=settings.namespace))
        return True

    return Server("temporal", command, healthy, folder / "logs" / "temporal.log")


@asynccontextmanager
async def temporal_alone(settings: Settings) -> AsyncGenerator[Endpoints]:
    """Run the state folder's Temporal without workers, and keep other commands from starting them meanwhile.

    Raises:
        EmbeddedError: The servers are running.
    """
    folder = settings.state_folder
    await asyncio.to_thread(make_folder, folder)
    with lock_folder(folder) as lock:
        if lock is None:
            raise EmbeddedError("the embedded servers run, with their workers: stop them first (countermand down)")
        with Ports().reserved() as ports:
            async with run_servers(temporal(settings, ports, folder)):
                yield endpoints_of(settings, ports)


async def prepare_namespace(endpoints: Endpoints, cipher: Cipher | None = None) -> None:
    """Set a new namespace's retention, which is 24 hours by default, and create the janitor's schedule."""
    client = await Client.connect(
        endpoints.temporal_host,
        namespace=endpoints.namespace,
        data_converter=data_converter(cipher),
        runtime=silent_runtime(),
    )
    config = NamespaceConfig()
    config.workflow_execution_retention_ttl.FromTimedelta(RETENTION_AT_LEAST)
    await client.workflow_service.update_namespace(UpdateNamespaceRequest(namespace=endpoints.namespace, config=config))
    await schedule_janitor(client, SagaOptions(), task_queue=endpoints.task_queue)


def valkey(settings: Settings, ports: Ports, folder: Path, secret: str = "") -> Server:
    """Valkey without persistence: the cache can always be rebuilt from Temporal."""
    program = find_valkey(settings.redis_program)
    record_use(folder, "valkey", program)
    # In a file, because every user of the machine can read the arguments of processes.
    config = write_private(folder / "valkey.conf", f'requirepass "{secret}"\n')
    command = [str(program.path), str(config), "--bind", "127.0.0.1", "--port", str(ports.redis), "--save", ""]

    async def healthy() -> bool:
        async with Redis(host="127.0.0.1", port=ports.redis, password=secret or None, socket_timeout=1) as client:
            return bool(await client.ping())

    return Server("valkey", command, healthy, folder / "logs" / "valkey.log")


def has_world() -> bool:
    """Whether an installed package adds the command ``world``, which serves its simulated providers."""
    return bool(entry_points(group="countermand.commands", name="world"))


def world(ports: Ports, folder: Path, secret: str = "") -> Server:
    """The simulated providers of an installed package, on a database file."""
    command = [*_COUNTERMAND, "world", "serve", "--port", str(ports.world), "--db", str(folder / "world.db")]

    async def healthy() -> bool:
        reader, writer = await asyncio.open_connection("127.0.0.1", ports.world)
        with closing(writer):
            writer.write(f"GET /healthz HTTP/1.0\r\nHost: 127.0.0.1:{ports.world}\r\n\r\n".encode())
            return b" 200 " in await asyncio.wait_for(reader.readline(), timeout=5)

    return Server("world", command, healthy, folder / "logs" / "world.log", {WORLD_TOKEN: secret})


def worker(settings: Settings, endpoints: Endpoints, folder: Path, queues: Queues = "all") -> Server:
    """A worker for these servers. It waits until Temporal responds."""

    async def healthy() -> bool:
        return READY_PREFIX in server.output()

    name = "swarm-worker" if queues == "swarms" else "worker"
    priority = LOW_PRIORITY if queues == "swarms" else ()
    # These servers outlive the command that has started them, and would keep an old version of its graph.
    command = [*priority, *_COUNTERMAND, "worker", "--no-project", "--queues", queues]
    # It must have exited before it is killed.
    drain = {"drain_seconds": min(settings.drain_seconds, STOP_DEADLINE - 2)}
    passed_on = settings.model_copy(update=endpoints.model_dump(exclude={"temporal_ui", "embedded"}) | drain)
    server = Server(name, command, healthy, folder / "logs" / f"{name}.log", passed_on.environment)
    return server
