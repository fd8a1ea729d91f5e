"""A mail server that accepts every message, on a port of its own. Source: RFC 5321."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from email import message_from_bytes
from typing import cast

from aiosmtpd.smtp import SMTP, Envelope, Session

from order_desk.world.faults import WIRE_KINDS
from order_desk.world.simulation import Simulation
from order_desk.world.wires.store import Store, StoredObject

OPERATION = "smtp.send"

STEP_HEADER = "X-Countermand-Step"

PASSWORD = "correct horse battery staple"  # noqa: S105 - of a simulated account
"""The password of every user."""


class Mail(StoredObject):
    """An accepted message."""

    to: tuple[str, ...]
    subject: str


class _Handler:
    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation

    async def handle_DATA(self, server: SMTP, _session: Session, envelope: Envelope) -> str:  # noqa: N802 - its name in aiosmtpd
        """Accept a message, or answer with the fault that hits it."""
        content = envelope.original_content or b""
        if not content.isascii() and "BODY=8BITMIME" not in envelope.mail_options:
            return "554 8-bit data needs BODY=8BITMIME (RFC 6152)"
        message = message_from_bytes(content)
        key = str(message.get(STEP_HEADER, ""))
        fault = self._simulation.next_fault(OPERATION, key)
        if fault is not None and fault.kind == "slow":
            await asyncio.sleep(fault.delay_s)
        if fault is None or fault.kind == "slow" or fault.effect == "after":
            with self._simulation.transaction(OPERATION, key) as call:
                store = Store(call)
                mail = Mail(id=store.new_id("mail"), to=tuple(envelope.rcpt_tos), subject=str(message["Subject"]))
                store.put(mail)
                call.record("do", "message", mail.id)
        if fault is not None and fault.kind in WIRE_KINDS:
            if fault.kind == "hang":
                await self._simulation.closing.wait()
            cast("asyncio.Transport", server.transport).abort()
        return "250 Message accepted" if fault is None or fault.kind == "slow" else "451 Try again later"


def _accepts(_mechanism: str, _user: bytes, password: bytes) -> bool:
    return password == PASSWORD.encode()


@asynccontextmanager
async def serve_smtp(simulation: Simulation) -> AsyncGenerator[int]:
    """Serve on a free port, and yield it."""
    loop, handler = asyncio.get_running_loop(), _Handler(simulation)

    def connected() -> SMTP:
        return SMTP(handler, loop=loop, hostname="world", auth_require_tls=False, auth_callback=_accepts)

    server = await loop.create_server(connected, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]
