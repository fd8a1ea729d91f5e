"""How fast contenders place orders without a fault."""

import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median
from time import perf_counter

from processes import ContenderError, Desk

ROUNDS, SERIAL, CROWD, CONCURRENCY = 3, 10, 40, 10
"""Rounds, and in each the orders one at a time, the orders several at a time, and how many at a time."""

ROUND_DEADLINE_S = 120


@dataclass
class Speed:
    """Measurements: seconds per order, one at a time, and orders per second, several at a time."""

    alone: list[float] = field(default_factory=list[float])
    rates: list[float] = field(default_factory=list[float])

    @property
    def p50_ms(self) -> float:
        """The median duration in milliseconds."""
        return median(self.alone) * 1000

    @property
    def per_s(self) -> float:
        """The median rate over the rounds."""
        return median(self.rates)


async def measure_speed(desks: Mapping[str, Desk]) -> dict[str, Speed]:
    """Place orders with each contender in turn, so that other load on the machine slows all of them.

    A contender that fails is left out.
    """
    speeds = {name: Speed() for name in desks}
    for turn in range(ROUNDS):
        for name, speed in list(speeds.items()):
            try:
                async with asyncio.timeout(ROUND_DEADLINE_S):
                    await _measure_round(desks[name], f"{name}-{turn}".replace("_", "-"), speed)
            except (ContenderError, OSError) as error:
                print(f"{name}: speed: {error!r}", file=sys.stderr)
                del speeds[name]
    return speeds


async def _measure_round(desk: Desk, order: str, speed: Speed) -> None:
    await desk.ask("place", f"{order}-warm")
    speed.alone += [await _place(desk, f"{order}-alone-{number}") for number in range(SERIAL)]
    speed.rates.append(await _crowd(desk, order))


async def _place(desk: Desk, order: str) -> float:
    began = perf_counter()
    await desk.ask("place", order)
    return perf_counter() - began


async def _crowd(desk: Desk, name: str) -> float:
    free = asyncio.Semaphore(CONCURRENCY)

    async def place(number: int) -> None:
        async with free:
            await desk.ask("place", f"{name}-{number}")

    began = perf_counter()
    await asyncio.gather(*(place(number) for number in range(CROWD)))
    return CROWD / (perf_counter() - began)
