"""Serves a contender to ``compare.py``: ``desk.py MODULE``, with JSON requests on standard input, a line for each."""

import asyncio
import json
import os
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from importlib import import_module
from pathlib import Path
from typing import Protocol

import providers


class Desk(Protocol):
    """A contender that places orders.

    It may also have ``cancel`` and ``terminate``, with the same signature, if its library has the concept; and if it
    has conversations, ``edit``, which places an order by a message and then replaces that message with another order.
    Each returns True if the library has reported that the order needs a person.
    """

    async def place(self, order: str) -> bool | None:
        """Place an order. Returns when it is over, whatever its outcome."""
        ...

    async def recover(self, order: str) -> bool | None:
        """Do what the library's documentation says for after a crash. Returns when that is over."""
        ...


async def _deliver_late(order: str) -> None:
    await asyncio.to_thread(providers.deliver_late, order)


async def serve(open_desk: Callable[[Path], AbstractAsyncContextManager[Desk]]) -> None:
    """Open a desk over its state folder, and serve it until standard input ends."""
    # Some libraries print to standard output, also from native code.
    responses = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))

    def respond(**response: object) -> None:
        print(json.dumps(response), file=responses, flush=True)

    async with open_desk(Path(os.environ["STATE_FOLDER"])) as desk:

        async def handle(number: int, verb: str, order: str) -> None:
            try:
                handler = _deliver_late if verb == "deliver_late" else getattr(desk, verb)
                needs_person = await handler(order)
            except Exception as error:  # noqa: BLE001 - reported as an error: contenders catch what is expected
                traceback.print_exc()
                respond(number=number, error=repr(error))
            else:
                respond(number=number, needs_person=bool(needs_person))

        respond(verbs=[verb for verb in ("place", "recover", "cancel", "terminate", "edit") if hasattr(desk, verb)])
        running: set[asyncio.Task[None]] = set()
        while line := await asyncio.to_thread(sys.stdin.readline):
            running.add(asyncio.create_task(handle(**json.loads(line))))


if __name__ == "__main__":
    asyncio.run(serve(import_module(sys.argv[1]).open_desk))
