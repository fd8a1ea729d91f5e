"""One user's lines run in the order of the file, and other users' lines pass them."""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import LINES_PER_RUN, BatchSettings
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.model.ids import queue_of_batches
from countermand.testing.servers import until
from tests.integration.agents.batch.shop import Shop, open_shop
from tests.support.own_graphs import simulated_settings

ADA = ["hold ada 1", "ok ada 2", "ok ada 3", "ok ada 4", "ok ada 5"]
BOB = ["ok bob 1", "ok bob 2", "ok bob 3", "hold bob 4"]


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncGenerator[Shop]:
    async with open_shop(simulated_settings(tmp_path)) as opened:
        yield opened


async def _start(shop: Shop, texts: list[str], lines_per_run: int = LINES_PER_RUN) -> None:
    """Start a batch with two slots. The second word of each text is its user, and the last two are its id."""
    lines = [
        BatchLine(number=number, id="-".join(text.split()[1:]), text=text, user=text.split()[1])
        for number, text in enumerate(texts, start=1)
    ]
    settings = BatchSettings(graph=shop.graph, concurrency=2, lines_per_run=lines_per_run)
    queue = queue_of_batches(shop.sagas.task_queue)
    await batches.start(await shop.client(), shop.batch, lines, settings, task_queue=queue)
    await shop.start_worker()


async def _until_ordered(shop: Shop, *texts: str) -> None:
    async def are_ordered() -> bool:
        return set(texts) <= set(shop.ordered)

    await until(are_ordered)


def _orders_of(shop: Shop, user: str) -> list[str]:
    return [text for text in shop.orders.copy().values() if user in text]


@pytest.mark.parametrize("lines_per_run", [LINES_PER_RUN, 1], ids=["one run", "continued as new"])
async def test_lines_wait_only_for_their_own_user_also_after_a_pause(shop: Shop, lines_per_run: int) -> None:
    await _start(shop, [*ADA, *BOB, "ok cyd 1"], lines_per_run)
    await _until_ordered(shop, ADA[0], *BOB)

    await batches.pause(await shop.client(), shop.batch)
    status = await shop.status()
    assert (status.running, status.ended) == (2, 3)

    await batches.resume(await shop.client(), shop.batch)
    shop.release(BOB[-1])
    await _until_ordered(shop, "ok cyd 1")
    assert _orders_of(shop, "ada") == ADA[:1]

    shop.release(ADA[0])
    assert (await shop.watch()).states == {TurnOutcome.COMMITTED: 10}
    assert (_orders_of(shop, "ada"), _orders_of(shop, "bob")) == (ADA, BOB)


async def test_a_retried_line_waits_for_the_running_line_of_its_user(shop: Shop) -> None:
    await _start(shop, ["fail ada 1", "hold ada 2", "ok ada 3"])
    await _until_ordered(shop, "hold ada 2")
    await batches.pause(await shop.client(), shop.batch)

    await _start(shop, ["ok ada 1", "hold ada 2", "ok ada 3", "ok bob 1"])
    await _until_ordered(shop, "ok bob 1")
    assert _orders_of(shop, "ada") == ["hold ada 2"]

    shop.release("hold ada 2")
    await shop.watch()
    assert _orders_of(shop, "ada") == ["hold ada 2", "ok ada 1", "ok ada 3"]


async def test_inserted_and_moved_lines_run_in_the_order_of_the_corrected_file(shop: Shop) -> None:
    await _start(shop, ["hold ada 1", "ok ada 4", "ok ada 3"])
    await _until_ordered(shop, "hold ada 1")
    await batches.pause(await shop.client(), shop.batch)

    await _start(shop, ["ok bob 1", *ADA])
    shop.release("hold ada 1")

    assert (await shop.watch()).states == {TurnOutcome.COMMITTED: 6}
    assert _orders_of(shop, "ada") == ADA
