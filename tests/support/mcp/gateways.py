"""A gateway in this process: a real Temporal server, foreign servers over HTTP, and clients in memory."""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from threading import Thread

import mcp_types
import uvicorn
from fastmcp import Client as McpClient
from fastmcp import FastMCP
from fastmcp.client.transports import FastMCPTransport
from temporalio.client import Client

from countermand import Policy, Principal
from countermand.runtime.approver import load_approver
from countermand.runtime.embedded.state_folder import lock_folder, make_folder
from countermand.runtime.http_server import listen, url_of
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.policy.approvals import decide_approval
from countermand.servers.gateway.backend.foreign import pass_on
from countermand.servers.gateway.backend.worker import GatewayPlugin, Steps, folder_of, serving
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.frontend.server import GatewayServer
from countermand.servers.gateway.frontend.supervisor import WorkerSupervisor
from countermand.servers.gateway.link import Hub, open_hub
from countermand.servers.gateway.steps import Servers
from countermand.settings import Settings
from countermand.testing.env import replay_all
from tests.support.mcp.store import Store, server_of

Mcp = McpClient[FastMCPTransport]


@contextmanager
def open_store(folder: Path) -> Generator[tuple[Store, str]]:
    """A foreign server in a thread, and its URL."""
    store = Store(folder)
    with serve_mcp(server_of(store)) as url:
        yield store, url


@contextmanager
def serve_mcp(mcp: FastMCP) -> Generator[str]:
    """Serve in a thread; yields the URL."""
    with listen() as listener:
        server = uvicorn.Server(uvicorn.Config(mcp.http_app(), log_level="critical", ws="none"))
        thread = Thread(target=lambda: asyncio.run(server.serve([listener])))
        thread.start()
        try:
            yield f"{url_of(listener)}/mcp"
        finally:
            server.should_exit = server.force_exit = True
            thread.join()


@dataclass
class Gateway:
    """A running gateway."""

    server: GatewayServer
    temporal: Client
    hub: Hub
    queue: str
    settings: Settings
    config: GatewayConfig
    audit: AuditLog
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def grant(self, approval_id: str, by: str = "ada") -> None:
        """Approve a call, as the user of the servers."""
        signer = load_approver(self.settings)
        await decide_approval(self.temporal, approval_id, granted=True, by=by, signer=signer)

    @asynccontextmanager
    async def with_policy(self, policy: Policy, principal: Principal) -> AsyncGenerator["Gateway"]:
        """Another gateway in front of the same worker."""
        supervisor = WorkerSupervisor(
            self.config, self.settings.state_folder / "gateway.yaml", self.settings, lambda: None
        )
        async with supervisor.running():
            server = GatewayServer(
                self.config.model_copy(update={"policy": policy, "principal": principal}), supervisor
            )
            server.ready.set_result((self.temporal, self.queue))
            yield replace(self, server=server)

    @asynccontextmanager
    async def connect(self, **options: object) -> AsyncGenerator[Mcp]:
        """A client; it disconnects when the context ends."""
        async with McpClient(FastMCPTransport(self.server.mcp), mode="legacy", **options) as client:  # pyright: ignore[reportArgumentType]
            yield client


@asynccontextmanager
async def open_gateway(temporal: Client, folder: Path, config: dict[str, object]) -> AsyncGenerator[Gateway]:
    """Run a gateway with this configuration; afterwards, the histories of its transactions are replayed."""
    loaded = GatewayConfig.model_validate({"name": f"gateway-{uuid.uuid4().hex[:8]}", **config})
    settings, queue = Settings(state_folder=folder), f"gateway-{uuid.uuid4().hex[:12]}"
    place = folder_of(settings, loaded)
    make_folder(place)
    async with AsyncExitStack() as stack:
        stack.enter_context(lock_folder(place))
        servers: Servers = {}
        hub = await stack.enter_async_context(open_hub(place, partial(pass_on, servers)))
        steps = Steps(hub, servers)
        create_development_key(folder)
        audit = AuditLog.in_folder(folder)
        stack.callback(audit.close)
        client = await Client.connect(
            temporal.service_client.config.target_host,
            namespace=temporal.namespace,
            plugins=[GatewayPlugin(steps, audit, None)],
        )
        await stack.enter_async_context(serving(loaded, client, steps, folder=place, task_queue=queue))
        changed = asyncio.Event()
        supervisor = WorkerSupervisor(loaded, folder / "gateway.yaml", settings, changed.set)
        await stack.enter_async_context(supervisor.running())
        server = GatewayServer(loaded, supervisor)
        server.ready.set_result((client, queue))
        following = asyncio.create_task(server.follow_changes(changed))
        stack.callback(following.cancel)
        yield Gateway(server, client, hub, queue, settings, loaded, audit)
    await replay_all(client, queue)


async def call(client: Mcp, tool: str, **arguments: object) -> mcp_types.CallToolResult:
    """Call a tool; an error is returned."""
    return await client.call_tool_mcp(tool, arguments)


def text_of(result: mcp_types.CallToolResult) -> str:
    return "\n".join(block.text for block in result.content if isinstance(block, mcp_types.TextContent))
