"""Versioned values in Redis, one per session: written by compare-and-set, verified on reading."""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

from pydantic import ValidationError

from countermand.cache.connection import Connection, RedisUnavailable
from countermand.cache.encoding import Encoding, Undecodable
from countermand.cache.values import Versioned

ValueT = TypeVar("ValueT", bound=Versioned)

CounterName = Literal[
    "hits_near", "hits_redis", "misses_absent", "misses_version", "misses_digest", "misses_unavailable",
    "poisoned", "puts", "conflicts", "puts_unavailable", "too_large", "circuit_open",
]  # fmt: skip
"""The fields of ``CacheCounters``."""

# A stored value is "<version>\n", then the encoded SHA-256 and canonical JSON. Only the version is in plain text, for
# the Lua script; a cipher encrypts the digest too.
_DIGEST_BYTES = 32
_HEADER_BYTES = 17
"""The longest header: 2^53 has 16 digits."""

_READ = """
local size = redis.pcall('STRLEN', KEYS[1])
if type(size) == 'table' or size > tonumber(ARGV[1]) then return redis.call('UNLINK', KEYS[1]) end
if size == 0 then return false end
if tonumber(ARGV[2]) > 0 then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end
return redis.call('GET', KEYS[1])
"""
# At an equal version the caller wins: its value comes from the workflow.
_WRITE = """
local head = redis.pcall('GETRANGE', KEYS[1], 0, 16)
local stored = type(head) == 'string' and tonumber(string.match(head, '^(%d+)\\n'))
if stored and stored > tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[1], ARGV[1] .. '\\n' .. ARGV[2], 'PX', ARGV[3])
return 1
"""


@dataclass(frozen=True)
class VersionedStore(Generic[ValueT]):
    """Values of one kind and one tenant. A Redis failure is a counted miss, never an exception.

    Args:
        connection: The connection to Redis.
        model: The model of the values.
        kind: The kind's part of every key.
        tenant: The tenant, part of every key and value.
        ttl: Seconds until a value expires.
        refresh_ttl: Whether reading restarts the ``ttl``.
        encoding: Compression, encryption and size limit.
        counts: The counters to update.
    """

    connection: Connection
    model: type[ValueT]
    kind: str
    tenant: str
    ttl: float
    refresh_ttl: bool
    encoding: Encoding
    counts: Counter[CounterName]

    def fits(self, value: ValueT) -> bool:
        """Whether a value is within the size limit. Counts it if not."""
        small_enough = _DIGEST_BYTES + len(value.canonical) <= self.encoding.max_bytes
        self.counts["too_large"] += not small_enough
        return small_enough

    async def write(self, value: ValueT) -> bool:
        """Store a value unless Redis has a newer version. Returns whether it was stored."""
        plain = bytes.fromhex(value.digest) + value.canonical
        arguments = [value.version, self.encoding.encode(plain), int(self.ttl * 1000)]
        try:
            stored = await self.connection.script(_WRITE, self._key(value.session), arguments)
        except RedisUnavailable as error:
            self.counts["circuit_open"] += error.circuit_open
            self.counts["puts_unavailable"] += 1
            return False
        self.counts["puts" if stored else "conflicts"] += 1
        return bool(stored)

    async def read(self, session: str) -> ValueT | None:
        """The value in Redis, or None, which counts as a miss. The caller counts the hit."""
        arguments = [self.encoding.max_stored_bytes, int(self.ttl * 1000) if self.refresh_ttl else 0]
        try:
            reply = await self.connection.script(_READ, self._key(session), arguments)
        except RedisUnavailable as error:
            self.counts["circuit_open"] += error.circuit_open
            self.counts["misses_unavailable"] += 1
            return None
        if reply is None:
            self.counts["misses_absent"] += 1
            return None
        try:
            return self._decode(session, reply)
        except (Undecodable, ValidationError):
            self.counts["poisoned"] += 1
            # Its version number could block valid values.
            with suppress(RedisUnavailable):
                await self.remove(session)
            return None

    def _decode(self, session: str, value: object) -> ValueT:
        if not isinstance(value, bytes):
            raise Undecodable("too large or not a string; the script removed it")
        version, newline, body = value.partition(b"\n")
        if not newline or len(version) >= _HEADER_BYTES or not version.isdigit():
            raise Undecodable("no version")
        plain = self.encoding.decode(body)
        read = self.model.from_canonical(plain[_DIGEST_BYTES:])
        if read.digest != plain[:_DIGEST_BYTES].hex():
            raise Undecodable("wrong digest")
        if (read.tenant, read.session, read.version) != (self.tenant, session, int(version)):
            raise Undecodable("another session's value")
        return read

    async def remove(self, session: str) -> None:
        """Delete a value. Raises ``RedisUnavailable``."""
        await self.connection.run(lambda: self.connection.redis.unlink(self._key(session)))

    def _key(self, session: str) -> str:
        return f"cm:{{{self.tenant}/{session}}}:{self.kind}:2"
