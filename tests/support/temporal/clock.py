"""An event loop whose time passes at once: a simulated hour takes as long as the work that is done in it."""

import asyncio
import selectors
from datetime import UTC, datetime, timedelta

_START = datetime(2026, 1, 1, tzinfo=UTC)


class Stuck(Exception):
    """Nothing is left that could happen, and the simulation has not ended."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Runs everything that is due, in a fixed order, and then moves its clock on to the next timer."""

    def __init__(self) -> None:
        self._seconds = 0.0
        super().__init__(_NoInput(self))

    def time(self) -> float:
        """Seconds since the start of the simulation."""
        return self._seconds

    def advance(self, seconds: float | None) -> None:
        """Move the clock on; None if there is no timer. Raises ``Stuck``."""
        if seconds is None:
            raise Stuck("nothing is left that could happen, and the saga has not ended")
        self._seconds += seconds


class _NoInput(selectors.SelectSelector):
    """Where the loop would wait for input or its next timer, the clock moves on."""

    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._loop.advance(timeout)
        return []


def now() -> datetime:
    """The server's time: that of a ``VirtualTimeLoop``, and on any other loop the real time."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualTimeLoop):
        return _START + timedelta(seconds=loop.time())
    return datetime.now(UTC)
