"""What passes through the gateway unchanged: schemas, results, progress, changed tools; and who approves calls."""

import asyncio
import sys
from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import mcp_types
import pytest
from fastmcp import Client as McpClient
from fastmcp import FastMCP
from fastmcp.client.elicitation import ElicitResult
from fastmcp.client.messages import MessageHandler
from fastmcp.client.transports import ClientTransport, FastMCPTransport
from fastmcp.resources import ResourceTemplate, TextResource
from fastmcp.server.middleware import Middleware
from mcp import MCPError
from pydantic import AnyUrl
from temporalio.client import Client
from typing_extensions import override

from countermand import ApprovalRequest
from countermand.saga.policy.approvals import pending_approvals
from countermand.servers.gateway.backend.foreign import contents_of
from countermand.testing.waiting import until
from tests.support.mcp.gateways import Gateway, call, open_gateway, open_store, text_of
from tests.support.mcp.store import PNG, Store


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Generator[tuple[Store, str]]:
    with open_store(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture
def store(opened: tuple[Store, str]) -> Store:
    return opened[0].emptied()


@pytest.fixture(scope="module")
async def gateway(
    temporal_local: Client, tmp_path_factory: pytest.TempPathFactory, opened: tuple[Store, str]
) -> AsyncGenerator[Gateway]:
    reserve = {
        "do": "reserve",
        "key": "idempotency_key",
        "undo": {"tool": "release", "args": {"id": "$.key"}},
        "limit": {"count": 2},
    }
    config: dict[str, object] = {"idle": 2, "servers": {"store": {"url": opened[1], "tools": [reserve]}}}
    async with open_gateway(temporal_local, tmp_path_factory.mktemp("state"), config) as running:
        yield running


async def test_tools_are_listed_as_their_server_lists_them(gateway: Gateway, opened: tuple[Store, str]) -> None:
    async with McpClient(opened[1], mode="legacy") as direct, gateway.connect() as client:
        own = {tool.name: tool for tool in await direct.list_tools()}
        offered = {tool.name: tool for tool in await client.list_tools()}

    reserve = own.pop("reserve").input_schema["properties"]
    assert {name: offered[name] for name in own} == own
    assert offered["reserve"].input_schema["properties"] == {
        name: schema for name, schema in reserve.items() if name != "idempotency_key"
    }
    assert "oneOf" in str(own["choose"].input_schema)


async def test_results_arrive_as_their_server_sent_them(gateway: Gateway, opened: tuple[Store, str]) -> None:
    calls: tuple[tuple[str, dict[str, object]], ...] = (
        ("picture", {}),
        ("held", {}),
        ("choose", {"what": {"kind": "colour"}}),
    )
    async with McpClient(opened[1], mode="legacy") as direct, gateway.connect() as client:
        for tool, arguments in calls:
            assert await client.call_tool_mcp(tool, arguments) == await direct.call_tool_mcp(tool, arguments)
        picture = (await call(client, "picture")).content[0]

    assert isinstance(picture, mcp_types.ImageContent)
    assert picture.data == "iVBORw0KGgo="
    assert len(PNG) == 8


async def test_resources_and_prompts_pass_through_unchanged(gateway: Gateway, opened: tuple[Store, str]) -> None:
    prompt, chair = mcp_types.PromptReference(name="offer"), {"item": "chair"}
    async with McpClient(opened[1], mode="legacy") as direct, gateway.connect() as client:
        assert [str(resource.uri) for resource in await direct.list_resources()] == ["store://picture"]
        assert await client.list_resources() == await direct.list_resources()
        assert await client.list_resource_templates() == await direct.list_resource_templates()
        assert await client.list_prompts() == await direct.list_prompts()
        for uri in ("store://picture", "store://label/red chair"):
            assert await client.read_resource(uri) == await direct.read_resource(uri)
        assert await client.get_prompt("offer", chair) == await direct.get_prompt("offer", chair)
        assert (await client.complete(prompt, {"name": "item", "value": "ch"})).values == ["chair"]
        with pytest.raises(MCPError, match="store://none"):
            await client.read_resource("store://none")


async def test_a_server_without_the_templates_that_it_declares_still_has_its_resources() -> None:
    class NoTemplates(Middleware):
        @override
        async def on_list_resource_templates(self, context: object, call_next: object) -> list[ResourceTemplate]:
            raise MCPError(mcp_types.METHOD_NOT_FOUND, "Method not found")

    partial = FastMCP("partial", middleware=[NoTemplates()])
    partial.add_resource(TextResource(uri=AnyUrl("file:///stock"), name="stock", text="3 chairs"))
    transport = FastMCPTransport(partial)

    async with McpClient[ClientTransport](transport, mode="legacy") as client:
        assert [one.name for one in await contents_of(client)] == ["stock"]


async def test_a_prefix_separates_the_resources_and_prompts_of_two_servers(
    temporal_local: Client, tmp_path: Path, opened: tuple[Store, str]
) -> None:
    servers = {"one": {"url": opened[1]}, "two": {"url": opened[1], "prefix": "second_"}}
    async with open_gateway(temporal_local, tmp_path, {"servers": servers}) as both, both.connect() as client:
        uris = [str(resource.uri) for resource in await client.list_resources()]
        (link,) = (await call(client, "second_link")).content
        (label,) = await client.read_resource("store://second_/label/chair")
        prompts = [prompt.name for prompt in await client.list_prompts()]
        offer = await client.get_prompt("second_offer", {"item": "chair"})

    assert uris == ["store://picture", "store://second_/picture"]
    assert isinstance(link, mcp_types.ResourceLink)
    assert str(link.uri) == uris[1]
    assert isinstance(label, mcp_types.TextResourceContents)
    assert label.text == "label of chair"
    assert prompts == ["offer", "second_offer"]
    assert "Offer chair" in str(offer.messages[0].content)


async def test_progress_is_forwarded(gateway: Gateway, store: Store) -> None:
    seen: list[tuple[float, float | None, str | None]] = []

    async def report(progress: float, total: float | None, message: str | None) -> None:
        seen.append((progress, total, message))
        store.set_fault("")

    store.set_fault("hang")
    async with gateway.connect() as client:
        await client.call_tool("slow", progress_handler=report)

    assert seen[0] == (1, 2, "half")


async def test_a_tool_that_its_server_adds_is_announced_and_offered(gateway: Gateway) -> None:
    changed = asyncio.Event()

    class Changes(MessageHandler):
        @override
        async def on_tool_list_changed(self, message: mcp_types.ToolListChangedNotification) -> None:
            changed.set()

    async with gateway.connect(message_handler=Changes()) as client:
        await call(client, "grow")
        await asyncio.wait_for(changed.wait(), 30)

        assert text_of(await call(client, "grown")) == "new"


@pytest.mark.parametrize(("answer", "shipped"), [("accept", ["ship chair"]), ("decline", [])])
async def test_the_person_at_the_client_approves_what_cannot_be_undone(
    gateway: Gateway, store: Store, answer: str, shipped: list[str]
) -> None:
    async def ask(message: str, *_: object) -> ElicitResult[dict[str, bool]]:
        assert "ship" in message
        return ElicitResult(action="accept" if answer == "accept" else "decline", content={"value": True})

    async with gateway.connect(elicitation_handler=ask) as client:
        await call(client, "ship", item="chair")

    assert store.effects() == shipped


async def test_a_transaction_is_kept_after_a_call_that_cannot_be_undone(gateway: Gateway, store: Store) -> None:
    async def ask(*_: object) -> ElicitResult[dict[str, bool]]:
        return ElicitResult(action="accept", content={"value": True})

    async with gateway.connect(elicitation_handler=ask) as client:
        await call(client, "begin")
        await call(client, "reserve", item="chair")
        await call(client, "ship", item="chair")
        aborted = await call(client, "abort")

    assert aborted.is_error
    assert "an operator must decide what remains" in text_of(aborted)
    assert store.effects() == ["reserve chair", "ship chair"]


async def request_for(gateway: Gateway, tool: str) -> ApprovalRequest:
    """Wait for the one approval request for a tool; other tests leave theirs in the same inbox."""
    requests: list[ApprovalRequest] = []

    async def requested() -> bool:
        requests.extend(request for request in await pending_approvals(gateway.temporal) if request.tool == tool)
        return bool(requests)

    await until(requested)
    (request,) = requests
    return request


async def test_an_operator_approves_for_a_client_that_cannot_ask(gateway: Gateway, store: Store) -> None:
    async with gateway.connect() as client:
        shipping = asyncio.create_task(call(client, "ship", item="chair"))

        request = await request_for(gateway, "store/ship")
        await gateway.grant(request.id)
        result = await shipping

    assert text_of(result) == "shipped chair"
    assert store.effects() == ["ship chair"]


async def test_a_limit_refuses_further_calls_of_a_transaction(gateway: Gateway, store: Store) -> None:
    async with gateway.connect() as client:
        await call(client, "begin")
        results = [await call(client, "reserve", item=item) for item in ("a", "b", "c")]
        await call(client, "commit")

    assert [result.is_error for result in results] == [False, False, True]
    assert "may be called 2 times" in text_of(results[2])
    assert store.items() == ["a", "b"]


async def test_a_silent_clients_transaction_is_rolled_back_and_its_next_call_says_so(
    gateway: Gateway, store: Store
) -> None:
    async with gateway.connect() as client:
        await call(client, "begin")
        await call(client, "reserve", item="chair")

        async def released() -> bool:
            return store.items() == []

        await until(released)
        late = await call(client, "reserve", item="table")

    assert late.is_error
    assert "the client was silent for 2 s" in text_of(late)
    assert store.items() == []


async def test_a_dry_run_shows_what_calls_would_do(gateway: Gateway, store: Store) -> None:
    calls: list[dict[str, object]] = [
        {"tool": "reserve", "arguments": {"item": "chair"}},
        {"tool": "reserve", "arguments": {}},
        {"tool": "ship", "arguments": {"item": "chair"}},
    ]
    async with gateway.connect() as client:
        result = await call(client, "dry_run", calls=calls)

    assert result.structured_content is not None
    reserve, invalid, ship = result.structured_content["calls"]
    assert (reserve["runs"], reserve["undo"], reserve["needs_approval"]) == (True, "release", False)
    assert invalid["reason"] == 'not run: "item" is a required property'
    assert (ship["effect"], ship["needs_approval"]) == ("irreversible", True)
    assert store.effects() == []


async def test_a_held_transaction_waits_for_an_operator(
    temporal_local: Client, tmp_path: Path, opened: tuple[Store, str], store: Store
) -> None:
    tools = [{"do": "reserve", "undo": {"tool": "release", "args": {"id": "$.result.id"}}}]
    config: dict[str, object] = {"on_disconnect": "hold", "servers": {"held": {"url": opened[1], "tools": tools}}}
    async with open_gateway(temporal_local, tmp_path, config) as holding:
        async with holding.connect() as client:
            await call(client, "begin")
            await call(client, "reserve", item="chair")

        request = await request_for(holding, "keep_transaction")
        assert request.args == {"steps": ["1: held/reserve"]}
        await holding.grant(request.id)
        report = await holding.temporal.get_workflow_handle(request.id.rpartition(":")[0]).result()

    assert report["report"]["state"] == "committed"
    assert store.items() == ["chair"]


async def test_a_silent_server_keeps_back_neither_the_tools_nor_the_instructions_of_another(
    temporal_local: Client, tmp_path: Path, opened: tuple[Store, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("countermand.servers.gateway.backend.foreign.START_TIMEOUT", 86_400)
    silent = {"command": sys.executable, "args": ["-c", "import sys; sys.stdin.read()"]}
    config: dict[str, object] = {"servers": {"silent": silent, "store": {"url": opened[1]}}}

    async with open_gateway(temporal_local, tmp_path, config) as running, running.connect() as client:
        assert not (await call(client, "held")).is_error
        assert "Items are named in the singular." in (client.instructions or "")
