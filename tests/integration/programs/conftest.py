"""The applications on which the programs run: one on the simulated server, and one on Temporal's real server."""

from collections.abc import Generator

import pytest
from temporalio.client import Client

from countermand import Countermand
from tests.integration.programs.world import DECLARED
from tests.support.own_graphs import NO_REDIS, settings_for, simulated_settings


@pytest.fixture(scope="session")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    with Countermand(name="programs", settings=simulated_settings(tmp_path_factory.mktemp("state"))) as sagas:
        sagas.add(*DECLARED.values())
        yield sagas


@pytest.fixture(scope="session")
def real(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    settings = settings_for(temporal_local, tmp_path_factory.mktemp("state"))
    with Countermand(name="programs", settings=settings.model_copy(update={"redis_url": NO_REDIS})) as sagas:
        sagas.add(*DECLARED.values())
        yield sagas
