from collections.abc import AsyncGenerator

import pytest

from countermand.testing.worlds import WorldUnderTest
from tests.support.commands import Commands, Running


@pytest.fixture(scope="package")
def commands(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    """Commands that share the state folder of ``running``."""
    return Commands(tmp_path_factory.mktemp("e2e") / "state")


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
