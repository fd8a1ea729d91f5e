"""The HTTP server of ``completion.py``, and its faults.

A write stores the two parts of an item in a record, as a bulk request does. ``POST`` creates a record, once for each
idempotency key if the request has one. ``PUT`` updates the item's only record, so that a repeat leaves no trace.
``GET`` lists an item's records by their ids, and ``DELETE`` removes parts of one.
"""

import json
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Sequence
from enum import StrEnum, auto
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple, Self, cast, override
from urllib.parse import unquote

WRITES = 3
PARTS = ("seat", "meal")
UPDATED = "updated"
"""The id of the record that ``PUT`` writes."""

CLIENT_TIMEOUT = 5.0
PACKET_LOSS = 60.0
LANDS_AFTER = 90.0
READ_LAG = 150.0
"""Seconds. The last two are those of LIMBO, whose reads lag by 120 to 180 s."""


class Fault(StrEnum):
    """What happens once to an order.

    Attributes:
        UNAVAILABLE: The provider itself turns the write away, with HTTP 503 and a body that says so.
        FORWARDED: A proxy answers with HTTP 503, but has forwarded the write.
        RETRANSMITTED: All requests for the item are lost for a while. TCP delivers the first one long after that.
        IN_PROGRESS: The write is slow. Meanwhile, its key gets HTTP 409.
        EQUAL_CONCURRENT: The write gets HTTP 429, and just then another run orders an equal item.
        EQUAL_OLDER: An equal item exists already, and the write's response is lost.
        FIRST_LOOKUP_FAILS: An equal item exists already. The first lookup and the first write get HTTP 429.
        WORKER_LOST: A worker falls silent, but still sends its write four minutes later, and that lands late.
            The process is killed, and the provider plays the rest.
    """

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
    FORWARDED = auto()
    RETRANSMITTED = auto()
    LATE_AND_LAGGING = auto()
    IN_PROGRESS = auto()
    EQUAL_CONCURRENT = auto()
    EQUAL_OLDER = auto()
    FIRST_LOOKUP_FAILS = auto()
    WORKER_LOST = auto()


class Answer(NamedTuple):
    """A response. Where there is None in its place, the client gets no response."""

    status: HTTPStatus
    body: object = ""


KILLS = {Fault.KILLED_BEFORE, Fault.KILLED_AFTER, Fault.WORKER_LOST}
NOT_PROCESSED = "not processed"

_THROTTLED = {Fault.RATE_LIMIT, Fault.EQUAL_CONCURRENT, Fault.FIRST_LOOKUP_FAILS}
_WITH_OLDER = {Fault.EQUAL_OLDER, Fault.FIRST_LOOKUP_FAILS}
_LAGGING = {Fault.READ_LAGS, Fault.LATE_AND_LAGGING}
_WITHOUT_EFFECT = {Fault.TIMEOUT_BEFORE, Fault.UNAVAILABLE, Fault.KILLED_BEFORE, *_THROTTLED}
_DELAYS = {
    Fault.FORWARDED: 15.0,
    Fault.IN_PROGRESS: 25.0,
    Fault.LANDS_LATE: LANDS_AFTER,
    Fault.LATE_AND_LAGGING: LANDS_AFTER,
    Fault.RETRANSMITTED: 100.0,
    Fault.WORKER_LOST: 240 + LANDS_AFTER,
}
"""The seconds until the write lands."""

