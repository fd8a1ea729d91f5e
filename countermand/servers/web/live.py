"""Live topics: one reader for each topic, however many pages follow it."""

import asyncio
import json
import logging
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from pydantic import JsonValue

from countermand.servers.access.failures import EXPECTED, describe
from countermand.servers.access.users import NotSignedIn

log = logging.getLogger(__name__)

LINGER = 5.0
"""Seconds that a topic's reader continues without pages, so that a reloaded page finds everything ready."""

PACE = 0.1
"""Seconds between two updates of a page: a model's words arrive faster than anyone reads."""

INTERVAL = 1.0
"""Seconds between two readings of a list, or more: a list is read for at most a tenth of the time."""

RECHECK = 3.0
"""Seconds between two checks that a page's user is still signed in."""


class Change(NamedTuple):
    """The newest value of a key, as JSON text."""

    topic: str
    key: str
    value: str


class Table:
    """The newest value of each key. A page that falls behind skips the versions in between, so it delays no one."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.version = 0
        self.pages: set[asyncio.Event] = set()
        self._values: dict[str, tuple[int, str]] = {}

    def put(self, key: str, value: JsonValue) -> None:
        """Set a value, and wake the pages if it is new. It is serialised once for all of them."""
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        if key in self._values and self._values[key][1] == text:
            return
        self.version += 1
        self._values[key] = (self.version, text)
        for page in self.pages:
            page.set()

    def since(self, version: int) -> list[Change]:
        """The values that changed after a version, oldest change first."""
        changes = sorted((number, key, text) for key, (number, text) in self._values.items() if number > version)
        return [Change(self.topic, key, text) for _, key, text in changes]


Reader = Callable[[Table], Awaitable[None]]
"""Keeps a topic's table up to date until it is cancelled, or until nothing can change any more."""


def repeated(read: Reader) -> Reader:
    """Wrap a reader so that it polls: every ``INTERVAL`` seconds, or less often if a read takes long."""

    async def repeat(table: Table) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            await read(table)
            await asyncio.sleep(max(INTERVAL, 9 * (loop.time() - began)))

    return repeat


async def _keep_reading(read: Reader, table: Table) -> None:
    """Start a reader again after an error, which pages show as the topic's ``problem``."""
    while True:
        reading = asyncio.ensure_future(read(table))
        try:
            # A reader that works for a moment has recovered.
            await asyncio.wait({reading}, timeout=INTERVAL)
            if not reading.done():
                table.put("problem", "")
            await reading
        except Exception as error:
            # Whatever it is, the page says that it is out of date, and why.
            if not isinstance(error, EXPECTED):
                log.exception("the reader of %s failed", table.topic)
            table.put("problem", describe(error)[1] if isinstance(error, EXPECTED) else "see the server's log")
            await asyncio.sleep(INTERVAL)
        else:
            return
        finally:
            reading.cancel()


class Source(NamedTuple):
    """A topic's reader and its key. Subscribers with the same ``key`` share a reader, so it must include the owner."""

    key: str
    read: Reader


def _seconds_until(expires: float | None) -> float:
    """How long a token is still valid. Raises ``NotSignedIn`` once it is not."""
    if expires is None:
        return math.inf
    if expires <= time.time():
        raise NotSignedIn("the token has expired")
    return expires - time.time()


@dataclass
class _Topic:
    table: Table
    reading: asyncio.Task[None]
    ending: asyncio.TimerHandle | None = None


@dataclass
class Topics:
    """The topics that pages follow now."""

    _topics: dict[str, _Topic] = field(default_factory=dict[str, _Topic])

    async def follow(
        self,
        sources: Mapping[str, Source],
        *,
        expires: float | None,
        check: Callable[[], Awaitable[object]] | None = None,
    ) -> AsyncGenerator[Change]:
        """Yield every value of some topics, then each value that changes, under the names given to the topics.

        ``check`` is called every ``RECHECK`` seconds, and raises if the user may no longer follow them.

        Raises:
            NotSignedIn: The user's token ``expires``, in seconds since 1970.
        """
        woken = asyncio.Event()
        topics = {name: self._open(source, woken) for name, source in sources.items()}
        try:
            seen = dict.fromkeys(sources, 0)
            next_check = time.monotonic() + RECHECK
            while True:
                if time.monotonic() >= next_check:
                    next_check = time.monotonic() + RECHECK
                    if check:
                        await check()
                woken.clear()
                for name, topic in topics.items():
                    changes, seen[name] = topic.table.since(seen[name]), topic.table.version
                    for change in changes:
                        _seconds_until(expires)
                        yield change._replace(topic=name)
                with suppress(TimeoutError):
                    await asyncio.wait_for(woken.wait(), min(_seconds_until(expires), next_check - time.monotonic()))
                await asyncio.sleep(PACE)
        finally:
            for key in {source.key for source in sources.values()}:
                self._leave(key, self._topics[key], woken)

    def _open(self, source: Source, page: asyncio.Event) -> _Topic:
        name = source.key
        topic = self._topics.get(name)
        if topic is None:
            table = Table(name)
            topic = self._topics[name] = _Topic(table, asyncio.create_task(_keep_reading(source.read, table)))
        if topic.ending is not None:
            topic.ending.cancel()
            topic.ending = None
        topic.table.pages.add(page)
        return topic

    def _leave(self, name: str, topic: _Topic, page: asyncio.Event) -> None:
        topic.table.pages.discard(page)
        if not topic.table.pages:
            topic.ending = asyncio.get_running_loop().call_later(LINGER, self._close, name)

    def _close(self, name: str) -> None:
        self._topics.pop(name).reading.cancel()
