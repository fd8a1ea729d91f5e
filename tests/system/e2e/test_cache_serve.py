"""``countermand cache serve`` for a real conversation, as any MCP client sees it."""

import json
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest
from fastmcp import Client
from fastmcp.client.auth import BearerAuth
from fastmcp.client.transports import ClientTransport, StdioTransport

from countermand.cache.mcp_server import FeedPage
from countermand.cache.values import FeedEvent
from countermand.saga.model.types import JsonObject
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
TOKEN = "a token for tests"  # noqa: S105 - only for the test's own server

Mcp = Client[ClientTransport]
Serve = Callable[[Commands], AbstractAsyncContextManager[Mcp]]


@asynccontextmanager
async def over_http(commands: Commands) -> AsyncGenerator[Mcp]:
    serving = Commands(commands.folder, {"COUNTERMAND_TOKEN": TOKEN})
    process = await serving.start("cache", "serve", "--transport", "http", "--port", "0", "--json")
    assert process.stdout is not None
    try:
        url = json.loads(await process.stdout.readline())["url"]
        async with Client[ClientTransport](url, auth=BearerAuth(TOKEN)) as mcp:
            yield mcp
    finally:
        process.terminate()
        _, errors = await process.communicate()
    assert errors == b""


@asynccontextmanager
async def over_stdio(commands: Commands) -> AsyncGenerator[Mcp]:
    state = {"COUNTERMAND_STATE_FOLDER": str(commands.folder)}
    command = StdioTransport(commands.python, ["-m", "countermand", "cache", "serve"], env=state, keep_alive=False)
    async with Client[ClientTransport](command) as mcp:
        yield mcp


async def call(mcp: Mcp, tool: str, **arguments: object) -> JsonObject:
    result = await mcp.call_tool(tool, arguments, raise_on_error=False)
    assert isinstance(result.structured_content, dict), result
    return result.structured_content


def events_of(page: JsonObject) -> tuple[FeedEvent, ...]:
    return FeedPage.model_validate(page).events


@pytest.mark.gate
@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("serve", [over_stdio, over_http])
async def test_another_agent_reads_a_conversation_and_stores_a_fact(
    commands: Commands, embedded_world: WorldUnderTest, serve: Serve
) -> None:
    assert await embedded_world.active_effects() == []
    session = f"served-{uuid.uuid4().hex[:8]}"
    said = await commands.run("chat", "--session", session, "--yes", "-m", ORDER)
    assert (said.code, said.err) == (0, "")

    async with serve(commands) as mcp:
        context = await call(mcp, "get_context", session=session)
        saga = await call(mcp, "saga_status", saga_id=f"{session}/t1")
        stored = await call(mcp, "put_fact", session=session, name="city", value="Bonn", expected_version=0)
        conflict = await call(mcp, "put_fact", session=session, name="city", value="Ulm", expected_version=0)
        facts = await call(mcp, "get_facts", session=session)

        async def listed() -> bool:
            return session in str(await call(mcp, "list_sessions"))

        async def has_steps_and_words() -> bool:
            feed = await call(mcp, "read_feed", session=session, count=1000)
            if {"step", "text"} <= {event.kind for event in events_of(feed)}:
                return True
            # A worker drops the events that Redis does not take within 20 ms, as on a busy machine.
            await commands.run("chat", "--session", session, "--yes", "-m", ORDER)
            return False

        await until(listed)
        await until(has_steps_and_words)

    # If Redis was too slow for the turn's last write, the cache is a turn behind, as the version shows.
    assert context["version"] in {0, 1}
    assert (ORDER in str(context["messages"])) is (context["version"] == 1)
    assert "capture_payment" in str(saga["steps"])
    assert saga["state"] == "committed"
    assert stored == {"name": "city", "value": "Bonn", "version": 1}
    assert conflict == {"current_version": 1}
    assert facts == {"version": 1, "source": "cache", "facts": [stored]}
