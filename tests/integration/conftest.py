"""The application for tests of graphs. It runs on the simulated server, unless a test needs the real one."""

from collections.abc import AsyncGenerator, Generator

import pytest
from temporalio.client import Client
from temporalio.worker import Replayer

from countermand import Countermand, CountermandPlugin, Toolset
from tests.support.own_graphs import NO_REDIS, Desk, settings_for, simulated_settings


@pytest.fixture
def sagas(request: pytest.FixtureRequest, full: bool) -> Countermand:
    markers = {marker.name for marker in request.node.iter_markers()}
    is_real = full or "temporal_local" in request.fixturenames or markers & {"smoke", "real_temporal"}
    return request.getfixturevalue("real_sagas" if is_real else "simulated_sagas")


@pytest.fixture(scope="session")
async def real_sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Countermand]:
    """Afterwards, its histories are replayed without its tools."""
    settings = settings_for(temporal_local, tmp_path_factory.mktemp("state"))
    with Countermand(settings=settings.model_copy(update={"redis_url": NO_REDIS})) as sagas:
        yield sagas
    runs = temporal_local.list_workflows(
        f"TaskQueue = '{sagas.task_queue}' AND WorkflowType IN ('ApplicationSaga', 'GraphTurn')"
    )
    await Replayer(workflows=[], plugins=[CountermandPlugin(Toolset())]).replay_workflows(runs.map_histories())


@pytest.fixture(scope="session")
def simulated_sagas(tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    with Countermand(settings=simulated_settings(tmp_path_factory.mktemp("state"))) as sagas:
        yield sagas


@pytest.fixture
def desk() -> Desk:
    return Desk()
