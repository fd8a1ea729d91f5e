"""Fixtures for tests of sagas."""

from collections.abc import AsyncGenerator
from datetime import timedelta

import pytest
from temporalio.client import Client

from countermand.runtime.worker import build_worker
from countermand.saga.recovery.namespace import register_search_attributes
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.runner import SagaRunner, saga_runner
from tests.support.servers.namespaces import new_namespace


@pytest.fixture
async def isolated_env(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[DemoEnv]:
    """Like ``saga_env``, but in a new namespace."""
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(client)
    env = DemoEnv(client=client, task_queue=client.namespace, world=world)
    async with providers_at(world.url), build_worker(client, task_queue=env.task_queue):
        yield env


@pytest.fixture
async def runner(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[SagaRunner]:
    """A runner on Temporal's real dev server.

    Not on the time-skipping one, which loses a workflow whose activity ends as it is cancelled: see
    https://github.com/temporalio/sdk-java/issues/2391.
    """
    async with saga_runner(temporal_local, world) as runner:
        yield runner
