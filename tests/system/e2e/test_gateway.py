"""``countermand gateway`` while clients, gateways, workers and servers are killed: all is kept, or all is undone."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncGenerator
from pathlib import Path

import httpx2
import pytest
import yaml
from fastmcp import Client
from fastmcp.client.auth import BearerAuth
from mcp import Client as OfficialClient
from mcp.client.streamable_http import streamable_http_client

from countermand.testing.waiting import DEADLINE, until
from tests.support.commands import Commands, Running, pids_of
from tests.support.mcp.store import Store

TOKEN = "a token for tests"  # noqa: S105 - only for the test's own server
REPOSITORY = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> tuple[Store, Store]:
    return Store(tmp_path_factory.mktemp("one")), Store(tmp_path_factory.mktemp("two"))


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory, stores: tuple[Store, Store]) -> Path:
    reserve = {
        "do": "reserve",
        "key": "idempotency_key",
        "rejects_late_calls": True,
        "undo": {"tool": "release", "args": {"id": "$.key"}},
    }
    servers = {
        name: {
            "command": sys.executable,
            "args": ["-m", "tests.support.mcp.store", str(store.folder)],
            "cwd": str(REPOSITORY),
            "prefix": f"{name}_",
            "tools": [reserve],
        }
        for name, store in zip(("one", "two"), stores, strict=True)
    }
    path = tmp_path_factory.mktemp("config") / "shop.yaml"
    path.write_text(yaml.safe_dump({"servers": servers}))
    return path


@pytest.fixture(scope="module")
async def served(commands: Commands, running: Running, config: Path) -> AsyncGenerator[tuple[str, int]]:
    """The URL of a gateway, and its process."""
    assert running.endpoints
    serving = Commands(commands.folder, {"COUNTERMAND_TOKEN": TOKEN})
    process = await serving.start("gateway", str(config), "--transport", "http", "--port", "0", "--json")
    assert process.stdout is not None
    try:
        url: str = json.loads(await process.stdout.readline())["url"]
        async with Client(url, auth=BearerAuth(TOKEN), timeout=DEADLINE) as client:

            async def serves_both() -> bool:
                return {"one_reserve", "two_reserve"} <= {tool.name for tool in await client.list_tools()}

            await until(serves_both)
        yield url, process.pid
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def test_the_official_client_has_a_failed_third_call_undone_on_both_servers(
    served: tuple[str, int], stores: tuple[Store, Store]
) -> None:
    one, two = (store.emptied() for store in stores)
    async with (
        httpx2.AsyncClient(headers={"Authorization": f"Bearer {TOKEN}"}, timeout=DEADLINE) as http,
        OfficialClient(streamable_http_client(served[0], http_client=http)) as client,
    ):
        await client.call_tool("begin", {})
        await client.call_tool("one_reserve", {"item": "chair"})
        await client.call_tool("two_reserve", {"item": "table"})
        two.set_fault("lose")
        failed = await client.call_tool("two_reserve", {"item": "lamp"})

    assert failed.is_error
    assert (one.items(), two.items()) == ([], [])
    assert two.effects() == ["reserve table", "reserve lamp", "release lamp", "release table"]


async def test_a_transaction_survives_its_worker_and_a_foreign_server(
    served: tuple[str, int], config: Path, stores: tuple[Store, Store]
) -> None:
    one, two = (store.emptied() for store in stores)
    async with Client(served[0], auth=BearerAuth(TOKEN), timeout=DEADLINE) as client:
        await client.call_tool("begin")
        await client.call_tool("one_reserve", {"item": "chair"})
        for pid in pids_of("tests.support.mcp.store", str(one.folder)):
            os.kill(pid, signal.SIGKILL)
        await client.call_tool("two_reserve", {"item": "table"})
        for pid in pids_of("gateway worker", str(config)):
            os.kill(pid, signal.SIGKILL)
        await client.call_tool("one_reserve", {"item": "lamp"})
        assert (one.items(), two.items()) == (["chair", "lamp"], ["table"])
        await client.call_tool("abort")

    assert (one.items(), two.items()) == ([], [])


@pytest.mark.usefixtures("served")
async def test_a_killed_client_leaves_nothing_behind(
    commands: Commands, config: Path, stores: tuple[Store, Store]
) -> None:
    one = stores[0].emptied()
    client = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.support.mcp.gateway_client", str(config),
        stdout=asyncio.subprocess.PIPE, cwd=REPOSITORY,
        env={**os.environ, "COUNTERMAND_STATE_FOLDER": str(commands.folder)},
    )  # fmt: skip
    assert client.stdout is not None
    assert await client.stdout.readline() == b"reserved\n"
    assert one.items() == ["chair"]

    client.kill()
    await client.wait()

    async def released() -> bool:
        return one.items() == []

    await until(released)


async def test_a_killed_gateway_leaves_nothing_behind(served: tuple[str, int], stores: tuple[Store, Store]) -> None:
    one = stores[0].emptied()
    client = Client(served[0], auth=BearerAuth(TOKEN), timeout=DEADLINE)
    async with client:
        await client.call_tool("begin")
        await client.call_tool("one_reserve", {"item": "chair"})
        os.kill(served[1], signal.SIGKILL)

    async def released() -> bool:
        return one.items() == []

    await until(released)
