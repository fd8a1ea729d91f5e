"""Locks and daily limits hold while their database is shared, unavailable, restored or mistaken."""

import asyncio
import shutil
import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from temporalio.client import Client

from countermand import (
    Countermand,
    CountermandError,
    Limit,
    Limits,
    Money,
    Policy,
    SagaRolledBack,
    Toolset,
    compensable,
)
from countermand.operations import settled
from countermand.runtime.worker import build_worker
from countermand.saga.model.lock_names import FIND_ACTION
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.settings import Settings
from countermand.testing import until
from tests.support.commands import Commands
from tests.support.own_graphs import GO, NO_REDIS, THREAD, Scripted, settings_for
from tests.support.plans import PlannedStep, PlansPlugin
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.locks import queue_of
from tests.support.servers.namespaces import new_namespace
from tests.support.servers.postgres import dsn, serve_postgresql
from tests.support.servers.tcp_proxy import TcpProxy, tcp_proxy

effects: list[str] = []

TWO_A_DAY = Policy(limits=Limits(day=Limit(count=2)))


@compensable(undo=lambda call: effects.remove(call.result), locks="seat:{args.what}", price="free", refusals=())
def seat(what: str) -> str:
    """Take a seat."""
    effects.append(what)
    return what


@compensable(
    undo=lambda call: effects.remove(call.result),
    price=lambda _: Money(amount=100, currency="eur"),
    alternatives=(),
    refusals=(),
)
def buy(what: str) -> str:
    """Buy something."""
    effects.append(what)
    return what


@compensable(undo=lambda call: effects.remove(call.result), price="free", refusals=())
def note(what: str) -> str:
    """Take a note."""
    effects.append(what)
    return what


@compensable(undo=lambda call: effects.remove(call.result), once_per="{args.what}", price="free", refusals=())
def refund(what: str) -> str:
    """Refund an order."""
    effects.append(what)
    return what


def agent(sagas: Countermand, *script: str) -> Any:
    graph: Any = create_agent(Scripted(script=script), [seat, buy, note, refund], checkpointer=InMemorySaver())
    return sagas.wrap(graph, policy=TWO_A_DAY)


async def run(sagas: Countermand, *script: str) -> str:
    """Run an agent to its end, and return its messages."""
    return str((await agent(sagas, *script).ainvoke(GO, THREAD))["messages"])


async def paused(sagas: Countermand, *script: str) -> Any:
    """An agent that has made its first calls."""
    graph = agent(sagas, *script)
    await graph.ainvoke(GO, THREAD, interrupt_after=["tools"])
    return graph


def application(settings: Settings, name: str = "shop", **changes: object) -> Countermand:
    return Countermand(seat, buy, note, refund, name=name, settings=settings.model_copy(update=changes))


def commands_with(settings: Settings) -> Commands:
    variables = {
        "COUNTERMAND_TEMPORAL_HOST": str(settings.temporal_host),
        "COUNTERMAND_NAMESPACE": settings.namespace,
        "COUNTERMAND_REDIS_URL": NO_REDIS,
        "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
    }
    return Commands(settings.state_folder, variables)


async def declare_restore(settings: Settings) -> None:
    ended = await commands_with(settings).run("admin", "restore")
    assert ended.code == 0, ended


async def has_failed_lookup(client: Client) -> bool:
    """Whether a saga's lookup for ``once_per`` has used up the attempts of its activity."""
    async for history in client.list_workflows().map_histories():
        for event in history.events:
            if scheduled_id := event.activity_task_failed_event_attributes.scheduled_event_id:
                scheduled = history.events[scheduled_id - 1].activity_task_scheduled_event_attributes
                if scheduled.activity_type.name == FIND_ACTION:
                    return True
    return False


