"""The context cache: an in-process ("near") cache first, then Redis. A value that can't be verified is a miss.

The database has every context, and the session's workflow knows the version and the digest of the newest. A turn asks
for exactly that context: "version 7, digest 3fa…". If Redis has version 6, or other contents, or is down, then the turn
reads the database. So the cache needs no invalidation, and a wrong value in Redis costs only time.

The cache holds three values per session: the conversation (``SessionContext``), the graph's checkpoint after the last
turn (``CachedCheckpoint``), and what tools and MCP clients store (``SessionFacts``).
"""

from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from typing import Self

from cachetools import LRUCache
from pydantic import ValidationError

from countermand.cache.connection import RedisConnection, RedisUnavailable
from countermand.cache.values import (
    CachedCheckpoint,
    ContextRef,
    SessionContext,
    SessionFacts,
    VersionedValue,
)
from countermand.saga.model.user_accounts import checked_account_id, stored_name
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue

FACTS_TTL = 60.0
"""Seconds that facts are cached, read or not: the longest that an update made while Redis was down can go unseen."""


# A stored value is "<version>\n" for the Lua script, and then the canonical JSON in an envelope.
_HEADER_BYTES = 17
"""The longest header: 2^53 has 16 digits."""

_READ = """
local size = redis.pcall('STRLEN', KEYS[1])
if type(size) == 'table' or size > tonumber(ARGV[1]) then return redis.call('UNLINK', KEYS[1]) end
if size == 0 then return false end
if tonumber(ARGV[2]) > 0 then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end
return redis.call('GET', KEYS[1])
"""
"""A Lua script that returns a value, or nil. A key that is too large or not a string is deleted, and returns a number.

Its arguments are the largest size, and the milliseconds to which the expiry is reset, or 0 to keep the expiry.
"""

_WRITE = """
local head = redis.pcall('GETRANGE', KEYS[1], 0, 16)
local stored = type(head) == 'string' and tonumber(string.match(head, '^(%d+)\\n'))
if stored and stored > tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[1], ARGV[1] .. '\\n' .. ARGV[2], 'PX', ARGV[3])
return 1
"""
"""A Lua script that stores a value and returns 1, unless a newer version is stored.

Its arguments are the version, the value, and the milliseconds until it expires. At an equal version the caller wins,
because its value comes from the source of truth.
"""


class ContextCache:
    """A tenant's contexts, checkpoints and facts, for all workers. A Redis failure is a miss, not an error.

    Args:
        connection: The connection to Redis.
        tenant: The tenant, part of every key and value.
        ttl: Seconds until an unread context expires; reading it restarts the timer.
        near_bytes: Size of the in-process cache.
        envelope: Compression, encryption and size limit. None encrypts with the connection's cipher, if any.
    """

    def __init__(
        self,
        connection: RedisConnection,
        *,
        tenant: str = "default",
        ttl: float = 3600,
        near_bytes: int = 64 * 2**20,
        envelope: EnvelopeCodec | None = None,
    ) -> None:
        self.tenant = checked_account_id(tenant)
        # This maps digests to canonical JSON. It keeps bytes and not objects, which a caller could modify.
        self._near = LRUCache[str, bytes](near_bytes, getsizeof=len)
        envelope = envelope or EnvelopeCodec(cipher=connection.cipher)
        self._contexts = VersionedStore(connection, envelope, SessionContext, "ctx", ttl, refresh_ttl=True)
        self._checkpoints = VersionedStore(connection, envelope, CachedCheckpoint, "checkpoint", ttl, refresh_ttl=True)
        # No reader knows the digest of the newest facts, so only their expiry ends an outdated copy.
        self._facts = VersionedStore(connection, envelope, SessionFacts, "facts", FACTS_TTL, refresh_ttl=False)

    def for_tenant(self, tenant: str) -> Self:
        """The cache of another tenant, with the same connection and memory."""
        cache = copy(self)
        cache.tenant = checked_account_id(tenant)
        return cache

    async def erase(self, session: str) -> None:
        """Delete a session's context, checkpoint and facts from Redis. Raises ``RedisUnavailable``."""
        for store in (self._contexts, self._checkpoints, self._facts):
            await store.remove(self.tenant, session)

    async def get(self, ref: ContextRef) -> SessionContext | None:
        """Exactly the context that ``ref`` names, or None: then read it from the database."""
        near = self._near.get(ref.digest)
        if near is not None:
            context = SessionContext.from_canonical(near)
            # All tenants and sessions share the near cache, so knowing a digest must not be enough to read a context.
            is_own = context.tenant == self.tenant and context.session == ref.session
            if is_own and context.version == ref.version:
                return context
        stored = await self._contexts.read(self.tenant, ref.session)
        if stored is None or stored.ref != ref:
            return None
        self._keep_near(stored.digest, stored.canonical)
        return stored

    async def latest(self, session: str) -> SessionContext | None:
        """The session's context in Redis, possibly a turn behind the database. For readers, not for turns."""
        return await self._contexts.read(self.tenant, session)

    async def put(self, ref: ContextRef, context: SessionContext) -> bool:
        """Store a context unless Redis has a newer version. Returns whether it was stored.

        Raises:
            ValueError: ``ref`` does not match the context, or the context belongs to another tenant.
        """
        self._require_tenant(context.tenant, "context")
        if context.ref != ref:
            raise ValueError(f"ref: {ref} does not match the context, which is {context.ref}")
        self._keep_near(ref.digest, context.canonical)
        return await self._contexts.write(context)

    async def checkpoint(self, session: str, digest: str) -> CachedCheckpoint | None:
        """Exactly the checkpoint that a session names by its digest, or None: then read it from the database."""
        stored = await self._checkpoints.read(self.tenant, session)
        return stored if stored and stored.digest == digest else None

    async def put_checkpoint(self, checkpoint: CachedCheckpoint) -> bool:
        """Store a checkpoint unless Redis has that of a later turn. Returns whether it was stored."""
        self._require_tenant(checkpoint.tenant, "checkpoint")
        return await self._checkpoints.write(checkpoint)

    async def facts(self, session: str) -> SessionFacts | None:
        """A session's facts in Redis, possibly a minute behind the workflow. If None, read them from the workflow."""
        return await self._facts.read(self.tenant, session)

    async def put_facts(self, facts: SessionFacts) -> bool:
        """Store facts unless Redis has newer ones. Returns whether they were stored.

        Raises:
            ValueError: The facts belong to another tenant.
        """
        self._require_tenant(facts.tenant, "facts")
        return await self._facts.write(facts)

    def _keep_near(self, digest: str, canonical: bytes) -> None:
        # LRUCache raises an error for a value that is larger than the whole cache. The limit for Redis applies too.
        if len(canonical) <= min(self._near.maxsize, self._contexts.envelope.max_bytes):
            self._near[digest] = canonical

    def _require_tenant(self, tenant: str, what: str) -> None:
        if tenant != self.tenant:
            raise ValueError(f"{what}: tenant {tenant!r} does not match the cache's tenant {self.tenant!r}")


