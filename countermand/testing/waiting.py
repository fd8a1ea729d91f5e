"""Wait for a condition instead of sleeping."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta

DEADLINE = 90.0
"""Seconds to wait by default: a busy machine needs most of a minute to start a program."""

FIRST_INTERVAL, LONGEST_INTERVAL = 0.01, 0.25
"""Seconds between two checks, which grow: many checks would slow down what is waited for."""


async def until(condition: Callable[[], Awaitable[object]], *, within: timedelta = timedelta(seconds=DEADLINE)) -> None:
    """Wait until the condition is truthy.

    Args:
        condition: An async function, which is called repeatedly.
        within: How long to wait at most.

    Raises:
        AssertionError: The deadline passed.
    """
    loop = asyncio.get_running_loop()
    end, interval = loop.time() + within.total_seconds(), FIRST_INTERVAL
    while not await condition():
        if loop.time() > end:
            raise AssertionError(f"the condition was not met within {within.total_seconds():g} s")
        await asyncio.sleep(interval)
        interval = min(interval * 1.5, LONGEST_INTERVAL)
