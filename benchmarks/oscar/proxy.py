"""An HTTP proxy that fails some requests, before or after their effect."""

import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override

WRITE_FAULTS = ["429", "503", "502 after the effect", "no response", "504, and lands late"]
WRITE_RATE, READ_RATE = 0.1, 0.01
LATE_SECONDS = 5


@dataclass
class Faults:
    """Draws and counts the faults. ``on_checkout`` runs between a checkout and its response."""

    chance: random.Random
    on_checkout: Callable[[], None] = lambda: None
    injected: Counter[str] = field(default_factory=Counter[str])

    def draw(self, method: str) -> str | None:
        """The fault of the next request, if any."""
        rate, kinds = (READ_RATE, ["503"]) if method == "GET" else (WRITE_RATE, WRITE_FAULTS)
        if self.chance.random() >= rate:
            return None
        self.injected["reads" if method == "GET" else "writes"] += 1
        return self.chance.choice(kinds)


class _Server(ThreadingHTTPServer):
    request_queue_size = 512
    daemon_threads = False  # so that closing it waits for the late requests

    def __init__(self, target: str, faults: Faults) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target, self.faults = target, faults


class _Handler(BaseHTTPRequestHandler):
    server: _Server  # pyright: ignore[reportIncompatibleVariableOverride]

    def _relay(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        match fault := self.server.faults.draw(self.command):
            case "429" | "503":
                self._respond(int(fault))
            case "502 after the effect":
                self._forward(body)
                self._respond(502)
            case "no response":
                self._forward(body)
            case "504, and lands late":
                self._respond(504)
                time.sleep(LATE_SECONDS)
                self._forward(body)
            case _:
                self._respond(*self._forward(body))

    do_GET = do_POST = do_PATCH = do_DELETE = _relay  # noqa: N815 - the names that http.server calls

    def _forward(self, body: bytes) -> tuple[int, bytes]:
        # With the client's Host header, Oscar's links lead through the proxy too.
        with closing(HTTPConnection(self.server.target.removeprefix("http://"))) as connection:
            connection.request(self.command, self.path, body, dict(self.headers))
            response = connection.getresponse()
            content = response.read()
        if self.path == "/api/checkout/":
            self.server.faults.on_checkout()
        return response.status, content

    def _respond(self, status: int, content: bytes = b"") -> None:
        with suppress(ConnectionError):  # the client was killed
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    @override
    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


@contextmanager
def proxy(target: str, faults: Faults) -> Generator[str]:
    """Serve a proxy for the server at a URL; yields its own URL."""
    with _Server(target, faults) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
