"""Over HTTP, the gateway serves the operators of its tenant, each in transactions of their own."""

from pathlib import Path

import httpx2
from fastmcp import Client as McpClient
from fastmcp.client.transports import StreamableHttpTransport
from temporalio.client import Client

from countermand import Principal
from countermand.runtime.http_server import listen, serve_app, url_of
from countermand.servers.access.mcp import http_config
from countermand.servers.access.owners import owner_of_saga
from tests.support.mcp.gateways import open_gateway, open_store
from tests.support.servers.callers import EVERYONE, bearer, door_of


async def test_no_one_else_reaches_an_operators_transaction(temporal_local: Client, tmp_path: Path) -> None:
    with open_store(tmp_path) as (_, store), listen() as listener:
        url = f"{url_of(listener)}/mcp"
        transport = StreamableHttpTransport(url, headers=bearer("operator-own"))
        config: dict[str, object] = {"servers": {"store": {"url": store}}, "principal": {"tenant": "acme"}}
        async with (
            open_gateway(temporal_local, tmp_path, config) as gateway,
            serve_app(
                http_config(gateway.server.mcp, door_of("acme"), gateway.server.rules, stateless=False), listener
            ),
            McpClient(transport, mode="legacy") as ada,
            httpx2.AsyncClient(headers={"mcp-session-id": transport.get_session_id() or ""}) as http,
        ):
            await ada.call_tool("begin")
            for tool in await ada.list_tools():
                request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": tool.name}}
                assert (await http.post(url, json=request)).status_code == 401
                for caller in EVERYONE - {"operator-own"}:
                    answer = await http.post(url, json=request, headers=bearer(caller))
                    assert answer.status_code == (404 if caller.startswith("operator") else 403), (tool.name, caller)
            ping = {"jsonrpc": "2.0", "id": "ping", "method": "ping"}
            assert (await http.post(url, json=ping, headers=bearer("operator-own"))).is_success
            assert "server: not found" in (await http.post(url, json=ping, headers=bearer("operator-foreign"))).text

            report = (await ada.call_tool("commit")).structured_content or {}
            assert await owner_of_saga(temporal_local, report["id"]) == Principal(user="ada", tenant="acme")
