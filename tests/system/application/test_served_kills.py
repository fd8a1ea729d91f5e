"""A served run outlives its worker (I16). All orders of a test are held in one worker, which is then stopped."""

import asyncio
import os
import signal
import sys
import uuid
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Countermand, Settings
from countermand.agents import TurnResult
from countermand.agents.chat.served_graph import ServedGraph
from countermand.saga.history.load import read_report
from countermand.saga.policy.approvals import decide_approval
from countermand.testing import until
from tests.support.own_graphs import settings_for
from tests.system.application import batch_app, held_app


@dataclass
class Order:
    folder: Path
    session: str
    turn: asyncio.Task[TurnResult]

    def files(self, kind: str) -> list[str]:
        return names_in(self.folder, f"*.{kind}")


def names_in(folder: Path, pattern: str) -> list[str]:
    return sorted(file.name.partition(".")[0] for file in folder.glob(pattern))


async def start_worker(name: str, settings: Settings) -> asyncio.subprocess.Process:
    command, root = (sys.executable, "-m", held_app.__name__, name), Path(__file__).parents[3]
    return await asyncio.create_subprocess_exec(*command, env=os.environ | settings.environment, cwd=root)


async def stop(*workers: asyncio.subprocess.Process) -> None:
    for worker in workers:
        if worker.returncode is None:
            worker.kill()
        await worker.wait()


def graph_of(sagas: Countermand, kind: str) -> ServedGraph:
    return ServedGraph(name=kind, task_queue=sagas.task_queue, lease=timedelta(seconds=15))


@asynccontextmanager
async def held(
    client: Client, folder: Path, points: Iterable[str]
) -> AsyncGenerator[tuple[asyncio.subprocess.Process, Countermand, dict[tuple[str, str], Order]]]:
    """A worker that holds an order at each point, for each kind of agent; and a second one, which has just started."""
    name, settings = uuid.uuid4().hex, settings_for(client, folder)
    first = await start_worker(name, settings)
    try:
        # Other test modules declare a ``book`` too, and this process must undo the first worker's.
        async with Countermand(held_app.book, name=name, settings=settings) as sagas:
            orders: dict[tuple[str, str], Order] = {}
            for kind in held_app.KINDS:
                for point in points:
                    (place := folder / f"{kind}-{point}").mkdir()
                    chat = sagas.chat(graph_of(sagas, kind))
                    turn = asyncio.create_task(chat.asay(f"flight hotel:{place} {point}"))
                    order = orders[kind, point] = Order(place, chat.session, turn)
                    await until(lambda order=order: _is_held(client, order))
            await asyncio.to_thread(held_app.serve_all, sagas)
            yield first, sagas, orders
    finally:
        await stop(first)


async def _approvals(client: Client, order: Order) -> list[str]:
    report = await read_report(client, f"{order.session}/t1")
    return [approval.id for approval in report.approvals] if report else []


async def _is_held(client: Client, order: Order) -> bool:
    assert not order.turn.done(), order.turn.result().text
    return (order.folder / "held").exists() or bool(await _approvals(client, order))


