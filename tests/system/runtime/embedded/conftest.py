from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from tests.support.commands import Commands, Running


@pytest.fixture
def commands(tmp_path: Path) -> Commands:
    """Commands with a new state folder."""
    return Commands(tmp_path / "state")


@pytest.fixture(scope="package")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    """Commands with the state folder of ``running``, in an environment that configures another Temporal cluster."""
    elsewhere = {"TEMPORAL_ADDRESS": "192.0.2.1:7233", "TEMPORAL_API_KEY": "of-another-cluster", "TEMPORAL_TLS": "true"}
    return Commands(tmp_path_factory.mktemp("shared") / "state", elsewhere)


@pytest.fixture(scope="package")
async def running(shared: Commands) -> AsyncGenerator[Running]:
    """Servers for all tests that do not damage them."""
    async with shared.up("--ui-port", "0") as servers:
        yield servers
