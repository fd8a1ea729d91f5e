"""The toolsets of real providers, connected to the simulated ones."""

from collections.abc import AsyncGenerator
from dataclasses import replace
from datetime import timedelta

import pytest
from temporalio.client import Client

from countermand.saga.model.toolset import Toolset
from order_desk.client import providers_at
from order_desk.order_real import TOOLSET
from order_desk.simulated_accounts import ACCOUNTS
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO
from tests.support.sagas.env import DemoEnv
from tests.support.served_tools import served

SHORT = timedelta(seconds=4)
"""For a call of unknown outcome, an undo waits until this time is over."""


@pytest.fixture(scope="session")
def real_tools() -> Toolset:
    real = [tool for tool in TOOLSET.values() if tool.name not in DEMO]
    return Toolset(*(replace(tool, declared_timeout=SHORT, lands_within=SHORT, visible_within=SHORT) for tool in real))


@pytest.fixture(autouse=True)
async def connected(world: WorldUnderTest) -> AsyncGenerator[None]:
    async with providers_at(world.url), ACCOUNTS.connected():
        yield


@pytest.fixture
async def saga_env(temporal_local: Client, world: WorldUnderTest, real_tools: Toolset) -> AsyncGenerator[DemoEnv]:
    async with served(temporal_local, world, real_tools) as env:
        yield env
