import os
from collections.abc import AsyncGenerator

import pytest

from countermand.agents.models.names import ALLOW_REQUESTS
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands, Running
from tests.support.model_server import Provider, serve_provider


@pytest.fixture(scope="package")
async def provider() -> AsyncGenerator[Provider]:
    async with serve_provider() as served:
        yield served


@pytest.fixture(scope="package")
def commands(provider: Provider, tmp_path_factory: pytest.TempPathFactory) -> Commands:
    """Commands that share the state folder of ``running``, and use a local server as OpenAI."""
    folder = tmp_path_factory.mktemp("e2e")
    prices = folder / "prices.yaml"
    prices.write_text("openai:gpt-local: {input: 1.25, output: 10}\n")
    # At its low priority, the batches' worker would starve alongside other tests. runtime/embedded tests the priority.
    (folder / "nice").write_text('#!/bin/sh\nshift 2\nexec "$@"\n')
    (folder / "nice").chmod(0o700)
    environment = {
        "PATH": os.pathsep.join([str(folder), *os.get_exec_path()]),
        ALLOW_REQUESTS: "1",
        "OPENAI_API_KEY": "not-a-real-key",
        "OPENAI_BASE_URL": f"{provider.url}/v1",
        "COUNTERMAND_MODEL_PRICES": str(prices),
    }
    return Commands(folder / "state", environment)


@pytest.fixture(scope="package")
async def running(commands: Commands) -> AsyncGenerator[Running]:
    """Servers as ``countermand up`` starts them."""
    async with commands.up() as servers:
        yield servers


@pytest.fixture
async def embedded_world(running: Running) -> WorldUnderTest:
    """The world of ``running``, reset."""
    world = WorldUnderTest(running.endpoints.world_url)
    await world.reset()
    return world
