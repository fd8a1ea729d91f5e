"""Standard output belongs to the command, which prints its JSON there."""

import asyncio
import sys

from temporalio.client import Client

# The SDK's core logs a warning at the fifth retry, after some 2 s.
SERVER_IS_LOST = """
import asyncio, os, sys
from temporalio.client import Client
from temporalio.service import RPCError
from countermand.telemetry.runtimes import create_runtime
from tests.support.servers.tcp_proxy import tcp_proxy

async def main():
    async with tcp_proxy(int(sys.argv[1])) as proxy:
        runtime = create_runtime(forward_log=sys.argv[2] == "forward")
        client = await Client.connect(f"127.0.0.1:{proxy.port}", runtime=runtime)
        proxy.cut()
        async with asyncio.timeout(8):
            while True:
                try:
                    await client.get_workflow_handle("any").describe()
                except RPCError:
                    "The first call after the cut may fail at once; the next one is retried."

try:
    asyncio.run(main())
except TimeoutError:
    print("timed out", flush=True)
finally:
    os._exit(0)
"""


async def output(port: str, log: str) -> tuple[str, str]:
    """What a client of a lost server writes to its standard output and standard error."""
    command = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SERVER_IS_LOST, port, log, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await command.communicate()
    return out.decode(), err.decode()


async def test_the_sdk_writes_nothing_to_standard_output(temporal_local: Client) -> None:
    port = temporal_local.service_client.config.target_host.rpartition(":")[2]
    (silent, nothing), (forwarding, log) = await asyncio.gather(output(port, "discard"), output(port, "forward"))

    assert (silent, nothing, forwarding) == ("timed out\n", "", "timed out\n")
    assert "retried 5 times" in log
