"""Workers that share conversations through Redis."""

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import override

from temporalio.client import Client

from countermand.cache.connection import ConnectionOptions, RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import ContextRef, SessionContext
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.model.toolset import tools_of
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.sagas.env import DemoEnv
from tests.support.servers.redis_servers import PATIENT


class WatchedCache(ContextCache):
    """Keeps, for each read of a context, whether the cache had it."""

    def __init__(self, connection: RedisConnection) -> None:
        super().__init__(connection)
        self.hits: list[bool] = []

    @override
    async def get(self, ref: ContextRef) -> SessionContext | None:
        found = await super().get(ref)
        self.hits.append(found is not None)
        return found


@dataclass(frozen=True)
class Shared:
    """A worker, with its near cache in front of Redis."""

    env: DemoEnv
    cache: WatchedCache
    feed: SessionFeed


@asynccontextmanager
async def worker(
    client: Client, world: WorldUnderTest, url: str, queue: str, options: ConnectionOptions = PATIENT
) -> AsyncGenerator[Shared]:
    """Run a worker with a separate near cache; two on one queue share its tasks."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(RedisConnection(url, options))
        cache, feed = WatchedCache(redis), SessionFeed(redis)
        config = client.config()
        config["plugins"] = [CountermandPlugin(tools_of(client), cache=cache, feed=feed)]
        env = DemoEnv(client=Client(**config), task_queue=queue, world=world)
        await stack.enter_async_context(providers_at(world.url))
        await stack.enter_async_context(build_worker(env.client, task_queue=queue))
        yield Shared(env, cache, feed)
