"""One application for all tests; afterwards, its histories are replayed without its tools."""

from collections.abc import AsyncGenerator

import pytest
from temporalio.client import Client
from temporalio.worker import Replayer

from countermand import Countermand, CountermandPlugin, Toolset
from tests.support.own_graphs import Desk


@pytest.fixture(scope="session")
def application() -> Countermand:
    return Countermand()


@pytest.fixture(scope="session")
async def sagas(sagas: Countermand, temporal_local: Client) -> AsyncGenerator[Countermand]:
    yield sagas
    runs = temporal_local.list_workflows(
        f"TaskQueue = '{sagas.task_queue}' AND WorkflowType IN ('ApplicationSaga', 'GraphTurn')"
    )
    await Replayer(workflows=[], plugins=[CountermandPlugin(Toolset())]).replay_workflows(runs.map_histories())


@pytest.fixture
def desk() -> Desk:
    return Desk()
