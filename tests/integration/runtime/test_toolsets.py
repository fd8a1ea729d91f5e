"""Each worker runs its own toolset, whatever else the process has imported or serves."""

import asyncio
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import NoReturn

import pytest
from temporalio.client import Client
from temporalio.worker import Replayer, Worker

from countermand import CountermandPlugin, StepContext, Toolset
from countermand.saga.model.toolset import bound
from tests.support.providers.account_tools import CHARGES, Charge, charged
from tests.support.sagas.account_workflow import ChargeAccount


async def worker_of(server: Client, tools: Toolset) -> Worker:
    """The README's two lines."""
    client = await Client.connect(server.service_client.config.target_host, plugins=[CountermandPlugin(tools)])
    return Worker(client, task_queue=uuid.uuid4().hex, workflows=[ChargeAccount])


async def charge(worker: Worker, account: str = "") -> tuple[str, list[str]]:
    """How the saga ended, and the accounts that it charged. Its history must replay."""
    saga = await worker.client.start_workflow(
        ChargeAccount.run, account, id=uuid.uuid4().hex, task_queue=worker.task_queue
    )
    ending = await saga.result()
    plugins = [plugin for plugin in worker.client.config()["plugins"] if isinstance(plugin, CountermandPlugin)]
    await Replayer(workflows=[ChargeAccount], plugins=plugins).replay_workflow(await saga.fetch_history())
    return ending, charged[saga.id]


async def test_two_applications_with_the_same_tool_name_charge_their_own_accounts(temporal_local: Client) -> None:
    first, second = [await worker_of(temporal_local, Toolset(CHARGES[account])) for account in "ab"]
    async with first, second:
        assert await charge(second) == await charge(second, "b") == ("committed", ["b"])
        assert await charge(first) == await charge(first, "a") == ("committed", ["a"])


@pytest.mark.parametrize(
    ("name", "error"),
    [("charge", "serves another tool named 'charge'"), ("debit", "does not serve the tool 'charge'")],
)
async def test_a_tool_that_the_worker_does_not_serve_has_no_effect(
    temporal_local: Client, name: str, error: str
) -> None:
    async with await worker_of(temporal_local, Toolset(replace(CHARGES["a"], name=name))) as worker:
        ending, accounts = await charge(worker, "b")

    assert error in ending
    assert accounts == []


async def test_each_worker_runs_inside_its_own_lifespan_and_a_replay_in_none(temporal_local: Client) -> None:
    connection = ContextVar[str]("connection")
    closed: list[str] = []

    async def forward(call: StepContext, args: Charge) -> Charge:
        return await CHARGES[connection.get()].forward(call, args)

    def tools(account: str) -> Toolset:
        @asynccontextmanager
        async def connect() -> AsyncGenerator[None]:
            with bound(connection, account):
                try:
                    yield
                finally:
                    closed.append(account)

        return Toolset(replace(CHARGES["a"], forward=forward), lifespan=connect)

    first, second = [await worker_of(temporal_local, tools(account)) for account in "ab"]
    async with first, second:
        assert [await charge(first), await charge(second)] == [("committed", ["a"]), ("committed", ["b"])]
        assert closed == []
    assert closed == ["b", "a"]


@pytest.mark.filterwarnings("ignore:The same plugin type")
@pytest.mark.parametrize("on_client", ["none", "the same", "another"])
async def test_a_plugin_on_the_worker_is_rejected_with_the_fix(temporal_local: Client, on_client: str) -> None:
    plugin, config = CountermandPlugin(Toolset()), temporal_local.config()
    if on_client != "another":
        config["plugins"] = [plugin] if on_client == "the same" else []

    with pytest.raises(ValueError, match=r"pass one CountermandPlugin to Client\.connect.* and none to Worker"):
        Worker(Client(**config), task_queue="orders", plugins=[plugin])


async def test_a_lifespan_that_fails_stops_its_worker_with_its_error(temporal_local: Client) -> None:
    def connect() -> NoReturn:
        raise ConnectionRefusedError

    with pytest.raises(ConnectionRefusedError):
        async with await worker_of(temporal_local, Toolset(CHARGES["a"], lifespan=connect)):
            await asyncio.Event().wait()
