"""The context cache: near cache first, then Redis. A value that can't be verified is a miss."""

from collections import Counter
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Self

from cachetools import LRUCache

from countermand.cache.connection import Connection
from countermand.cache.encoding import Encoding
from countermand.cache.values import NAME, CacheCounters, Context, ContextRef, Facts, Snapshot
from countermand.cache.versioned_values import CounterName, VersionedStore

FACTS_TTL = 60.0
"""Seconds that facts are cached, read or not: the longest that an update made while Redis was down can go unseen."""


class ContextCache:
    """A tenant's contexts, checkpoints and facts, for all workers. A Redis failure is a counted miss, not an error.

    Args:
        connection: The connection to Redis.
        tenant: The tenant, part of every key and value.
        ttl: Seconds until an unread context expires; reading restarts them.
        near_bytes: Size of the in-process cache.
        encoding: Compression, encryption and size limit. None encrypts with the connection's cipher, if any.

    Example::

        CountermandPlugin(tools, cache=ContextCache(connection, ttl=600))
    """

    def __init__(
        self,
        connection: Connection,
        *,
        tenant: str = "default",
        ttl: float = 3600,
        near_bytes: int = 64 * 2**20,
        encoding: Encoding | None = None,
    ) -> None:
        self.tenant = NAME.validate_python(tenant)
        # Canonical JSON by digest: callers can't modify bytes.
        self._near = LRUCache[str, bytes](near_bytes, getsizeof=len)
        self._counts = Counter[CounterName]()
        encoding = encoding or Encoding(cipher=connection.cipher)
        store = partial(VersionedStore, connection, tenant=tenant, encoding=encoding, counts=self._counts)
        self._contexts: VersionedStore[Context] = store(Context, "ctx", ttl=ttl, refresh_ttl=True)
        self._snapshots: VersionedStore[Snapshot] = store(Snapshot, "checkpoint", ttl=ttl, refresh_ttl=True)
        self._facts: VersionedStore[Facts] = store(Facts, "facts", ttl=FACTS_TTL, refresh_ttl=False)

    def for_tenant(self, tenant: str) -> Self:
        """The cache of another tenant, with the same connection, memory and counters."""
        cache = copy(self)
        cache.tenant = NAME.validate_python(tenant)
        cache._contexts = replace(self._contexts, tenant=tenant)  # noqa: SLF001 - of this class
        cache._snapshots = replace(self._snapshots, tenant=tenant)  # noqa: SLF001
        cache._facts = replace(self._facts, tenant=tenant)  # noqa: SLF001
        return cache

    async def erase(self, session: str) -> None:
        """Delete a session's context, checkpoint and facts from Redis. Raises ``RedisUnavailable``."""
        for store in (self._contexts, self._snapshots, self._facts):
            await store.remove(session)

    def counters(self) -> CacheCounters:
        """The counters since the start."""
        return CacheCounters.model_validate(self._counts)

    async def get(self, ref: ContextRef) -> Context | None:
        """Exactly the context that ``ref`` names, or None: then read it from the workflow."""
        near = self._near.get(ref.digest)
        if near is not None:
            context = Context.from_canonical(near)
            if (context.tenant, context.session, context.version) == (self.tenant, ref.session, ref.version):
                self._counts["hits_near"] += 1
                return context
        stored = await self._contexts.read(ref.session)
        if stored is None:
            return None
        if stored.version != ref.version:
            self._counts["misses_version"] += 1
            return None
        if stored.digest != ref.digest:
            self._counts["misses_digest"] += 1
            return None
        self._keep_near(stored.digest, stored.canonical)
        self._counts["hits_redis"] += 1
        return stored

    async def latest(self, session: str) -> Context | None:
        """The session's context in Redis, possibly a turn behind the workflow. For readers, not for turns."""
        stored = await self._contexts.read(session)
        if stored is None:
            return None
        self._counts["hits_redis"] += 1
        return stored

    async def put(self, ref: ContextRef, context: Context) -> bool:
        """Store a context unless Redis has a newer version. Returns whether it was stored.

        Raises:
            ValueError: ``ref`` does not match the context, or the context belongs to another tenant.
        """
        self._require_tenant(context.tenant, "context")
        if context.ref != ref:
            raise ValueError(f"ref: {ref} does not match the context, which is {context.ref}")
        if not self._contexts.fits(context):
            return False
        self._keep_near(ref.digest, context.canonical)
        return await self._contexts.write(context)

    async def snapshot(self, session: str, digest: str) -> Snapshot | None:
        """Exactly the checkpoint that a session names by its digest, or None: then read it from the database."""
        stored = await self._snapshots.read(session)
        if stored is None:
            return None
        self._counts["hits_redis" if stored.digest == digest else "misses_digest"] += 1
        return stored if stored.digest == digest else None

    async def put_snapshot(self, snapshot: Snapshot) -> bool:
        """Store a checkpoint unless Redis has that of a later turn. Returns whether it was stored."""
        self._require_tenant(snapshot.tenant, "checkpoint")
        return self._snapshots.fits(snapshot) and await self._snapshots.write(snapshot)

    async def facts(self, session: str) -> Facts | None:
        """A session's facts in Redis, possibly a minute behind the workflow. If None, read them from the workflow."""
        stored = await self._facts.read(session)
        if stored is None:
            return None
        self._counts["hits_redis"] += 1
        return stored

    async def put_facts(self, facts: Facts) -> bool:
        """Store facts unless Redis has newer ones. Returns whether they were stored.

        Raises:
            ValueError: The facts belong to another tenant.
        """
        self._require_tenant(facts.tenant, "facts")
        return self._facts.fits(facts) and await self._facts.write(facts)

    def _keep_near(self, digest: str, canonical: bytes) -> None:
        if len(canonical) <= self._near.maxsize:
            self._near[digest] = canonical

    def _require_tenant(self, tenant: str, what: str) -> None:
        if tenant != self.tenant:
            raise ValueError(f"{what}: tenant {tenant!r} does not match the cache's tenant {self.tenant!r}")
