"""An HTTP server without idempotency keys, which applies each request at once, and shows it at once.

It prints a line of JSON for each charge, and ends with its input.
"""

import json
import os
import sys
import threading
import time
import uuid
from collections import defaultdict
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override

CHARGES = defaultdict[str, set[str]](set)
"""The ids, by order."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self._answer([*CHARGES[self.path[1:]]])

    def do_POST(self) -> None:
        order, charge = self.path[1:], uuid.uuid4().hex
        CHARGES[order].add(charge)
        landing = {"order": order, "request": self.headers["Request-Id"], "at": time.monotonic()}
        os.write(sys.stdout.fileno(), f"{json.dumps(landing)}\n".encode())
        self._answer(charge)

    def do_DELETE(self) -> None:
        order, charge = self.path[1:].split("/")
        CHARGES[order].discard(charge)
        self._answer(charge)

    def _answer(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.send_response_only(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    @override
    def handle(self) -> None:
        with suppress(ConnectionError):  # The client has given up.
            super().handle()


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


if __name__ == "__main__":
    threading.Thread(target=Server(("", 80), Handler).serve_forever, daemon=True).start()
    sys.stdin.read()
