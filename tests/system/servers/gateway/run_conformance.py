"""Runs the MCP project's conformance suite against the gateway.

Run it with ``python -m tests.system.servers.gateway.run_conformance``.

It needs Node.js 22 or newer, and the network for npm, so it is not part of the test suite. The gaps are listed in
``conformance.yaml``.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

import uvicorn

from countermand.runtime.http_server import listen, serve_app, url_of
from countermand.testing import temporal_local
from tests.support.mcp.gateways import open_gateway

SUITE = "@modelcontextprotocol/conformance@0.1.16"
HERE = Path(__file__).parent


async def main() -> int:
    server = {
        "command": sys.executable,
        "args": ["-m", "tests.support.mcp.conformance"],
        "cwd": str(HERE.parents[1]),
    }
    with tempfile.TemporaryDirectory() as folder, listen() as listener:
        async with temporal_local() as temporal, open_gateway(temporal, Path(folder), {"servers": {"a": server}}) as it:
            app = it.server.mcp.http_app(host_origin_protection="auto")
            config = uvicorn.Config(app, log_level="error", ws="none", timeout_graceful_shutdown=1)
            options = ("--url", f"{url_of(listener)}/mcp", "--expected-failures", HERE / "conformance.yaml")
            async with serve_app(config, listener):
                suite = await asyncio.create_subprocess_exec("npx", "-y", SUITE, "server", *options, cwd=folder)
                return await suite.wait()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
