"""Waiting for AWS, whose lists and states lag behind what was done."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import TypeVar

ValueT = TypeVar("ValueT")

SETTLES_WITHIN = timedelta(minutes=30)
"""The deadline of what is pending at AWS; most changes take a minute or two."""

_FIRST_PAUSE, _LONGEST_PAUSE = 0.1, 5.0


async def poll(read: Callable[[], Awaitable[ValueT]], *, within: timedelta) -> ValueT:
    """Read again, with growing pauses, until the value is truthy or the time is over; returns the last value."""
    # Only the pauses count, so the last read begins after the time is over, however slow the others were.
    left, pause = within.total_seconds(), _FIRST_PAUSE
    while not (value := await read()) and left > 0:
        await asyncio.sleep(min(pause, left))
        left, pause = left - pause, min(2 * pause, _LONGEST_PAUSE)
    return value
