"""Builds that come and go: no saga waits for one that has no worker."""

import asyncio
import uuid
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt
from temporalio.client import Client

from countermand import Countermand, SagaState
from countermand.runtime.worker import build_worker
from countermand.runtime.worker_versioning import (
    ANSWER_WITHIN,
    TaskQueueBuilds,
    current_build,
    deployment_of,
    read_builds,
    stand_by,
)
from countermand.settings import Settings
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.own_graphs import GO, THREAD, Desk, chain, settings_for
from tests.support.sagas.versioned_order import PayFirst
from tests.support.servers.builds import activate, adopt
from tests.system.runtime.versioned_workers import start, worker


@dataclass
class Shop:
    """An application with its own server. Each run books a flight, asks, and books the answer."""

    settings: Settings
    name: str = field(default_factory=lambda: uuid.uuid4().hex)
    desk: Desk = field(default_factory=Desk)
    saver: InMemorySaver = field(default_factory=InMemorySaver)

    def server(self, build_id: str, resume_within: timedelta = timedelta(days=1)) -> Countermand:
        settings = self.settings.model_copy(update={"build_id": build_id})
        return Countermand(self.desk.book, name=self.name, settings=settings, resume_within=resume_within)

    async def run(self, server: Countermand, given: object) -> object:
        def fly(_state: object) -> None:
            self.desk.book("flight")

        def ask(_state: object) -> None:
            self.desk.book(interrupt("What else?"))

        return await server.wrap(chain(fly, ask, checkpointer=self.saver), on_interrupt="hold").ainvoke(given, THREAD)


@pytest.fixture
def shop(temporal_local: Client, tmp_path: Path) -> Shop:
    return Shop(settings_for(temporal_local, tmp_path))


async def test_the_first_build_needs_no_activation_and_the_next_one_resumes_its_paused_run(
    shop: Shop, temporal_local: Client
) -> None:
    async with shop.server("1") as old:
        await shop.run(old, GO)
        assert await current_build(temporal_local, old.task_queue) == "1"

    async with shop.server("2") as new:
        await activate(temporal_local, new.task_queue, "2")
        report = new.report(await shop.run(new, Command(resume="hotel")))

    assert report is not None
    assert (report.state, shop.desk.booked) == (SagaState.COMMITTED, ["flight", "hotel"])


async def test_the_workflows_of_a_build_without_workers_are_found_and_adopted(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    queue = f"versioned-{uuid.uuid4().hex[:8]}"
    async with providers_at(world.url):
        async with worker(temporal_local, queue, "1", PayFirst):
            await activate(temporal_local, queue, "1")
            (saga,) = await start(temporal_local, queue, 1)
            await until(world.operations)
        async with worker(temporal_local, queue, "2", PayFirst):
            await activate(temporal_local, queue, "2")
            await saga.signal("resume")

            assert await read_builds(temporal_local, queue) == TaskQueueBuilds(current="2", abandoned={"1": 1})

            await adopt(temporal_local, queue, "1")

            assert (await saga.result()).state is SagaState.COMMITTED
    assert len(await world.active_effects()) == 2


async def test_a_server_that_is_never_activated_takes_over_and_so_does_an_earlier_one(shop: Shop) -> None:
    async with shop.server("1") as first:
        await shop.run(first, GO)
    async with shop.server("2") as second:
        await shop.run(second, Command(resume="hotel"))
    async with shop.server("1") as first_again:
        await shop.run(first_again, GO)
        await shop.run(first_again, Command(resume="taxi"))

    assert shop.desk.booked == ["flight", "flight", "hotel", "taxi"]


async def test_the_next_build_rolls_back_a_paused_run_that_is_never_resumed(shop: Shop) -> None:
    async def is_undone() -> bool:
        return not shop.desk.booked

    async with shop.server("1", resume_within=timedelta(seconds=5)) as old:
        await shop.run(old, GO)
    assert shop.desk.booked == ["flight"]

    async with shop.server("2"):
        await until(is_undone)


async def test_a_worker_displaces_no_build_that_runs_and_none_that_has_replaced_it(temporal_local: Client) -> None:
    queue = f"versioned-{uuid.uuid4().hex[:8]}"

    async def stands_by_in_vain(build_id: str) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1.5 * ANSWER_WITHIN.total_seconds()):
                await stand_by(temporal_local, queue, build_id, is_application=False)

    async with build_worker(temporal_local, task_queue=queue, deployment=deployment_of(queue, "1")):
        await activate(temporal_local, queue, "1")
        async with build_worker(temporal_local, task_queue=queue, deployment=deployment_of(queue, "2")):
            await stands_by_in_vain("2")
            assert await read_builds(temporal_local, queue) == TaskQueueBuilds(current="1")
            await activate(temporal_local, queue, "2")
        await stands_by_in_vain("1")

        assert await read_builds(temporal_local, queue) == TaskQueueBuilds(current="2", is_current_served=False)
