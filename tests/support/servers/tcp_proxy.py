"""A TCP proxy that simulates latency, a network partition and a failover."""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

_CHUNK = 65536


class TcpProxy:
    """Forwards connections to a local port until it is cut.

    Attributes:
        port: The port it listens on, on 127.0.0.1.
        upstream: The port to which it forwards new connections.
    """

    def __init__(self, upstream: int, round_trip: float) -> None:
        self._delay = round_trip / 2
        self._silent: set[asyncio.StreamWriter] = set()
        self.upstream = upstream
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

    def fail_over(self, upstream: int) -> None:
        """Forward new connections to another port. The old ones stay open, and drop all data."""
        self.upstream = upstream
        self._silent.update(self._open)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection until it closes."""
        if not self._cut:
            # While the upstream is down, the client sees a reset.
            with suppress(ConnectionError):
                await self._forward(reader, writer)
        writer.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.upstream)
        ends = (writer, far_writer)
        self._open.update(ends)
        pumps = [
            asyncio.ensure_future(self._pump(reader, far_writer)),
            asyncio.ensure_future(self._pump(far_reader, writer)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            if writer in self._silent:
                # The client does not learn that the old server has closed its end.
                await pumps[0]
        finally:
            self._open.difference_update(ends)
            for end in ends:
                end.transport.abort()
            await asyncio.gather(*pumps)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(_CHUNK):
                if self._delay:
                    asyncio.get_running_loop().call_later(self._delay, self._deliver, data, writer)
                else:
                    self._deliver(data, writer)
                await writer.drain()

    def _deliver(self, data: bytes, writer: asyncio.StreamWriter) -> None:
        if writer not in self._silent and not writer.is_closing():
            writer.write(data)


@asynccontextmanager
async def tcp_proxy(
    upstream: int, tls: ssl.SSLContext | None = None, *, round_trip: float = 0
) -> AsyncGenerator[TcpProxy]:
    """Run a proxy to a local port, which adds ``round_trip`` seconds. With ``tls``, it terminates TLS."""
    proxy = TcpProxy(upstream, round_trip)
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0, ssl=tls) as server:
        proxy.port = server.sockets[0].getsockname()[1]
        try:
            yield proxy
        finally:
            proxy.cut()
