"""The reference servers behind one gateway, configured with their presets."""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.testing import until
from tests.support.mcp.gateways import Gateway, Mcp, open_gateway
from tests.support.programs import MCP_FILESYSTEM, MCP_GIT, MCP_MEMORY


@pytest.fixture(scope="package")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("home")
    (folder / "trash").mkdir()
    return folder


@pytest.fixture(scope="package")
async def gateway(temporal_local: Client, home: Path) -> AsyncGenerator[Gateway]:
    servers = {
        "filesystem": {"command": str(MCP_FILESYSTEM.require()), "args": [str(home)], "trash": "trash"},
        "memory": {"command": str(MCP_MEMORY.require()), "env": {"MEMORY_FILE_PATH": str(home / "memory.jsonl")}},
        "git": {"command": str(MCP_GIT.require())},
    }
    config: dict[str, object] = {"servers": {name: {**server, "preset": name} for name, server in servers.items()}}
    async with open_gateway(temporal_local, home / "state", config) as running, running.connect() as client:

        async def serves_all() -> bool:
            return {"write_file", "read_graph", "git_add"} <= {tool.name for tool in await client.list_tools()}

        await until(serves_all)
        yield running


@pytest.fixture
async def client(gateway: Gateway) -> AsyncGenerator[Mcp]:
    async with gateway.connect() as connected:
        yield connected


@pytest.fixture
def folder(home: Path, tmp_path: Path) -> Path:
    """An empty folder that the filesystem server may change."""
    (home / tmp_path.name).mkdir()
    return home / tmp_path.name
