"""An MCP client to be killed: ``python -m tests.support.mcp.gateway_client CONFIG`` reserves an item, and waits."""

import asyncio
import os
import sys

from fastmcp import Client
from fastmcp.client.transports import StdioTransport


async def main(config: str) -> None:
    gateway = StdioTransport(sys.executable, ["-m", "countermand", "gateway", config], env=dict(os.environ))
    async with Client(gateway, init_timeout=120) as client:
        await client.call_tool("begin")
        await client.call_tool("one_reserve", {"item": "chair"})
        sys.stdout.write("reserved\n")
        sys.stdout.flush()
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