# Versioned values in Redis, one per session: written by compare-and-set, verified on reading.


@dataclass(frozen=True)
class VersionedStore[ValueT: VersionedValue]:
    """The values of one kind. A Redis failure is a miss, never an exception.

    Args:
        connection: The connection to Redis.
        envelope: Compression, encryption and size limit.
        model: The model of the values.
        kind: The kind's part of every key.
        ttl: Seconds until a value expires.
        refresh_ttl: Whether reading restarts the ``ttl``.
    """

    connection: RedisConnection
    envelope: EnvelopeCodec
    model: type[ValueT]
    kind: str
    ttl: float
    refresh_ttl: bool

    async def write(self, value: ValueT) -> bool:
        """Store a value unless it is too large, or Redis has a newer version. Returns whether it was stored."""
        if len(value.canonical) > self.envelope.max_bytes:
            return False
        sealed = self.envelope.seal(value.canonical, self._location(value.tenant, value.session, value.version))
        arguments = [value.version, sealed, int(self.ttl * 1000)]
        try:
            return bool(await self.connection.script(_WRITE, self._key(value.tenant, value.session), arguments))
        except RedisUnavailable:
            return False

    async def read(self, tenant: str, session: str) -> ValueT | None:
        """The value in Redis; None if there is no valid one."""
        new_ttl_ms = int(self.ttl * 1000) if self.refresh_ttl else 0
        arguments = [self.envelope.max_stored_bytes, new_ttl_ms]
        try:
            reply = await self.connection.script(_READ, self._key(tenant, session), arguments)
        except RedisUnavailable:
            return None
        if not isinstance(reply, bytes):
            return None
        try:
            return self._decode(tenant, session, reply)
        except UndecodableValue, ValidationError:
            # If the invalid value claims a high version, it would keep every valid value from being written.
            with suppress(RedisUnavailable):
                await self.remove(tenant, session)
            return None

    def _decode(self, tenant: str, session: str, stored: bytes) -> ValueT:
        """Decrypt and parse a value. Anyone with access to Redis may have written it."""
        version, _, body = stored.partition(b"\n")
        if len(version) >= _HEADER_BYTES or not version.isdigit():
            raise UndecodableValue("no version")
        canonical = self.envelope.open(body, self._location(tenant, session, int(version)))
        return self.model.from_canonical(canonical)

    async def remove(self, tenant: str, session: str) -> None:
        """Delete a value. Raises ``RedisUnavailable``."""
        await self.connection.run(lambda: self.connection.redis.unlink(self._key(tenant, session)))

    def _location(self, tenant: str, session: str, version: int) -> StorageLocation:
        """Bind a value to its tenant, kind, session and version, so that a copy elsewhere is rejected."""
        return StorageLocation(tenant, self.kind, (session, version))

    def _key(self, tenant: str, session: str) -> str:
        # The braces are a hash tag: a Redis cluster keeps all keys of one session on one node.
        return f"cm:{{{stored_name(tenant)}/{session}}}:{self.kind}"
