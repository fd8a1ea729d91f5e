from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import (
    Countermand,
)
from tests.support.own_graphs import settings_for


@pytest.fixture
async def sagas(temporal_local: Client, tmp_path: Path) -> AsyncIterator[Countermand]:
    settings = settings_for(temporal_local, tmp_path).model_copy(update={"record_runs": True})
    async with Countermand(name=tmp_path.name[-40:], settings=settings) as sagas:
        yield sagas
