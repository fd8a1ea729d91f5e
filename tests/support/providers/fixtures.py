"""pytest fixtures for Temporal's servers and the world. All tests of a process share one event loop."""

import os
import uuid
from collections.abc import AsyncGenerator

import pytest
from temporalio.client import Client
from temporalio.testing import WorkflowEnvironment

from countermand.runtime.worker import build_worker
from countermand.saga.model.toolset import Toolset
from countermand.testing import servers
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world
from tests.support.own_graphs import PRODUCTION
from tests.support.plans import PlansPlugin
from tests.support.sagas.env import DemoEnv, replay_all
from tests.support.sagas.histories import check_protocol


@pytest.fixture(scope="session")
async def temporal_local(toolset: Toolset) -> AsyncGenerator[Client]:
    """A client of Temporal's real dev server, in memory."""
    connect = servers.temporal_local
    if os.environ.get(PRODUCTION):
        from tests.support.servers import production_option  # noqa: PLC0415 - it needs the extra "postgres"

        connect = production_option.temporal_local
    async with connect(PlansPlugin(toolset)) as client:
        yield client


@pytest.fixture
async def temporal_skipping(toolset: Toolset) -> AsyncGenerator[WorkflowEnvironment]:
    """One for each test, because a rollback that another test left without a worker would stop its clock."""
    async with servers.temporal_skipping(PlansPlugin(toolset)) as env:
        yield env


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
async def saga_env(providers: WorldUnderTest, temporal_local: Client) -> AsyncGenerator[DemoEnv]:
    """A worker and an empty world. Afterwards, the histories are replayed and checked against the protocol's model."""
    queue = f"test-{uuid.uuid4().hex[:12]}"
    async with build_worker(temporal_local, task_queue=queue):
        yield DemoEnv(client=temporal_local, task_queue=queue, world=providers)
    await check_protocol(temporal_local, await replay_all(temporal_local, queue))


@pytest.fixture
async def skipping_env(providers: WorldUnderTest, temporal_skipping: WorkflowEnvironment) -> AsyncGenerator[DemoEnv]:
    """Like ``saga_env``, on the time-skipping server."""
    client, queue = temporal_skipping.client, f"test-{uuid.uuid4().hex[:12]}"
    env = DemoEnv(client=client, task_queue=queue, visibility=False, world=providers)
    async with build_worker(client, task_queue=queue):
        yield env
        await check_protocol(client, [await client.get_workflow_handle(id_).fetch_history() for id_ in env.started])
    await env.replay()
