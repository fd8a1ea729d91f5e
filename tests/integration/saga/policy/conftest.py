"""One worker and one gateway for the bank, which share an audit log."""

import uuid
from collections.abc import AsyncGenerator, Callable

import pytest
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import CountermandPlugin
from tests.support.mcp.gateways import Gateway, open_gateway, serve_mcp
from tests.support.providers.bank import BANK, GATEWAY_RULES, mcp_bank
from tests.support.sagas.entry_points import EntryPoints, OwnWorkflow


@pytest.fixture(scope="package")
async def bank_gateway(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Gateway]:
    with serve_mcp(mcp_bank()) as url:
        config: dict[str, object] = {"servers": {"bank": {"url": url, "tools": GATEWAY_RULES}}}
        async with open_gateway(temporal_local, tmp_path_factory.mktemp("bank"), config) as gateway:
            yield gateway


@pytest.fixture(scope="package")
async def bank_worker(temporal_local: Client, bank_gateway: Gateway) -> AsyncGenerator[Worker]:
    client = await Client.connect(
        temporal_local.service_client.config.target_host,
        namespace=temporal_local.namespace,
        plugins=[CountermandPlugin(BANK, audit=bank_gateway.audit)],
    )
    async with Worker(client, task_queue=f"bank-{uuid.uuid4().hex}", workflows=[OwnWorkflow]) as worker:
        yield worker


@pytest.fixture
async def entry_points(bank_worker: Worker, bank_gateway: Gateway, script: Callable[..., str]) -> EntryPoints:
    return EntryPoints(bank_worker.client, bank_worker.task_queue, bank_gateway, script)


@pytest.fixture
def account() -> str:
    """A new account, whose name also serves as the id of a saga and as its tenant."""
    return f"account-{uuid.uuid4().hex[:12]}"
