"""The HTTP server of ``completion.py``, and its faults.

A write adds the two parts of an item, as a bulk request does. ``POST`` appends them, once for each idempotency key if
the request has one. ``PUT`` sets them, so that a repeat leaves no trace. ``GET`` lists and ``DELETE`` removes them.
"""

import json
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from enum import StrEnum, auto
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple, Self, cast

from typing_extensions import override

WRITES = 3
PARTS = ("seat", "meal")

CLIENT_TIMEOUT = 5.0
LANDS_AFTER = 90.0
READ_LAG = 150.0
"""Seconds. The last two are those of LIMBO, whose reads lag by 120 to 180 s."""


class Fault(StrEnum):
    """What happens once to an order."""

    TIMEOUT_BEFORE = auto()
    TIMEOUT_AFTER = auto()
    LANDS_LATE = auto()
    ERROR_AFTER = auto()
    UNAVAILABLE = auto()
    HALF_LANDS = auto()
    DELIVERED_TWICE = auto()
    REFUSED_CONNECTION = auto()
    RATE_LIMIT = auto()
    READ_LAGS = auto()
    KILLED_BEFORE = auto()
    KILLED_AFTER = auto()
    MODEL_OUTAGE = auto()


KILLS = {Fault.KILLED_BEFORE, Fault.KILLED_AFTER}

_ANSWERS = {
    Fault.ERROR_AFTER: HTTPStatus.INTERNAL_SERVER_ERROR,
    Fault.HALF_LANDS: HTTPStatus.INTERNAL_SERVER_ERROR,
    Fault.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Fault.RATE_LIMIT: HTTPStatus.TOO_MANY_REQUESTS,
}
_WITHOUT_ANSWER = {Fault.TIMEOUT_BEFORE, Fault.TIMEOUT_AFTER, Fault.LANDS_LATE, Fault.READ_LAGS, *KILLS}
_WITHOUT_EFFECT = {Fault.TIMEOUT_BEFORE, Fault.UNAVAILABLE, Fault.RATE_LIMIT, Fault.KILLED_BEFORE}


class Order(NamedTuple):
    """An order whose tool is of a ``kind``, and whose write number ``position`` meets a fault."""

    kind: str
    fault: Fault
    position: int
    round: int

    @property
    def id(self) -> str:
        """Its name, which begins the names of its items."""
        return f"{self.kind}-{self.fault}-{self.position}-{self.round}"

    @property
    def items(self) -> list[str]:
        """What it writes."""
        return [f"{self.id}-item{number}" for number in range(WRITES)]


class Write(NamedTuple):
    """A request that writes."""

    item: str
    parts: Sequence[str]
    key: str
    is_update: bool


class Provider(ThreadingHTTPServer):
    """Keeps the items, and lets each order's fault strike once.

    Attributes:
        all_held: Set once every order that is to be killed waits for its write.
    """

    request_queue_size = 1024

    def __init__(self, orders: Sequence[Order]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.all_held = threading.Event()
        self._faults = {order.items[order.position]: order.fault for order in orders}
        self._items = defaultdict[str, Counter[str]](Counter)
        self._keys: set[tuple[str, str]] = set()
        self._visible_at: dict[str, float] = {}
        self._late: list[threading.Timer] = []
        self._lock = threading.RLock()

    @override
    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    @override
    def __exit__(self, *_error: object) -> None:
        self.shutdown()
        self.server_close()

    def drain(self) -> None:
        """Wait until every late request has landed."""
        for timer in self._late:
            timer.join()

    def copies_of(self, order: Order) -> list[int]:
        """How often each part of each item exists."""
        return [self._items[item][part] for item in order.items for part in PARTS]

    def parts_of(self, item: str) -> list[str]:
        """What a read shows of an item."""
        with self._lock:
            is_visible = time.monotonic() >= self._visible_at.get(item, 0)
            return sorted(+self._items[item]) if is_visible else []

    def remove(self, item: str, parts: Sequence[str]) -> None:
        """Remove one copy of each of these parts."""
        with self._lock:
            self._items[item] -= Counter(parts)

    def receive(self, write: Write) -> Fault | None:
        """Carry out a write as its fault allows, and return that fault."""
        with self._lock:
            fault = self._faults.pop(write.item, None)
            if fault is Fault.LANDS_LATE:
                self._late.append(threading.Timer(LANDS_AFTER, self._apply, [write]))
                self._late[-1].start()
            elif fault is Fault.HALF_LANDS:
                self._apply(write._replace(parts=write.parts[:1]))
            elif fault not in _WITHOUT_EFFECT:
                self._apply(write)

            if fault is Fault.DELIVERED_TWICE:
                self._apply(write)
            if fault is Fault.READ_LAGS:
                self._visible_at[write.item] = time.monotonic() + READ_LAG
            if KILLS.isdisjoint(self._faults.values()):
                self.all_held.set()
        return fault

    def _apply(self, write: Write) -> None:
        with self._lock:
            item = self._items[write.item]
            for part in write.parts:
                if write.is_update:
                    item[part] = 1
                elif not write.key or (write.key, part) not in self._keys:
                    item[part] += 1
                    self._keys.add((write.key, part))


class _Handler(BaseHTTPRequestHandler):
    @property
    def _provider(self) -> Provider:
        return cast("Provider", self.server)

    def do_GET(self) -> None:
        self._answer(HTTPStatus.OK, self._provider.parts_of(self.path[1:]))

    def do_DELETE(self) -> None:
        self._provider.remove(self.path[1:], self._parts())
        self._answer(HTTPStatus.OK, "removed")

    def do_POST(self) -> None:
        key = self.headers.get("Idempotency-Key", "")
        fault = self._provider.receive(Write(self.path[1:], self._parts(), key, is_update=self.command == "PUT"))
        if fault in _WITHOUT_ANSWER:
            # This ends when the client gives up, or dies.
            self.rfile.read()
        else:
            self._answer(_ANSWERS.get(fault, HTTPStatus.OK) if fault else HTTPStatus.OK, "added")

    def do_PUT(self) -> None:
        self.do_POST()

    def _parts(self) -> list[str]:
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def _answer(self, status: HTTPStatus, body: object) -> None:
        self.send_response(status)
        if status is HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", "2")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    @override
    def log_message(self, format: str, *args: object) -> None:
        pass
