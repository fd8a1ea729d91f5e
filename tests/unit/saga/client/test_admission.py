"""Admission in simulated time, in front of a server that works through its requests in order."""

import asyncio
from collections.abc import Callable, Coroutine
from datetime import timedelta
from functools import wraps

import pytest

from countermand import Overloaded
from countermand.saga.client.admission import MAX_WAITING, AdmissionController
from countermand.saga.client.run_throttle import LONG_BACKLOG, RunThrottle
from tests.support.temporal.clock import VirtualTimeLoop


def in_simulated_time[**P](test: Callable[P, Coroutine[object, object, None]]) -> Callable[P, None]:
    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(test(*args, **kwargs))

    return run


class Server:
    """Takes ``work`` seconds for each request, one at a time, and is ``distance`` seconds away."""

    def __init__(self, *, work: float, distance: float = 0, patience: timedelta = timedelta(days=1)) -> None:
        self.work = work
        self.admission = AdmissionController(patience)
        self.latencies: list[float] = []
        self.served: list[str] = []
        self._distance = distance
        self._processor = asyncio.Lock()

    async def request(self, name: str, *, is_new: bool) -> None:
        with (await self.admission.enter(is_new=is_new)).sending():
            self.served.append(name)
            sent = asyncio.get_running_loop().time()
            await asyncio.sleep(self._distance)
            async with self._processor:
                await asyncio.sleep(self.work)
            self.latencies.append(asyncio.get_running_loop().time() - sent)

    async def burst(self, count: int) -> list[object]:
        requests = (self.request(str(number), is_new=True) for number in range(count))
        return await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.parametrize(("count", "work", "distance"), [(500, 0.05, 0), (500, 0.5, 0), (8_000, 0.005, 0.3)])
@in_simulated_time
async def test_a_burst_keeps_the_server_busy_and_its_backlog_short(count: int, work: float, distance: float) -> None:
    server = Server(work=work, distance=distance)

    await server.burst(count)

    assert server.served == [*map(str, range(count))]
    assert max(server.latencies) <= 4
    assert asyncio.get_running_loop().time() < 1.5 * count * work


@in_simulated_time
async def test_the_limit_shrinks_when_the_server_slows_down() -> None:
    server = Server(work=0.002)
    await server.burst(2_000)

    server.work = 0.2
    await server.burst(1_500)

    assert max(server.latencies[-300:]) < 2


@in_simulated_time
async def test_an_open_saga_goes_before_all_new_ones() -> None:
    server = Server(work=0.1)

    await asyncio.gather(server.burst(100), later(server))

    assert server.served.index("rollback") < 20


async def later(server: Server) -> None:
    await asyncio.sleep(0.5)
    await server.request("rollback", is_new=False)


@in_simulated_time
async def test_only_new_sagas_are_turned_away() -> None:
    server = Server(work=0.1, patience=timedelta(seconds=1))
    open_sagas = asyncio.gather(*(server.request("open", is_new=False) for _ in range(100)))

    endings = await server.burst(10)
    await open_sagas

    assert all(isinstance(ending, Overloaded) for ending in endings)
    assert server.served == ["open"] * 100


@in_simulated_time
async def test_the_queue_is_bounded() -> None:
    endings = await Server(work=0.01).burst(MAX_WAITING + 100)

    assert MAX_WAITING <= endings.count(None) < MAX_WAITING + 100


@in_simulated_time
async def test_sagas_that_never_answer_lose_their_places() -> None:
    server = Server(work=0.01)

    async def hang() -> None:
        with (await server.admission.enter()).sending():
            await asyncio.Event().wait()

    hanging = [asyncio.create_task(hang()) for _ in range(10)]
    await asyncio.wait_for(server.burst(10), 30)

    assert len(server.served) == len(hanging)


async def run_through(throttle: RunThrottle, server: Server, name: str, backlogs: list[int]) -> None:
    await throttle.enter()
    backlogs.append(server.admission.backlog)
    await server.request(name, is_new=True)


@pytest.mark.parametrize(("is_busy", "longest"), [(True, LONG_BACKLOG), (False, 491)])
@in_simulated_time
async def test_runs_wait_to_start_only_in_a_busy_process(is_busy: bool, longest: int) -> None:
    server = Server(work=0.05)
    throttle = RunThrottle(server.admission, lambda: is_busy)
    backlogs: list[int] = []

    await asyncio.gather(*(run_through(throttle, server, str(number), backlogs) for number in range(500)))

    assert server.served == [*map(str, range(500))]
    assert longest - 1 <= max(backlogs) <= longest
    assert asyncio.get_running_loop().time() < 1.1 * 500 * server.work


@in_simulated_time
async def test_a_run_that_waits_too_long_to_start_is_turned_away() -> None:
    server = Server(work=0.05, patience=timedelta(seconds=10))
    throttle = RunThrottle(server.admission, lambda: True)
    started: list[int] = []

    runs = (run_through(throttle, server, str(number), started) for number in range(500))
    endings = await asyncio.gather(*runs, return_exceptions=True)

    turned_away = [ending for ending in endings if isinstance(ending, Overloaded)]
    assert len(started) == len(server.served) == 500 - len(turned_away)
    assert "has waited 10 s to start" in str(turned_away[0])


@in_simulated_time
async def test_a_server_that_accepts_nothing_for_a_minute_no_longer_counts_as_congested() -> None:
    server = Server(work=0.05)
    burst = asyncio.create_task(server.burst(500))
    await asyncio.sleep(1)

    server.work = 3_600
    await asyncio.sleep(30)
    assert server.admission.is_congested
    await asyncio.sleep(35)
    assert not server.admission.is_congested
    burst.cancel()
