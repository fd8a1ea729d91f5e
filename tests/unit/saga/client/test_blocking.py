"""``blocking`` lets its process exit."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, signal, threading
from countermand.saga.client.loop_bridge import blocking

began = threading.Event()
signal.signal(signal.SIGINT, signal.default_int_handler)

@blocking
async def wait_forever(on_start):
    try:
        asyncio.get_running_loop().call_later(0.1, on_start)
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        print("cancelled")
"""


@pytest.mark.parametrize(
    ("main", "output"),
    [
        ("threading.Thread(target=wait_forever, args=[began.set], daemon=True).start(); print(began.wait())", "True"),
        ("wait_forever(lambda: os.kill(os.getpid(), signal.SIGINT))", "cancelled"),
    ],
    ids=["a daemon thread waits", "Ctrl-C"],
)
def test_the_process_exits_while_a_call_waits(main: str, output: str) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM + main], capture_output=True, text=True, timeout=30, check=False
    )

    assert ran.stdout.strip() == output
