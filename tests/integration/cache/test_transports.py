"""The MCP server over HTTP, and in a separate process over stdio."""

import json
import subprocess
import sys
from collections.abc import AsyncGenerator

import httpx2
import pytest
import uvicorn
from fastmcp import Client
from fastmcp.client.auth import BearerAuth
from starlette.responses import Response

from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.http_server import listen, load_access_control, serve_app, url_of
from countermand.saga.model.types import JsonObject
from countermand.servers.access.control import AccessControl
from countermand.servers.access.mcp import http_config
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash
from countermand.servers.mcp_sessions import TOOL_RULES
from countermand.settings import Settings
from tests.support.contexts import context
from tests.support.mcp.sessions import Sessions
from tests.support.servers.redis_servers import RedisServer

TOKEN = "a token for tests"  # noqa: S105 - only for this test's server
MODULE = ["-m", "tests.support.mcp.cache_server"]
LIST_TOOLS: JsonObject = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
INITIALIZE: JsonObject = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "initialize",
    "params": {
        "protocolVersion": "2025-06-18",
        "capabilities": {},
        "clientInfo": {"name": "test", "version": "1"},
    },
}
READ_FEED: JsonObject = {
    "jsonrpc": "2.0",
    "id": 2,
    "method": "tools/call",
    "params": {"name": "read_feed", "arguments": {"session": "s1"}},
}


@pytest.fixture
async def url(cache: ContextCache, feed: SessionFeed) -> AsyncGenerator[str]:
    access = AccessControl({token_hash(TOKEN): AuthenticatedUser(name="ada", role=UserRole.VIEWER)}, RequestQuotas(600))
    config = http_config(create_server(Sessions(), cache, feed), access, TOOL_RULES)
    with listen() as listener:
        async with serve_app(config, listener):
            yield f"{url_of(listener)}/mcp"


async def test_over_http_a_client_with_the_token_reads_a_context(url: str, other_worker: ContextCache) -> None:
    async with Client(url, auth=BearerAuth(TOKEN)) as mcp:
        result = await mcp.call_tool("get_context", {"session": "s1"})
    assert result.structured_content
    assert result.structured_content["digest"] == context(3).digest
    assert await other_worker.latest("s1") == context(3)


@pytest.mark.parametrize("token", [None, "a token for tests!", "ein Schlüssel"])
async def test_over_http_a_client_without_the_token_is_rejected(url: str, token: str | None) -> None:
    headers = {} if token is None else {b"Authorization": f"Bearer {token}".encode()}
    async with httpx2.AsyncClient() as http:
        answer = await http.post(url, json=LIST_TOOLS, headers=headers)
    assert answer.status_code == 401
    assert "s1" not in answer.text


async def test_an_outage_of_the_identity_provider_does_not_make_a_client_drop_its_token(
    cache: ContextCache, feed: SessionFeed
) -> None:
    with listen() as provider, listen() as listener:
        access = load_access_control(Settings(oidc_issuer=url_of(provider)), None, {})
        down = uvicorn.Config(Response(status_code=502), log_config=None, lifespan="off")
        config = http_config(create_server(Sessions(), cache, feed), access, TOOL_RULES)
        async with serve_app(down, provider), serve_app(config, listener), httpx2.AsyncClient() as http:
            headers = {"Authorization": "Bearer a.b.c"}
            answer = await http.post(f"{url_of(listener)}/mcp", json=LIST_TOOLS, headers=headers)

    assert answer.status_code == 503


async def test_over_http_a_request_from_another_origin_is_rejected(url: str) -> None:
    headers = {"Authorization": f"Bearer {TOKEN}", "Host": "evil.example", "Origin": "http://evil.example"}
    async with httpx2.AsyncClient() as http:
        answer = await http.post(url, json=LIST_TOOLS, headers=headers)
    assert answer.status_code in {403, 421}


@pytest.mark.nightly
def test_over_stdio_only_protocol_messages_are_written_when_redis_dies(valkey: RedisServer) -> None:
    command = [sys.executable, *MODULE, valkey.url]
    server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    with server:

        def send(message: JsonObject) -> None:
            assert server.stdin
            server.stdin.write(json.dumps(message) + "\n")
            server.stdin.flush()

        def request(message: JsonObject) -> JsonObject:
            assert server.stdout
            send(message)
            return json.loads(server.stdout.readline())["result"]

        request(INITIALIZE)
        send({"jsonrpc": "2.0", "method": "notifications/initialized"})
        assert request(READ_FEED)["structuredContent"] == {"available": True, "after": "0", "events": []}
        valkey.kill()
        assert request(READ_FEED)["structuredContent"] == {"available": False, "after": "0", "events": []}
        _, errors = server.communicate()
    assert "Redis is unavailable" in errors
