"""``python -m tests.support.mcp_client REDIS_URL [FD]``: run the MCP server over stdio or on a listening socket."""

import asyncio
import socket
import sys

from countermand.cache.connection import Connection
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.cache.mcp_server import create_server, http_config
from countermand.runtime.http_server import serve_app
from tests.support.redis_servers import PATIENT
from tests.support.sessions import Sessions

TOKEN = "a token for tests"  # noqa: S105 - only for this test's server


async def main(redis_url: str, listener: socket.socket | None) -> None:
    async with Connection(redis_url, PATIENT) as connection:
        cache, feed = ContextCache(connection), Feed(connection)
        if listener is None:
            await create_server(Sessions(), cache, feed).run_stdio_async(show_banner=False)
        else:
            async with serve_app(http_config(create_server(Sessions(), cache, feed, TOKEN)), listener):
                await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], socket.socket(fileno=int(sys.argv[2])) if len(sys.argv) > 2 else None))
