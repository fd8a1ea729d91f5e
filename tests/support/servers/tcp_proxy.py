"""A TCP proxy that simulates a network partition."""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

_CHUNK = 65536


class TcpProxy:
    """Forwards connections to a local port until it is cut.

    Attributes:
        port: The port it listens on, on 127.0.0.1.
    """

    def __init__(self, upstream: int) -> None:
        self._upstream = upstream
        self._open: set[asyncio.StreamWriter] = set()
        self._cut = False
        self.port = 0

    def cut(self) -> int:
        """Reset every connection and reject new ones; returns how many connections were open."""
        self._cut = True
        severed = len(self._open) // 2
        for writer in self._open:
            writer.transport.abort()
        return severed

    def heal(self) -> None:
        """Accept connections again."""
        self._cut = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection until it closes."""
        if not self._cut:
            # While the upstream is down, the client sees a reset.
            with suppress(ConnectionError):
                await self._forward(reader, writer)
        writer.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._upstream)
        ends = (writer, far_writer)
        self._open.update(ends)
        pumps = [asyncio.ensure_future(_pump(reader, far_writer)), asyncio.ensure_future(_pump(far_reader, writer))]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._open.difference_update(ends)
            for end in ends:
                end.transport.abort()
            await asyncio.gather(*pumps)


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        while data := await reader.read(_CHUNK):
            writer.write(data)
            await writer.drain()


@asynccontextmanager
async def tcp_proxy(upstream: int, tls: ssl.SSLContext | None = None) -> AsyncGenerator[TcpProxy]:
    """Run a proxy to a local port; with ``tls`` it terminates TLS for an upstream without it."""
    proxy = TcpProxy(upstream)
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0, ssl=tls) as server:
        proxy.port = server.sockets[0].getsockname()[1]
        try:
            yield proxy
        finally:
            proxy.cut()
