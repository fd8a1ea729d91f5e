"""The session feed: step events and streamed tokens on a Redis Stream. Best effort: nothing depends on it."""

import re
from collections.abc import AsyncGenerator, Awaitable, Iterator
from copy import copy
from functools import partial
from typing import Self, cast

from pydantic import ValidationError

from countermand.cache.connection import RedisConnection, RedisUnavailable
from countermand.cache.values import FeedDisconnected, FeedEvent, Name
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.model.user_accounts import checked_account_id, stored_name
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue

BEGINNING = "0"
"""The event id to read from the oldest event on."""

_FIELD = b"e"
_BLOCK_MS = 500
"""How long Redis blocks a waiting reader, which bounds how late a tail notices a hung Redis."""

_APPEND = """
local function append() return redis.pcall('XADD', KEYS[1], 'MAXLEN', '~', ARGV[1], '*', 'e', ARGV[2]) end
local id = append()
if type(id) == 'table' and id.err and string.find(id.err, 'WRONGTYPE') then
  redis.call('UNLINK', KEYS[1])
  id = append()
end
if type(id) == 'string' then redis.call('PEXPIRE', KEYS[1], ARGV[3]) end
return id
"""
"""A Lua script that appends an event and returns its id. A key of any other type than stream is replaced.

Its arguments are the feed's approximate length, the event, and the milliseconds until the feed expires.
"""

_Reply = list[tuple[bytes, list[tuple[bytes, dict[bytes, bytes]]]]]
"""The reply of XREAD: the name and the entries of each stream. An entry is its id and its fields."""


class _FeedPayload(FrozenModel):
    kind: Name
    data: JsonObject


class SessionFeed:
    """One tenant's session feeds. While Redis is down, appends are dropped and readers get ``FeedDisconnected``.

    Args:
        connection: The connection to Redis.
        tenant: The tenant, part of every key.
        ttl: Seconds until a feed expires after its last event.
        max_events: Approximate length of a feed (Redis trims in whole nodes).
        envelope: Compression, encryption and size limit of one event. None encrypts with the connection's cipher,
            if any.
    """

    def __init__(
        self,
        connection: RedisConnection,
        *,
        tenant: str = "default",
        ttl: float = 3600,
        max_events: int = 10_000,
        envelope: EnvelopeCodec | None = None,
    ) -> None:
        self.tenant = checked_account_id(tenant)
        self._connection = connection
        self._ttl_ms = int(ttl * 1000)
        self._max_events = max_events
        self._envelope = envelope or EnvelopeCodec(max_bytes=256 * 2**10, cipher=connection.cipher)

    def for_tenant(self, tenant: str) -> Self:
        """The feeds of another tenant, with the same connection."""
        feed = copy(self)
        feed.tenant = checked_account_id(tenant)
        return feed

    async def erase(self, session: str) -> None:
        """Delete a session's feed. Raises ``RedisUnavailable``."""
        await self._connection.run(lambda: self._connection.redis.unlink(self._key(session)))

    async def append(self, session: str, kind: str, data: JsonObject) -> str | None:
        """Append an event. Returns its id, or None if Redis did not store it or it is too large."""
        plain = _FeedPayload(kind=kind, data=data).model_dump_json().encode()
        if len(plain) > self._envelope.max_bytes:
            return None
        arguments = [self._max_events, self._envelope.seal(plain, self._location(session)), self._ttl_ms]
        try:
            reply = await self._connection.script(_APPEND, self._key(session), arguments)
        except RedisUnavailable:
            return None
        return reply.decode() if isinstance(reply, bytes) else None

    async def read(
        self, session: str, after: str = BEGINNING, count: int = 100
    ) -> tuple[FeedEvent, ...] | FeedDisconnected:
        """Up to ``count`` events after an id, without waiting.

        Raises:
            ValueError: ``after`` is not an event id.
        """
        _require_id(after)
        try:
            reply = await self._connection.run(partial(self._xread, session, after, count=count))
        except RedisUnavailable:
            return FeedDisconnected(after=after)
        return tuple(event for _, event in self._entries(session, reply) if event)

    async def tail(self, session: str, after: str = BEGINNING) -> AsyncGenerator[FeedEvent | FeedDisconnected]:
        """Follow the events after an id. If Redis becomes unavailable, yield ``FeedDisconnected`` and stop.

        Raises:
            ValueError: ``after`` is not an event id.
        """
        _require_id(after)
        position = after
        while True:
            command = partial(self._xread, session, position, block=_BLOCK_MS)
            try:
                reply = await self._connection.run_blocking(command, _BLOCK_MS / 1000)
            except RedisUnavailable:
                yield FeedDisconnected(after=position)
                return
            for id_, event in self._entries(session, reply):
                # The position also moves past an entry that can't be decoded, which would otherwise be read forever.
                position = id_
                if event:
                    yield event

    def _xread(self, session: str, after: str, *, count: int = 100, block: int | None = None) -> Awaitable[_Reply]:
        command = self._connection.redis.xread({self._key(session): after}, count=count, block=block)
        return cast("Awaitable[_Reply]", command)

    def _entries(self, session: str, reply: _Reply) -> Iterator[tuple[str, FeedEvent | None]]:
        """The entries with their ids. An undecodable entry is None, so that readers can skip it."""
        for _stream, entries in reply:
            for raw_id, fields in entries:
                id_ = raw_id.decode()
                yield id_, self._decode(session, id_, fields.get(_FIELD))

    def _decode(self, session: str, id_: str, sealed: bytes | None) -> FeedEvent | None:
        try:
            plain = self._envelope.open(sealed, self._location(session))
            payload = _FeedPayload.model_validate_json(plain)
        except UndecodableValue, ValidationError:
            return None
        return FeedEvent(id=id_, kind=payload.kind, data=payload.data)

    def _location(self, session: str) -> StorageLocation:
        return StorageLocation(self.tenant, "feed event", session)

    def _key(self, session: str) -> str:
        # The braces are a hash tag: a Redis cluster keeps all keys of one session on one node.
        return f"cm:{{{stored_name(self.tenant)}/{session}}}:feed"


def _require_id(after: str) -> None:
    if not re.fullmatch(r"\d{1,20}(-\d{1,20})?", after):
        raise ValueError(
            f"after: {after!r} is not an event id such as 1700000000000-0; {BEGINNING} reads from the start"
        )
