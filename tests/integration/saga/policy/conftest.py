"""One worker for the bank, with an audit log."""

import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import closing

import pytest
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import Settings
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from tests.support.plans import PlansPlugin
from tests.support.providers.bank import BANK
from tests.support.sagas.entry_points import EntryPoints, OwnWorkflow


@pytest.fixture(scope="package")
def bank_settings(tmp_path_factory: pytest.TempPathFactory) -> Settings:
    return Settings(state_folder=tmp_path_factory.mktemp("bank"))


@pytest.fixture(scope="package")
async def bank_worker(temporal_local: Client, bank_settings: Settings) -> AsyncGenerator[Worker]:
    create_development_key(bank_settings.state_folder)
    with closing(AuditLog.in_folder(bank_settings.state_folder)) as audit:
        client = await Client.connect(
            temporal_local.service_client.config.target_host,
            namespace=temporal_local.namespace,
            plugins=[PlansPlugin(BANK, audit=audit)],
        )
        async with Worker(client, task_queue=f"bank-{uuid.uuid4().hex}", workflows=[OwnWorkflow]) as worker:
            yield worker


@pytest.fixture
async def entry_points(bank_worker: Worker, bank_settings: Settings, script: Callable[..., str]) -> EntryPoints:
    return EntryPoints(bank_worker.client, bank_worker.task_queue, bank_settings, script)


@pytest.fixture
def account() -> str:
    """A new account, whose name also serves as the id of a saga and as its tenant."""
    return f"account-{uuid.uuid4().hex[:12]}"