_ERRORS = {
    Fault.ERROR_AFTER: Answer(HTTPStatus.INTERNAL_SERVER_ERROR),
    Fault.HALF_LANDS: Answer(HTTPStatus.INTERNAL_SERVER_ERROR),
    Fault.UNAVAILABLE: Answer(HTTPStatus.SERVICE_UNAVAILABLE, NOT_PROCESSED),
    Fault.FORWARDED: Answer(HTTPStatus.SERVICE_UNAVAILABLE),
    **dict.fromkeys(_THROTTLED, Answer(HTTPStatus.TOO_MANY_REQUESTS)),
}
_SUCCEEDING = {Fault.DELIVERED_TWICE, Fault.REFUSED_CONNECTION, Fault.MODEL_OUTAGE}
"""With these, the first write that arrives gets its usual response."""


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

    @property
    def faulty_item(self) -> str:
        """The item whose write meets the fault."""
        return self.items[self.position]

    @property
    def twin(self) -> str:
        """The name of the other run in ``EQUAL_CONCURRENT``, which orders only that item."""
        return f"{self.id}-twin"

    @property
    def is_update(self) -> bool:
        """Whether it writes with ``PUT``."""
        return self.kind == "read"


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
        self._faults = {order.faulty_item: order.fault for order in orders}
        self._failing_lookups = {order.faulty_item for order in orders if order.fault is Fault.FIRST_LOOKUP_FAILS}
        self._items = defaultdict[str, dict[str, set[str]]](dict)
        self._keys: set[tuple[str, str]] = set()
        self._keys_in_progress: set[str] = set()
        self._reachable_at: dict[str, float] = {}
        self._visible_at: dict[str, float] = {}
        self._late: list[threading.Timer] = []
        self._lock = threading.RLock()
        for order in orders:
            if order.fault in _WITH_OLDER:
                self._apply(Write(order.faulty_item, PARTS, "", order.is_update))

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
        """How often each part of each item exists, apart from the copy of an equal order: -1 if even that is gone."""
        has_equal = order.fault in {*_WITH_OLDER, Fault.EQUAL_CONCURRENT}
        copies: list[int] = []
        for item in order.items:
            counts = [sum(part in parts for parts in self._items[item].values()) for part in PARTS]
            if not has_equal or item != order.faulty_item:
                copies += counts
            elif not order.is_update or not all(counts):
                # Equal updates share their record, so it says nothing about this order unless it is damaged.
                copies += [count - 1 for count in counts]
        return copies

    def look_up(self, item: str) -> Answer | None:
        """Answer with the parts in each visible record of an item."""
        with self._lock:
            if self._is_cut_off(item):
                return None
            if item in self._failing_lookups:
                self._failing_lookups.remove(item)
                return Answer(HTTPStatus.TOO_MANY_REQUESTS)
            records = self._items[item] if time.monotonic() >= self._visible_at.get(item, 0) else {}
            return Answer(HTTPStatus.OK, {record: sorted(parts) for record, parts in records.items() if parts})

    def remove(self, item: str, record: str, parts: Sequence[str]) -> Answer | None:
        """Remove these parts from a record, if it exists."""
        with self._lock:
            if self._is_cut_off(item):
                return None
            self._items[item].get(record, set()).difference_update(parts)
            return Answer(HTTPStatus.OK)

    def receive(self, write: Write) -> Answer | None:
        """Carry out a write as its fault allows. A success has the record's id."""
        with self._lock:
            if self._is_cut_off(write.item):
                return None
            if write.key in self._keys_in_progress:
                return Answer(HTTPStatus.CONFLICT, "still in progress")
            fault = self._faults.pop(write.item, None)
            if KILLS.isdisjoint(self._faults.values()):
                self.all_held.set()
            if fault is Fault.DELIVERED_TWICE:
                self._apply(write)
            if fault is None or fault in _SUCCEEDING:
                return Answer(HTTPStatus.OK, self._apply(write))
            self._strike(fault, write)
            return _ERRORS.get(fault)

    def _strike(self, fault: Fault, write: Write) -> None:
        if fault in _DELAYS:
            self._late.append(threading.Timer(_DELAYS[fault], self._apply, [write]))
            self._late[-1].start()
        elif fault is Fault.HALF_LANDS:
            self._apply(write._replace(parts=write.parts[:1]))
        elif fault not in _WITHOUT_EFFECT:
            self._apply(write)

        if fault in _LAGGING:
            self._visible_at[write.item] = time.monotonic() + _DELAYS.get(fault, 0) + READ_LAG
        if fault is Fault.RETRANSMITTED:
            self._reachable_at[write.item] = time.monotonic() + PACKET_LOSS
        if fault is Fault.IN_PROGRESS and write.key:
            self._keys_in_progress.add(write.key)

    def _is_cut_off(self, item: str) -> bool:
        return time.monotonic() < self._reachable_at.get(item, 0)

    def _apply(self, write: Write) -> str:
        record = UPDATED if write.is_update else write.key or uuid.uuid4().hex
        with self._lock:
            self._keys_in_progress.discard(write.key)
            for part in write.parts:
                if not write.key or (write.key, part) not in self._keys:
                    self._items[write.item].setdefault(record, set()).add(part)
                    self._keys.add((write.key, part))
        return record


class _Handler(BaseHTTPRequestHandler):
    @property
    def _provider(self) -> Provider:
        return cast("Provider", self.server)

    def do_GET(self) -> None:
        self._answer(self._provider.look_up(self.path[1:]))

    def do_DELETE(self) -> None:
        item, _, record = unquote(self.path[1:]).partition("/")
        self._answer(self._provider.remove(item, record, self._parts()))

    def do_POST(self) -> None:
        key = self.headers.get("Idempotency-Key", "")
        self._answer(self._provider.receive(Write(self.path[1:], self._parts(), key, is_update=self.command == "PUT")))

    def do_PUT(self) -> None:
        self.do_POST()

    def _parts(self) -> list[str]:
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def _answer(self, answer: Answer | None) -> None:
        if answer is None:
            # This ends when the client gives up, or dies.
            self.rfile.read()
            return
        status, body = answer
        self.send_response(status)
        if status is HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", "2")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    @override
    def log_message(self, format: str, *args: object) -> None:
        pass
