"""A proxy that makes a local database as slow to reach as one on another machine."""

import asyncio
from contextlib import closing, suppress

from sqlalchemy import make_url


class DelayingProxy:
    """Forwards connections, and holds back each answer for ``delay`` seconds.

    Attributes:
        answers: How many answers it has forwarded, which is about the number of round trips.
    """

    def __init__(self, delay: float) -> None:
        self.answers = 0
        self._delay = delay

    async def start(self, database: str) -> str:
        """Listen until the event loop ends, and return the database's URL through the proxy."""
        url = make_url(database)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            far_reader, far_writer = await asyncio.open_connection(url.host or "127.0.0.1", url.port or 5432)
            with suppress(asyncio.CancelledError):
                await asyncio.gather(
                    self._forward(reader, far_writer), self._forward(far_reader, writer, is_answer=True)
                )

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        return url.set(host="127.0.0.1", port=port).render_as_string(hide_password=False)

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_answer: bool = False
    ) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(2**20):
                if is_answer:
                    self.answers += 1
                    await asyncio.sleep(self._delay)
                writer.write(data)
