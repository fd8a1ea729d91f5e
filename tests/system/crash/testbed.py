"""The testbed of the crash matrix: Temporal on a database file, the world and a worker, in separate processes."""

import asyncio
import os
import signal
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

from temporalio.client import Client
from temporalio.contrib.pydantic import pydantic_data_converter

from countermand.runtime.embedded import servers
from countermand.runtime.embedded.endpoints import EmbeddedServerError, ServerEndpoints
from countermand.runtime.embedded.servers import EmbeddedServer, ServerPorts, run_servers
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.toolset import ToolsetInterceptor
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.janitor import schedule_janitor
from countermand.settings import Settings
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.other_demo import install_demo
from tests.support.plans_worker import serve_plans
from tests.support.servers.redis_servers import free_ports
from tests.support.servers.tcp_proxy import TcpProxy, tcp_proxy
from tests.support.toolset import SHARED
from tests.system.crash import held_model

JANITOR_EVERY = timedelta(seconds=1)


@dataclass
class CrashTestbed:
    """The running servers. The worker reaches Temporal, the world and Redis only through proxies."""

    temporal: EmbeddedServer
    world_server: EmbeddedServer
    worker: EmbeddedServer
    to_temporal: TcpProxy
    to_world: TcpProxy
    to_redis: TcpProxy
    client: Client
    world: WorldUnderTest
    task_queue: str
    group: int

    async def start(self, *started: EmbeddedServer) -> None:
        """Start servers and wait until they are healthy."""
        for server in started:
            await server.start(self.group)
        for server in started:
            await server.wait_healthy()

    async def kill(self, *killed: EmbeddedServer) -> None:
        """Send SIGKILL to servers."""
        for server in killed:
            _signal(server, signal.SIGKILL)
        for server in killed:
            assert server.process is not None
            assert await server.process.wait() == -signal.SIGKILL
        if self.temporal in killed:
            # The relay into its network has the port, and ends a moment after the server.
            await until(partial(_is_free, self.to_temporal.upstream))

    async def stop_worker(self, seconds: float) -> None:
        """Suspend the worker with SIGSTOP for some seconds."""
        assert self.worker.process is not None
        _signal(self.worker, signal.SIGSTOP)
        stopped = await asyncio.to_thread(os.waitid, os.P_PID, self.worker.process.pid, os.WSTOPPED | os.WNOWAIT)
        assert stopped is not None
        assert stopped.si_code == os.CLD_STOPPED
        await elapse(seconds)
        _signal(self.worker, signal.SIGCONT)


async def elapse(seconds: float) -> None:
    """Wait for a duration that is itself part of the test, such as the length of an outage."""
    end = asyncio.get_running_loop().time() + seconds

    async def over() -> bool:
        return asyncio.get_running_loop().time() >= end

    await until(over, within=timedelta(seconds=seconds + 30))


async def _is_free(port: int) -> bool:
    with suppress(EmbeddedServerError), ServerPorts(temporal=port).reserved():
        return True
    return False


def _signal(server: EmbeddedServer, sign: signal.Signals) -> None:
    assert server.process is not None
    server.process.send_signal(sign)


@asynccontextmanager
async def start_testbed(folder: Path) -> AsyncGenerator[CrashTestbed]:
    """Start the servers, with a janitor that sweeps every second."""
    settings = Settings(state_folder=folder, namespace="crash", task_queue="crash")
    (folder / "logs").mkdir(parents=True)
    create_development_key(folder)
    ports = free_ports()
    direct = servers.endpoints_of(settings, ports)
    temporal = servers.temporal(settings, ports, folder)
    world, valkey = servers.world(ports, folder), servers.valkey(ports, folder)
    async with AsyncExitStack() as stack:
        group = await stack.enter_async_context(run_servers(temporal, world, valkey))
        await servers.prepare_namespace(direct)
        client = await Client.connect(
            direct.temporal_host,
            namespace=direct.namespace,
            data_converter=pydantic_data_converter,
            interceptors=[ToolsetInterceptor(SHARED)],
        )
        options = SagaOptions()
        await schedule_janitor(client, options, task_queue=direct.task_queue, every=JANITOR_EVERY)
        to_temporal = await stack.enter_async_context(tcp_proxy(ports.temporal))
        to_world = await stack.enter_async_context(tcp_proxy(ports.world))
        to_redis = await stack.enter_async_context(tcp_proxy(ports.redis))
        proxied = ServerEndpoints.model_validate(
            {
                **direct.model_dump(),
                "temporal_host": f"127.0.0.1:{to_temporal.port}",
                "world_url": f"http://127.0.0.1:{to_world.port}",
                "redis_url": f"redis://127.0.0.1:{to_redis.port}/0",
            }
        )
        worker = servers.worker(settings, proxied, folder)
        serve_plans(worker)
        worker.environment["COUNTERMAND_ACCEPT_PLAIN_PAYLOADS"] = "true"
        packages = folder / "packages"
        install_demo(packages, f"{held_model.__name__}:HOLDING")
        root = Path(__file__).parents[3]
        worker.environment["PYTHONPATH"] = os.pathsep.join(map(str, (packages, root, root / "examples/order_desk/src")))
        stack.push_async_callback(worker.stop)
        testbed = CrashTestbed(
            temporal=temporal,
            world_server=world,
            worker=worker,
            to_temporal=to_temporal,
            to_world=to_world,
            to_redis=to_redis,
            client=client,
            world=WorldUnderTest(direct.world_url),
            task_queue=direct.task_queue,
            group=group,
        )
        await testbed.start(worker)
        yield testbed