def copy_database(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as live, closing(sqlite3.connect(target)) as copy:
        live.backup(copy)


@pytest.fixture
async def client(temporal_local: Client) -> Client:
    effects.clear()
    client = await new_namespace(temporal_local, retention=timedelta(days=7), has_one_database=True)
    await register_search_attributes(client)
    return client


@pytest.fixture
def settings(client: Client, tmp_path: Path) -> Settings:
    return settings_for(client, tmp_path / "state").model_copy(update={"redis_url": NO_REDIS})


@pytest.fixture(scope="module")
async def postgresql() -> AsyncGenerator[TcpProxy]:
    async with serve_postgresql() as port, tcp_proxy(port) as proxy:
        yield proxy


async def test_a_daily_limit_outlives_the_application_of_its_first_purchase(settings: Settings) -> None:
    async with application(settings, "job") as job:
        await run(job, "buy:paper")
    async with application(settings) as shop:
        await run(shop, "buy:ink")
        await run(shop, "buy:pens")

    assert effects == ["paper", "ink"]


async def test_applications_on_postgresql_share_limits_and_notice_deadlocks(
    settings: Settings, postgresql: TcpProxy
) -> None:
    settings = settings.model_copy(update={"audit_database": dsn(postgresql.port)})
    async with application(settings) as shop, application(settings, "job") as job:
        await asyncio.gather(*(run(sagas, "buy:ink") for sagas in [shop, job] * 4))
        crossing = [await paused(shop, "seat:a", "seat:b"), await paused(job, "seat:b", "seat:a")]
        ended = await asyncio.gather(*(graph.ainvoke(None, THREAD) for graph in crossing), return_exceptions=True)

    assert sorted(effects) == ["a", "b", "ink", "ink"]
    assert "which waits for this one" in str(ended)


async def test_only_calls_that_need_a_row_wait_for_the_database(settings: Settings, postgresql: TcpProxy) -> None:
    async with application(settings, audit_database=dsn(postgresql.port), recovery_seconds=120) as shop:
        holder = await paused(shop, "seat:a")
        postgresql.cut()
        waiting = asyncio.gather(run(shop, "seat:b"), run(shop, "buy:ink"), run(shop, "refund:order"))

        await run(shop, "note:hello")
        saga = (await holder.ainvoke(None, THREAD)).report
        client = await shop.client()
        await client.get_workflow_handle(saga.id).result()
        # The outage outlasts the retries of any single activity.
        await until(lambda: has_failed_lookup(client))
        assert effects == ["a", "hello"]
        postgresql.heal()
        await waiting

        async def is_released() -> bool:
            return not await queue_of(client, "seat:a")

        await until(is_released)
    assert sorted(effects) == ["a", "b", "hello", "ink", "order"]


async def test_a_caller_does_not_outwait_the_release_of_its_daily_limit(settings: Settings) -> None:
    async with application(settings) as shop:
        with closing(sqlite3.connect(settings.state_folder / "audit.db")) as other:
            with pytest.raises(SagaRolledBack) as raised:  # noqa: PT012
                # SQLite makes the release wait for 30 seconds.
                async with asyncio.timeout(25), shop.transaction(policy=TWO_A_DAY):
                    await buy.ainvoke({"what": "paper"})
                    other.execute("BEGIN IMMEDIATE")
                    raise LookupError("a later step fails")
            assert effects == []

        await settled(await shop.client(), raised.value.report)
        await run(shop, "buy:ink", "buy:pens")
    assert effects == ["ink", "pens"]


async def test_a_backup_that_lacks_only_a_lock_stops_all_machines_once_one_notices(
    settings: Settings, tmp_path: Path
) -> None:
    async with application(settings, recovery_seconds=0.2) as shop:
        await shop.client()
        shutil.copytree(settings.state_folder, tmp_path / "other", ignore=shutil.ignore_patterns("*.db*", "*.writes"))
        copy_database(settings.state_folder / "audit.db", tmp_path / "backup.db")
        await paused(shop, "seat:a")
        copy_database(tmp_path / "backup.db", settings.state_folder / "audit.db")
        database = str(settings.state_folder / "audit.db")
        other = {"state_folder": tmp_path / "other", "audit_database": database, "recovery_seconds": 0.2}
        async with application(settings, "job", **other) as unaware:
            await paused(unaware, "seat:b")

            for machine in (shop, unaware):
                assert "the database of the locks is not available" in await run(machine, "seat:a")
    assert effects == ["a", "b"]


async def test_a_declared_restore_brings_locks_and_purchases_back(settings: Settings, tmp_path: Path) -> None:
    async with application(settings) as shop:
        earlier = await paused(shop, "seat:a seat:b")
        copy_database(settings.state_folder / "audit.db", tmp_path / "backup.db")
        await earlier.ainvoke(None, THREAD)
        await run(shop, "buy:paper")
        await paused(shop, "seat:a buy:ink")
    copy_database(tmp_path / "backup.db", settings.state_folder / "audit.db")
    effects.clear()

    await declare_restore(settings)

    async with application(settings, recovery_seconds=0.2) as shop:
        assert "seat:a is still in use" in await run(shop, "seat:a")
        assert "the limit of 2 purchases" in await run(shop, "buy:pens")
        await run(shop, "seat:b")
    assert effects == ["b"]


async def test_another_database_is_refused_until_it_is_declared(
    settings: Settings, client: Client, tmp_path: Path
) -> None:
    other = settings_for(client, tmp_path / "other").model_copy(update={"redis_url": NO_REDIS})
    async with application(settings) as shop:
        await paused(shop, "seat:a")

    with pytest.raises(CountermandError, match="in another database"):
        async with application(other) as mistaken:
            await run(mistaken, "seat:a")
    await declare_restore(other)

    async with application(other, recovery_seconds=0.2) as moved:
        assert "seat:a is still in use" in await run(moved, "seat:a")
    assert effects == ["a"]


async def test_commands_with_another_database_are_refused_and_leave_it_alone(
    settings: Settings, client: Client, tmp_path: Path
) -> None:
    mistaken = commands_with(settings_for(client, tmp_path / "other"))
    async with application(settings) as shop:
        await shop.client()

    for words in ("admin forget ada", "batch status b", "saga revoke --batch b --dry-run", "cache serve", "doctor"):
        refused = await mistaken.run(*words.split())
        assert (refused.code, "another database" in refused.out + refused.err) == (1, True), refused
    assert not (tmp_path / "other" / "audit.db").exists()


async def test_the_original_of_a_database_that_was_restored_elsewhere_is_refused(
    settings: Settings, client: Client, tmp_path: Path
) -> None:
    async with application(settings) as shop:
        await shop.client()
    shutil.copytree(settings.state_folder, tmp_path / "copy")

    await declare_restore(settings.model_copy(update={"state_folder": tmp_path / "copy"}))

    with pytest.raises(CountermandError, match="in another database"):
        async with application(settings) as forgotten:
            await run(forgotten, "seat:a")
    # Otherwise Temporal would delete it after a week.
    assert (await client.get_schedule_handle("countermand-database").describe()).schedule.state.paused


async def test_a_worker_without_a_database_refuses_a_call_with_a_lock(client: Client) -> None:
    bare = Client(client.service_client, namespace=client.namespace, plugins=[PlansPlugin(Toolset(seat))])
    async with build_worker(bare, task_queue="bare"):
        report = await SagaEnv(bare, "bare").run_plan(PlannedStep(tool="seat", args={"what": "a"}))

    assert "pass audit=" in str(report.cause)
    assert effects == []
