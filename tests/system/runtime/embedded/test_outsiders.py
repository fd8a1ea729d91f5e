"""With the defaults, a client without the state folder neither makes a saga act nor wedges it."""

from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
from temporalio.api.common.v1 import Payload
from temporalio.api.enums.v1 import EventType
from temporalio.client import Client, WorkflowUpdateFailedError
from temporalio.common import RawValue
from temporalio.contrib.pydantic import pydantic_data_converter

from countermand import Call, Countermand, SagaRolledBack, SagaState, compensable
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.workflows.messages import EndRequest
from countermand.settings import Settings
from countermand.testing import until
from tests.support.commands import Commands, Running
from tests.support.histories.payloads import decode_payloads

CARD = "4242424242424242"
ACCOUNTS: list[str] = []


def close_account(call: Call) -> None:
    ACCOUNTS.remove(call.args["card"])


@compensable(undo=close_account)
async def open_account(card: str) -> None:
    """Open an account."""
    ACCOUNTS.append(card)


@pytest.fixture(scope="module")
def owner(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    return Commands(tmp_path_factory.mktemp("owner") / "state")


@pytest.fixture(scope="module")
async def servers(owner: Commands) -> AsyncGenerator[Running]:
    async with owner.up() as running:
        yield running


@pytest.fixture(scope="module")
async def shop(owner: Commands, servers: Running) -> AsyncGenerator[Countermand]:
    assert servers.endpoints.embedded
    async with Countermand(open_account, name="shop", settings=Settings(state_folder=owner.folder)) as sagas:
        yield sagas


@pytest.fixture
async def outsider(servers: Running) -> Client:
    ACCOUNTS.clear()
    host, namespace = servers.endpoints.temporal_host, servers.endpoints.namespace
    return await Client.connect(host, namespace=namespace, data_converter=pydantic_data_converter)


FORGED = RawValue(Payload(metadata={"encoding": b"binary/encrypted", "encryption-key-id": b"\xff"}, data=b"x" * 40))


@pytest.mark.parametrize("args", [[EndRequest(commit=False)], [FORGED], []], ids=["plain", "forged", "empty"])
async def test_their_signals_and_updates_are_dropped(shop: Countermand, outsider: Client, args: list[object]) -> None:
    async with shop.transaction() as saga:
        await open_account(CARD)
        handle = outsider.get_workflow_handle(saga.id)
        await handle.signal("countermand.cancel_call", args=args)
        await handle.signal("unknown", args=args)
        with pytest.raises(WorkflowUpdateFailedError):
            await handle.execute_update("countermand.end", args=args)

    assert (ACCOUNTS, (await shop.areport(saga.id)).state) == ([CARD], SagaState.COMMITTED)


async def test_a_saga_that_they_signal_and_terminate_is_recovered(shop: Countermand, outsider: Client) -> None:
    with suppress(SagaRolledBack):
        async with shop.transaction() as saga:
            await open_account(CARD)
            await outsider.get_workflow_handle(saga.id).signal("countermand.cancel_call", FORGED)
            await outsider.get_workflow_handle(saga.id).signal("countermand.pause", FORGED)
            await outsider.get_workflow_handle(saga.id).terminate()
            await recover(await shop.client(), saga.id)

    async def undone() -> bool:
        return not ACCOUNTS

    await until(undone)


async def test_a_saga_that_they_start_runs_no_tool(shop: Countermand, outsider: Client) -> None:
    handle = await outsider.start_workflow("ApplicationSaga", {"lease": 30}, id="theirs", task_queue=shop.task_queue)

    async for event in handle.fetch_history_events(wait_new_event=True):
        if event.event_type == EventType.EVENT_TYPE_WORKFLOW_TASK_FAILED:
            await decode_payloads(event, (await shop.client()).data_converter)
            assert "is not encrypted, so it is refused" in str(event)
            break
    await handle.terminate()
    assert ACCOUNTS == []


async def test_no_web_page_reaches_temporal(servers: Running) -> None:
    process = Path("/proc") / str(servers.server("start-dev"))
    sockets = {str(path.readlink()) for path in process.glob("fd/*") if path.is_symlink()}
    rows = [line.split() for line in (process / "net/tcp").read_text().splitlines()[1:]]
    ports = [int(row[1].partition(":")[2], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]

    answers: list[int] = []
    async with httpx2.AsyncClient() as http:
        for port in ports:
            with suppress(httpx2.TransportError):
                answers.append((await http.get(f"http://127.0.0.1:{port}/api/v1/namespaces")).status_code)

    assert servers.endpoints.temporal_ui is None
    assert ports
    assert 403 in answers or servers.answer.is_temporal_private
    assert 200 not in answers
