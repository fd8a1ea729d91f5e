"""A real HTTP server that receives notifications."""

import threading
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer


@dataclass
class Webhook:
    """Its Apprise URL, the bodies that it accepted, and how many requests it rejects first."""

    url: str = ""
    received: list[str] = field(default_factory=list[str])
    rejects: int = 0

    async def has(self, text: str) -> bool:
        return any(text in body for body in self.received)


@contextmanager
def webhook(*, rejects: int = 0) -> Generator[Webhook]:
    hook = Webhook(rejects=rejects)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            hook.rejects -= 1
            if hook.rejects < 0:
                hook.received.append(body)
            self.send_response_only(HTTPStatus.OK if hook.rejects < 0 else HTTPStatus.SERVICE_UNAVAILABLE)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        hook.url = f"json://127.0.0.1:{server.server_port}/secret-token"
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield hook
        finally:
            server.shutdown()