@pytest.mark.gate
async def test_every_order_that_would_have_committed_commits_after_a_kill(
    temporal_local: Client, tmp_path: Path
) -> None:
    commits = ("model", "approval", "after-undeclared", "before-effect", "after-effect", "probed")
    async with held(temporal_local, tmp_path, ("undeclared", *commits, "undo")) as (first, sagas, orders):
        waiting = [await _approvals(await sagas.client(), orders[kind, "approval"]) for kind in held_app.KINDS]
        first.kill()
        for (approval,) in waiting:
            await decide_approval(await sagas.client(), approval, granted=True, by="grace")
        turns = {case: await order.turn for case, order in orders.items()}

    for (kind, point), order in orders.items():
        turn, case = turns[kind, point], f"{kind} at {point}: {turns[kind, point].text}"
        undone = "partly_compensated" if point == "undeclared" else "compensated"
        expected = ("committed", ["flight", "hotel"]) if point in commits else (undone, [])
        assert (turn.ending, order.files("booked")) == expected, case
        # Only a call that was in flight, and has a key, is made again.
        assert order.files("called") == ["flight", "hotel", *["hotel"] * point.endswith("-effect")], case
        assert len(order.files("notified")) == ("undeclared" in point), case
        assert turn.text == "Done." or point not in commits, case
        assert ("notify would run again" in str(turn.saga.cause)) is (point == "undeclared"), case


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("drain", [60, 0])
async def test_a_worker_that_exits_hands_its_runs_over(
    temporal_local: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, drain: int
) -> None:
    monkeypatch.setenv("COUNTERMAND_DRAIN_SECONDS", str(drain))
    points = ("model", "after-effect", "undeclared") if drain else ("model", "after-effect")
    async with held(temporal_local, tmp_path, points) as (first, _, orders):
        first.send_signal(signal.SIGTERM)
        if not drain:
            await asyncio.wait([order.turn for order in orders.values()])
        for order in orders.values():
            (order.folder / "go").touch()
        endings = {case: ((await order.turn).ending, order.files("booked")) for case, order in orders.items()}
        assert await first.wait() == 0

    assert endings == dict.fromkeys(orders, ("committed", ["flight", "hotel"]))
    assert all(order.files("called") == ["flight", "hotel"] for order in orders.values()) or not drain


async def test_restarting_all_workers_under_a_batch_rolls_back_no_line(
    temporal_local: Client, tmp_path: Path, full: bool
) -> None:
    name, settings = uuid.uuid4().hex, settings_for(temporal_local, tmp_path)
    folders = [tmp_path / f"line-{number}" for number in range(200 if full else 30)]
    for folder in folders:
        folder.mkdir()

    async def have_booked(share: float) -> bool:
        return sum(any(folder.glob("flight.*")) for folder in folders) >= share * len(folders)

    workers = [await start_worker(name, settings) for _ in range(2)]
    try:
        async with Countermand(name=name, settings=settings) as sagas:
            lines = [f"flight hotel:{folder} nowhere" for folder in folders]
            batch = asyncio.create_task(sagas.arun_batch(lines, graph=graph_of(sagas, "supervisor"), concurrency=8))
            for place, share in enumerate((0.1, 0.5)):
                await until(partial(have_booked, share), within=timedelta(minutes=5))
                workers[place].send_signal(signal.SIGTERM)
                workers.append(await start_worker(name, settings))
                assert await workers[place].wait() == 0
            endings = [line.ending for line in await batch]
    finally:
        await stop(*workers)

    assert endings == ["committed"] * len(folders)
    calls = {tuple(sorted(file.name.partition(".")[0] for file in folder.glob("*.called"))) for folder in folders}
    assert calls == {("flight", "hotel")}


@pytest.mark.timeout(3600)
async def test_kills_at_random_moments_of_a_batch_roll_back_no_line(
    temporal_local: Client, tmp_path: Path, full: bool
) -> None:
    name, settings, kills = uuid.uuid4().hex, settings_for(temporal_local, tmp_path), 50 if full else 3
    folders = [tmp_path / f"line-{number}" for number in range(20 + 5 * kills)]
    for folder in folders:
        folder.mkdir()

    workers = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", batch_app.__name__, name, tmp_path, str(kills)),
        env=os.environ | settings.environment,
        cwd=Path(__file__).parents[3],
        start_new_session=True,
    )
    try:
        async with Countermand(name=name, settings=settings) as sagas:
            graph = ServedGraph(name=batch_app.GRAPH, task_queue=sagas.task_queue, lease=timedelta(seconds=30))
            lines = await sagas.arun_batch([*map(str, folders)], graph=graph, concurrency=16)
    finally:
        os.killpg(workers.pid, signal.SIGKILL)
        await workers.wait()

    assert [line for line in lines if line.ending != "committed"] == []
    assert {tuple(names_in(folder, "*")) for folder in folders} == {batch_app.ITEMS}
    assert len(names_in(tmp_path, "*.killed")) == kills
