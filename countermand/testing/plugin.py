"""pytest fixtures: real servers for tests of agents, tools and sagas.

Enable them with ``addopts = ["-p", "countermand.testing.plugin"]``. They have no entry point, because pytest would then
import Temporal and LangChain for every project in the environment.

Servers start once per test process (once per pytest-xdist worker), on free ports. Each test has its own task queue.
"""

import os
import uuid
from collections.abc import AsyncGenerator, Callable, Generator
from pathlib import Path

import pytest
import yaml
from temporalio.client import Client
from temporalio.testing import WorkflowEnvironment

import countermand
from countermand.agents.models.cassette import cassette_at
from countermand.agents.models.files import MODEL_FOLDER
from countermand.agents.models.names import ALLOW_REQUESTS
from countermand.agents.models.scripted import ScriptStep
from countermand.agents.team.loading import load_tools
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings
from countermand.testing import servers
from countermand.testing.env import SagaEnv, replay_all


@pytest.fixture(scope="session", autouse=True)
def _no_model_requests() -> Generator[None]:
    """Block requests to real models, also in processes that a test starts, unless the variable allows them.

    Scripts and cassettes may be in any folder.
    """
    defaults = {ALLOW_REQUESTS: "0", MODEL_FOLDER: "/"}
    chosen = {name: value for name, value in defaults.items() if name not in os.environ}
    os.environ.update(chosen)
    yield
    for name in chosen:
        del os.environ[name]


@pytest.fixture(scope="session")
def toolset() -> Toolset:
    """The tools to serve: those of ``COUNTERMAND_TOOLS`` and entry points, unless your ``conftest.py`` overrides it."""
    return load_tools(Settings().tools)


@pytest.fixture(scope="session")
async def temporal_local(toolset: Toolset) -> AsyncGenerator[Client]:
    """A client of Temporal's real dev server, in memory."""
    async with servers.temporal_local(CountermandPlugin(toolset)) as client:
        yield client


@pytest.fixture
async def temporal_skipping(toolset: Toolset) -> AsyncGenerator[WorkflowEnvironment]:
    """The time-skipping server: timers fire at once. It has no search attributes and can't list workflows.

    Each test has its own, because a rollback that another test left without a worker would stop its clock.
    """
    async with servers.temporal_skipping(CountermandPlugin(toolset)) as env:
        yield env


@pytest.fixture(scope="session")
def application(toolset: Toolset) -> "countermand.Countermand":
    """The object that ``sagas`` connects. Override it in your ``conftest.py`` to return your application's."""
    return countermand.Countermand(toolset)


@pytest.fixture(scope="session")
def sagas(
    application: "countermand.Countermand", temporal_local: Client, tmp_path_factory: pytest.TempPathFactory
) -> "Generator[countermand.Countermand]":
    """The ``application`` on the tests' Temporal, with an audit log of its own and no cache, whatever its settings."""
    folder = tmp_path_factory.mktemp("state")
    create_development_key(folder)
    application.close()
    # Unlike the constructor, this reads no variables, which may name production's servers.
    application.settings = Settings.model_construct(
        temporal_host=temporal_local.service_client.config.target_host,
        namespace=temporal_local.namespace,
        redis_url="redis://127.0.0.1:1",
        state_folder=folder,
    )
    with application:
        yield application


@pytest.fixture
def script(tmp_path: Path) -> Callable[..., str]:
    """Writes a script of ``ScriptStep`` and returns the name of the model that follows it: ``script:PATH``."""

    def write(*steps: ScriptStep) -> str:
        path = tmp_path / f"script-{uuid.uuid4().hex[:8]}.yaml"
        path.write_text(yaml.safe_dump([step.model_dump(mode="json") for step in steps]), "utf-8")
        return f"script:{path}"

    return write


@pytest.fixture
def cassette() -> Generator[Callable[[Path], str]]:
    """Returns the name of the model that replays a cassette; the test fails if an exchange was never used."""
    paths: list[Path] = []

    def name(path: Path) -> str:
        paths.append(path)
        return f"cassette:{path}"

    yield name
    for path in paths:
        stale = cassette_at(path.absolute()).unused()
        if stale:
            last = stale[0].messages[-1] if stale[0].messages else {}
            raise AssertionError(
                f"cassette {path}: {len(stale)} exchanges were never used, the first after {str(last)[:200]}: "
                "record the cassette again"
            )


@pytest.fixture
async def saga_env(temporal_local: Client) -> AsyncGenerator[SagaEnv]:
    """Temporal and a worker. Afterwards, every history of the test is replayed without the cache."""
    queue = f"test-{uuid.uuid4().hex[:12]}"
    env = SagaEnv(client=temporal_local, task_queue=queue)
    async with build_worker(temporal_local, task_queue=queue):
        yield env
    await replay_all(temporal_local, queue)


@pytest.fixture
async def skipping_env(temporal_skipping: WorkflowEnvironment) -> AsyncGenerator[SagaEnv]:
    """Like ``saga_env``, on the time-skipping server."""
    queue = f"test-{uuid.uuid4().hex[:12]}"
    env = SagaEnv(client=temporal_skipping.client, task_queue=queue, visibility=False)
    async with build_worker(temporal_skipping.client, task_queue=queue):
        yield env
    await env.replay()
