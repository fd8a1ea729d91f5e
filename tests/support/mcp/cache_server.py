"""``python -m tests.support.mcp.cache_server REDIS_URL``: run the MCP server over stdio."""

import asyncio
import sys

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from tests.support.mcp.sessions import Sessions
from tests.support.servers.redis_servers import PATIENT


async def main(redis_url: str) -> None:
    async with RedisConnection(redis_url, PATIENT) as connection:
        cache, feed = ContextCache(connection), SessionFeed(connection)
        await create_server(Sessions(), cache, feed).run_stdio_async(show_banner=False)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
