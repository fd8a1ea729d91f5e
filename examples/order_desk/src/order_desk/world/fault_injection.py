"""Answers one HTTP request with the fault that hits it: a changed, late, stale or missing response."""

import asyncio
import os
import signal
import socket
import struct
from contextlib import suppress
from typing import Protocol, cast

from fastapi import Request, Response

from order_desk.world.faults import WIRE_KINDS, Fault
from order_desk.world.idempotency import RawResponse
from order_desk.world.simulation import Simulation

_NO_LINGER = struct.pack("ii", 1, 0)


class Handler(Protocol):
    """One request to a simulated provider."""

    def execute(self, *, stale_s: float = 0) -> RawResponse:
        """Execute it. A stale read omits everything that was created in the last ``stale_s`` seconds."""
        ...

    def fail(self, fault: Fault) -> RawResponse:
        """Answer with the fault's error, before or after the effect."""
        ...


async def answer(simulation: Simulation, request: Request, handler: Handler, fault: Fault | None) -> Response:
    """Handle one request, with the fault that hits it, if any."""
    if fault is None:
        return as_http(handler.execute())
    if fault.kind in WIRE_KINDS:
        if fault.effect == "after":
            handler.execute()
        if fault.kind == "kill":
            _kill_caller(request)
        return await _disconnect(simulation, request, fault)
    if fault.kind == "slow":
        return await _answer_late(simulation, request, handler, fault)
    if fault.kind == "stale":
        return as_http(handler.execute(stale_s=fault.delay_s))
    return as_http(handler.fail(fault))


def _kill_caller(request: Request) -> None:
    """Kill the caller if it is one of the same embedded servers. Their supervisor starts it again."""
    with suppress(KeyError, ValueError, OverflowError, ProcessLookupError):
        pid = int(request.headers["Process-Id"])
        # The embedded servers have a process group to themselves. An id below 1 would address a whole group.
        if request.app.state.embedded and pid > 0 and os.getpgid(pid) == os.getpgrp():
            os.kill(pid, signal.SIGKILL)


async def _answer_late(simulation: Simulation, request: Request, handler: Handler, fault: Fault) -> Response:
    # The wait continues after the client disconnects: the effect still happens, late.
    response = None
    generation = simulation.generation
    if fault.effect == "after":
        response = handler.execute()
    try:
        await asyncio.wait_for(simulation.closing.wait(), fault.delay_s)
    except TimeoutError:
        # After a reset in the meantime, the call must not have an effect.
        if generation == simulation.generation:
            return as_http(response or handler.execute())
    return await _disconnect(simulation, request, fault)


async def _disconnect(simulation: Simulation, request: Request, fault: Fault) -> Response:
    """Close the connection without a response.

    For ``hang`` and ``slow``, only when the client disconnects or the server stops.
    """
    transport = cast("asyncio.Transport", request.state.transport)
    if fault.kind in ("hang", "slow"):
        await until_closed(simulation, request)
    if fault.kind == "reset":
        connection = cast("socket.socket", transport.get_extra_info("socket"))
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
    transport.abort()
    await _disconnected(request)
    # Never sent, but the server would report an error without it.
    return Response()


async def until_closed(simulation: Simulation, request: Request) -> None:
    """Wait until the client disconnects or the server stops."""
    waits = (asyncio.create_task(_disconnected(request)), asyncio.create_task(simulation.closing.wait()))
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


async def _disconnected(request: Request) -> None:
    """Wait until the client disconnects. The body has been read, so no other message can arrive."""
    while (await request.receive())["type"] != "http.disconnect":
        pass


def as_http(raw: RawResponse) -> Response:
    """The response as the server sends it."""
    return Response(raw.content, raw.status, raw.headers, media_type="application/json")
