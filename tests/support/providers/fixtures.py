"""pytest fixtures that add the world to those of ``countermand.testing.plugin``."""

from collections.abc import AsyncGenerator

import pytest

from countermand.testing.env import SagaEnv
from order_desk.client import providers_at
from order_desk.testing import DemoEnv, WorldUnderTest
from order_desk.world.server import serve_world


@pytest.fixture(scope="session")
async def _world_server() -> AsyncGenerator[WorldUnderTest]:
    async with serve_world() as served:
        yield WorldUnderTest(served.url)


@pytest.fixture
async def world(_world_server: WorldUnderTest) -> WorldUnderTest:
    """An empty world."""
    await _world_server.reset()
    return _world_server


@pytest.fixture
async def providers(world: WorldUnderTest) -> AsyncGenerator[WorldUnderTest]:
    """The world, with the demo's tools connected to it: in the test, and in workers that start after this fixture."""
    async with providers_at(world.url):
        yield world


@pytest.fixture
def saga_env(providers: WorldUnderTest, saga_env: SagaEnv) -> DemoEnv:
    """The plugin's ``saga_env``, with the world."""
    return DemoEnv(**vars(saga_env), world=providers)


@pytest.fixture
def skipping_env(providers: WorldUnderTest, skipping_env: SagaEnv) -> DemoEnv:
    """The plugin's ``skipping_env``, with the world."""
    return DemoEnv(**vars(skipping_env), world=providers)
