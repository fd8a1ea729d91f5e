"""Run test code at an exact moment of a saga, such as a cancel while a tool call starts, without timers."""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field

Act = Callable[[], Awaitable[None]]


@dataclass
class Moments:
    """The moments that a saga has reached, in order, named ``<step_no> <do|undo|probe> <begins|ends>``.

    Attributes:
        acts: What to run at a moment, by its name or its number (from 1), before the tool continues.
        late: Calls that timed out and will still land.
    """

    acts: dict[str | int, Act] = field(default_factory=dict)
    reached: list[str] = field(default_factory=list)
    late: list[asyncio.Task[None]] = field(default_factory=list)
    _changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def reach(self, name: str) -> None:
        """Record a moment and run its acts."""
        self.reached.append(name)
        for act in (self.acts.pop(name, None), self.acts.pop(len(self.reached), None)):
            if act is not None:
                # On a busy machine the attempt may time out first, and the test would wait for the act forever.
                await asyncio.shield(act())
        async with self._changed:
            self._changed.notify_all()

    async def when(self, *names: str) -> None:
        """Wait until any of these moments is reached."""
        async with self._changed:
            await self._changed.wait_for(lambda: not set(names).isdisjoint(self.reached))

    async def end(self) -> None:
        """Record the end of the saga, and wait for its late calls."""
        await self.reach("ended")
        for task in self.late:
            await task


_recorded: dict[str, Moments] = {}


@contextmanager
def recorded_moments(saga_id: str, acts: dict[str | int, Act] | None = None) -> Generator[Moments]:
    """Record a saga's moments; enter this before the saga starts."""
    _recorded[saga_id] = Moments(dict(acts or {}))
    try:
        yield _recorded[saga_id]
    finally:
        del _recorded[saga_id]


def moments_of(saga_id: str) -> Moments:
    """The moments of a saga; a new, unused object if no test records them."""
    return _recorded.get(saga_id) or Moments()
