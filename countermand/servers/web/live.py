"""Live topics: one reader for each topic, however many pages follow it.

A *topic* is something that a page shows and keeps up to date, such as one saga or the list of approvals.

If ten pages show the same saga, Temporal must not get ten times the requests. So the first page starts a *reader*,
which writes the saga to a ``Table``, and the other nine only subscribe to that table. Each page remembers the last
version that it has sent, and is woken when there is a newer one. The reader stops soon after the last page has left.
"""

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


class _Versioned(NamedTuple):
    """A value as JSON text, and the table's version at which it was set."""

    version: int
    text: str


class Table:
    """The newest value of each key. A page that falls behind skips the versions in between, so it delays no one."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.version = 0
        self.pages: set[asyncio.Event] = set()
        self._values: dict[str, _Versioned] = {}

    def put(self, key: str, value: JsonValue) -> None:
        """Set a value, and wake the pages if it is new. It is serialised once for all of them."""
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        if key in self._values and self._values[key].text == text:
            return
        self.version += 1
        self._values[key] = _Versioned(self.version, text)
        for page in self.pages:
            page.set()

    def since(self, version: int) -> list[Change]:
        """The values that changed after a version, oldest change first."""
        changed = [key for key, value in self._values.items() if value.version > version]
        changed.sort(key=lambda key: self._values[key].version)
        return [Change(self.topic, key, self._values[key].text) for key in changed]


Reader = Callable[[Table], Awaitable[None]]
"""Keeps a topic's table up to date until it is cancelled, or until nothing can change any more."""


def repeated(read: Reader) -> Reader:
    """Wrap a reader so that it polls: every ``INTERVAL`` seconds, or less often if a read takes long."""

    async def repeat(table: Table) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            await read(table)
            duration = loop.time() - began
            # Reading then takes at most a tenth of the time.
            await asyncio.sleep(max(INTERVAL, 9 * duration))

    return repeat


async def _keep_reading(read: Reader, table: Table) -> None:
    """Run a reader until it returns. After an error, publish that as the topic's ``problem``, and start it again."""
    while True:
        reading = asyncio.ensure_future(read(table))
        try:
            # A reader that runs for a moment without an error has recovered, so an earlier problem is cleared.
            await asyncio.wait({reading}, timeout=INTERVAL)
            if not reading.done():
                table.put("problem", "")
            await reading
        except Exception as error:
            # Whatever the error is, the page says that it is out of date. The text of a bug is not for its users.
            if isinstance(error, EXPECTED):
                _, problem = describe(error)
            else:
                log.exception("the reader of %s failed", table.topic)
                problem = "see the server's log"
            table.put("problem", problem)
            await asyncio.sleep(INTERVAL)
        else:
            return
        finally:
            reading.cancel()


class Source(NamedTuple):
    """A topic's reader and its key. Subscribers with the same ``key`` share a reader, so it must include the owner."""

    key: str
    read: Reader


def _require_unexpired(expires: float) -> None:
    if expires <= time.time():
        raise NotSignedIn("the token has expired")


@dataclass
class _Topic:
    """A topic that is being read. ``closing`` is the timer that stops its reader, once no page follows it."""

    table: Table
    reading: asyncio.Task[None]
    closing: asyncio.TimerHandle | None = None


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
        valid_until = math.inf if expires is None else expires
        woken = asyncio.Event()
        topics = {name: self._join(source, woken) for name, source in sources.items()}
        try:
            sent_versions = dict.fromkeys(sources, 0)
            next_check = time.monotonic() + RECHECK
            while True:
                if time.monotonic() >= next_check:
                    next_check = time.monotonic() + RECHECK
                    if check:
                        await check()

                # Cleared before the tables are read, so that a change during a ``yield`` wakes this page again.
                woken.clear()
                for name, topic in topics.items():
                    changes = topic.table.since(sent_versions[name])
                    sent_versions[name] = topic.table.version
                    for change in changes:
                        _require_unexpired(valid_until)
                        yield change._replace(topic=name)

                _require_unexpired(valid_until)
                longest_wait = min(valid_until - time.time(), next_check - time.monotonic())
                with suppress(TimeoutError):
                    await asyncio.wait_for(woken.wait(), longest_wait)
                await asyncio.sleep(PACE)
        finally:
            # A set, since two names may stand for the same source.
            for key in {source.key for source in sources.values()}:
                self._leave(key, woken)

    def _join(self, source: Source, page: asyncio.Event) -> _Topic:
        """Subscribe a page to a topic. The first page starts the topic's reader, and any page keeps it from closing."""
        topic = self._topics.get(source.key)
        if topic is None:
            table = Table(source.key)
            topic = _Topic(table, asyncio.create_task(_keep_reading(source.read, table)))
            self._topics[source.key] = topic
        if topic.closing is not None:
            topic.closing.cancel()
            topic.closing = None
        topic.table.pages.add(page)
        return topic

    def _leave(self, key: str, page: asyncio.Event) -> None:
        """Unsubscribe a page. After the last one, the reader continues for ``LINGER`` seconds, in case of a reload."""
        topic = self._topics[key]
        topic.table.pages.discard(page)
        if not topic.table.pages:
            topic.closing = asyncio.get_running_loop().call_later(LINGER, self._close, key)

    def _close(self, key: str) -> None:
        self._topics.pop(key).reading.cancel()
