"""With a payload folder, results may be larger than Temporal's payloads, and everything still works."""

import os
from collections.abc import AsyncGenerator
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client
from temporalio.converter import DataConverter
from temporalio.exceptions import TemporalError
from temporalio.worker import Worker

from countermand import SagaReport, SagaState
from countermand.payloads.converter import PayloadMissing, storage_in
from countermand.payloads.encryption import AesGcmCipher
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from tests.support.histories.files import export_histories
from tests.support.keys import is_of_saga, parsed
from tests.support.providers.bulky_tools import STORE, Bulk, BulkPlan, BulkSaga
from tests.support.sagas.segments import rolled_back
from tests.support.servers.namespaces import new_namespace
from tests.support.toolset import SHARED

SIZE = 5_000_000
PLAN = BulkPlan(groups=((("store_bulk", Bulk(result=SIZE)),), (("store_bulk", Bulk(result=SIZE)),)), end="commit")


@pytest.fixture
async def client(temporal_local: Client, tmp_path: Path) -> AsyncGenerator[Client]:
    """A client whose payloads are encrypted, and large ones kept in a folder; with a worker."""
    own = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(own)
    client = await Client.connect(
        own.service_client.config.target_host,
        namespace=own.namespace,
        data_converter=DataConverter(external_storage=storage_in(tmp_path)),
        plugins=[CountermandPlugin(SHARED, cipher=AesGcmCipher([os.urandom(32)]))],
    )
    async with Worker(client, task_queue="huge", workflows=[BulkSaga]):
        yield client


def check_files(folder: Path) -> None:
    """Only their owner can read the files, and they are encrypted."""
    files = list(folder.iterdir())
    assert {oct(file.stat().st_mode)[-3:] for file in files} == {"600"}
    assert not any(b"rrrrrrrr" in file.read_bytes() for file in files)


def change_files(folder: Path) -> None:
    for file in folder.iterdir():
        file.write_bytes(b"something else")


async def test_a_saga_with_huge_results_is_revoked_and_recovered(client: Client, tmp_path: Path) -> None:
    committed = await client.execute_workflow(BulkSaga.run, PLAN, id="committed", task_queue="huge")
    revoked = await revoke(client, "committed", by="test", actor="operator:grace", reason="wrong")
    waiting = PLAN.model_copy(update={"end": "wait"})
    handle = await client.start_workflow(BulkSaga.run, waiting, id="lost", task_queue="huge")

    async def done() -> bool:
        return len((await handle.query("countermand.status", result_type=SagaReport)).steps) == len(PLAN.groups)

    await until(done)
    await handle.terminate("an operator")
    await recover(client, "lost")
    recovered = await rolled_back(client, "lost")

    assert committed.state is SagaState.COMMITTED
    assert (revoked.state, recovered.state) == (SagaState.COMPENSATED, SagaState.COMPENSATED)
    assert [STORE.of(saga) for saga in ("committed", "lost")] == [[], []]
    # The undos received the results.
    undone_with = STORE.undone_with.items()
    for saga in ("committed", "lost"):
        assert [sizes for key, sizes in undone_with if is_of_saga(key, saga) and parsed(key).step_no == 1] == [
            (0, SIZE)
        ]
    check_files(tmp_path)
    # A history file needs no folder.
    histories = await export_histories(client, "committed")
    assert len(histories.runs[0].model_dump_json()) > 2 * SIZE


async def test_a_changed_file_is_reported(client: Client, tmp_path: Path) -> None:
    await client.execute_workflow(BulkSaga.run, PLAN, id="changed", task_queue="huge")
    change_files(tmp_path)

    with pytest.raises(TemporalError) as wrapped:
        await read_saga(client, "changed")

    assert isinstance(wrapped.value.__cause__, PayloadMissing)
    assert "was changed, and no longer matches its SHA-256" in str(wrapped.value.__cause__)


async def test_without_a_folder_a_huge_result_is_undone_with_the_reason(temporal_local: Client) -> None:
    async with Worker(temporal_local, task_queue="none", workflows=[BulkSaga]):
        report = await temporal_local.execute_workflow(BulkSaga.run, PLAN, id="refused", task_queue="none")

    assert report.state is SagaState.COMPENSATED
    assert report.cause is not None
    assert "may have 256,000 (set COUNTERMAND_PAYLOAD_FOLDER to allow 20,000,000)" in report.cause.message
    assert STORE.of("refused") == []
