"""One application for all tests; afterwards, its histories are replayed without its tools."""

from collections.abc import AsyncGenerator

import pytest
from temporalio.client import Client
from temporalio.worker import Replayer

from countermand import Countermand, CountermandPlugin, Toolset
from tests.support.own_graphs import Desk, settings_for


@pytest.fixture(scope="session")
async def sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Countermand]:
    settings = settings_for(temporal_local, tmp_path_factory.mktemp("state"))
    with Countermand(settings=settings.model_copy(update={"redis_url": "redis://127.0.0.1:1"})) as sagas:
        yield sagas
    runs = temporal_local.list_workflows(
        f"TaskQueue = '{sagas.task_queue}' AND WorkflowType IN ('ApplicationSaga', 'GraphTurn')"
    )
    await Replayer(workflows=[], plugins=[CountermandPlugin(Toolset())]).replay_workflows(runs.map_histories())


@pytest.fixture
def desk() -> Desk:
    return Desk()
