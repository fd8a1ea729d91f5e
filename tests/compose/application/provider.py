"""A booking service. It honours idempotency keys, refuses a call after its undo, and has no car in Nowhere."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

bookings: dict[str, dict[str, str]] = {}
cancelled: set[str] = set()
held: dict[str, threading.Event] = {}
lock = threading.Lock()


def answer(action: str, given: dict[str, str]) -> Any:
    match action:
        case "book":
            with lock:
                if given["key"] in cancelled or (given["item"] == "car" and given["city"].startswith("Nowhere")):
                    return None
                bookings.setdefault(given["key"], given)
            if gate := held.get(f"{given['item']} {given['city']}"):
                gate.wait()
            return given["key"]
        case "cancel":
            with lock:
                cancelled.add(given["key"])
        case "hold":
            held[given["what"]] = threading.Event()
        case "release":
            held.pop(given["what"]).set()
        case _:
            with lock:
                return [{**booking, "cancelled": key in cancelled} for key, booking in bookings.items()]
    return None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        result = answer(self.path[1:], json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(result).encode())


ThreadingHTTPServer.request_queue_size = 200
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
