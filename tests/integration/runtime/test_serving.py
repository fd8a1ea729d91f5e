"""A process as a worker."""

from pathlib import Path

from temporalio.client import Client

from countermand.runtime.serving import serving
from countermand.saga.model.toolset import Toolset
from tests.support.own_graphs import settings_for


async def test_settings_from_code_reach_the_client(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path).model_copy(update={"payload_folder": tmp_path})

    async with serving(settings, Toolset(), "settings-from-code", queues="chats") as client:
        assert client.data_converter.external_storage is not None
