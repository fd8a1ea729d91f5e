"""A killed test run leaves no server running."""

import asyncio
import os
import signal
import subprocess
import sys

from countermand.testing.servers import until
from tests.support.servers.redis_servers import valkey_program
from tests.system.testing import mid_flight

SERVERS = (
    "bin/temporal ",
    "temporal-test-server",
    "redis-server",
    "postgres ",
    "world serve --port 0",
)


def processes(session: int) -> dict[int, str]:
    """The live processes of a session, with their command lines."""
    listing = ["/bin/ps", "-A", "-ww", "-o", "pid=,stat=,args="]
    listed = subprocess.run(listing, capture_output=True, text=True, check=True)
    found: dict[int, str] = {}
    for row in (line.split(None, 2) for line in listed.stdout.splitlines()):
        try:
            if len(row) == 3 and not row[1].startswith("Z") and os.getsid(int(row[0])) == session:
                found[int(row[0])] = row[2]
        except ProcessLookupError:
            continue
    return found


async def test_a_killed_test_run_leaves_no_server_running() -> None:
    run = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "pytest", "-q", "-s", "-p", "no:cacheprovider", mid_flight.__file__,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT, start_new_session=True,
    )  # fmt: skip
    assert run.stdout is not None
    printed: list[str] = []
    try:
        while mid_flight.STARTED not in (line := (await run.stdout.readline()).decode()):
            printed.append(line)
            assert line, "".join(printed)
        running = processes(run.pid)
        # The embedded cache is Redis too, on a machine that has it on PATH.
        expected = (*SERVERS, valkey_program())
        assert [server for server in expected if not any(server in command for command in running.values())] == []
    finally:
        run.send_signal(signal.SIGKILL)
        await run.wait()

    async def gone() -> bool:
        return not processes(run.pid)

    await until(gone)
