"""A real HTTP server whose writes meet faults on request, and ordinary tools for it. Its log of writes is the judge."""

import json
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Literal, cast, override

import httpx

from countermand import Call, compensable, irreversible, restorable
from tests.support.declarations import RAISES

DELAY = 0.4
"""Seconds by which a late request lands after its error, or a read lags behind its write."""

WINDOW = timedelta(seconds=3 * DELAY)

RequestFault = Literal[
    "refused", "400", "429", "503", "503 after", "500 after", "answer lost", "request lost", "late", "read lags"
]  # fmt: skip
"""``503 after`` comes from a proxy that has forwarded the request; the read lags then too."""

TRANSIENT: tuple[RequestFault, ...] = (
    "refused", "429", "503", "503 after", "500 after", "answer lost", "request lost", "late", "read lags",
)  # fmt: skip


class FlakyApi(ThreadingHTTPServer):
    """Stores a value for each name.

    Attributes:
        faults: By name, what happens to its next writes.
        applied: By name, how often the value "new" was written.
        requests: By name, when each write was attempted.
        delay: Seconds by which a request is late, or a read lags.
        failing_reads: How many more reads get HTTP 503.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.faults = defaultdict[str, list[RequestFault]](list)
        self.values: dict[str, str] = {}
        self.applied = Counter[str]()
        self.requests = defaultdict[str, list[float]](list)
        self.delay = DELAY
        self.failing_reads = 0
        self.visible_at: dict[str, float] = {}
        self.late: list[threading.Timer] = []
        self._keys: set[str] = set()
        # The provider has no TLS, and loading certificates is slow.
        self.client = httpx.Client(trust_env=False, verify=False)  # noqa: S501
        self.closed_port = socket.socket()
        self.closed_port.bind(("127.0.0.1", 0))

    def apply(self, name: str, value: str, key: str) -> None:
        if key and key in self._keys:
            return
        self._keys.add(key)
        self.values[name] = value
        self.applied[name] += value == "new"

    def drain(self) -> dict[str, int]:
        """Once every late request has landed, how often each name that is "new" was written."""
        for timer in self.late:
            timer.join()
        return {name: self.applied[name] for name, value in self.values.items() if value == "new"}

    def get(self, name: str) -> str:
        return self.client.get(f"http://127.0.0.1:{self.server_port}/{name}").raise_for_status().text

    def post(self, name: str, value: str = "new", key: str = "") -> str:
        self.requests[name].append(time.monotonic())
        port = self.server_port
        if self.faults[name][:1] == ["refused"]:
            self.faults[name].pop(0)
            port = self.closed_port.getsockname()[1]
        body = {"name": name, "value": value, "key": key}
        return self.client.post(f"http://127.0.0.1:{port}", json=body).raise_for_status().text

    def tool(self, kind: str, window: timedelta | None = WINDOW, **options: Any) -> Any:  # noqa: C901 - five kinds
        """A tool named after its kind, which makes ``what`` new. Each test gets functions of its own."""

        def undo(call: Call) -> None:
            self.post(call.args["what"], "old")

        def probe(call: Call) -> str | None:
            return "ok" if self.get(call.args["what"]) == "new" else None

        def write(what: str) -> str:
            """Write a value."""
            return self.post(what)

        def write_with_key(what: str, idempotency_key: str) -> str:
            """Write a value."""
            return self.post(what, key=idempotency_key)

        def undo_by_key(call: Call) -> None:
            self.post(call.args["what"], "old", f"undo {call.key}")

        def read(call: Call) -> dict[str, str]:
            return {"state": self.get(call.args["what"])}

        def restore(call: Call) -> None:
            self.post(call.args["what"], call.value["state"])

        write.__name__ = write_with_key.__name__ = kind
        if window is not None:
            options = {"lands_within": window / 2, "visible_within": window / 2, **options}
        match kind:
            case "key":
                return compensable(undo=undo_by_key, undo_by="key", **RAISES | options)(write_with_key)
            case "probe":
                options.setdefault("probe", probe)
                return compensable(undo=undo, **RAISES | options)(write)
            case "read":
                return restorable(
                    read=read,
                    write=restore,
                    locks="what:{args.what}",
                    sets=lambda _: {"state": "new"},
                    **RAISES | options,
                )(write)
            case "mail":
                return irreversible(approval="never", probe=probe, **RAISES | options)(write)
            case _:
                return compensable(undo=undo, **RAISES | options)(write)


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        api = cast("FlakyApi", self.server)
        name = self.path[1:]
        if api.failing_reads:
            api.failing_reads -= 1
            self._answer(503, "")
            return
        is_visible = time.monotonic() >= api.visible_at.get(name, 0)
        self._answer(200, api.values.get(name, "old") if is_visible else "old")

    def do_POST(self) -> None:
        api = cast("FlakyApi", self.server)
        write = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        faults = api.faults[write["name"]] if write["value"] == "new" else []
        fault = faults.pop(0) if faults else None

        if fault in {"read lags", "503 after"}:
            api.visible_at[write["name"]] = time.monotonic() + api.delay
        if fault == "late":
            api.late.append(threading.Timer(api.delay, api.apply, kwargs=write))
            api.late[-1].start()
        elif fault not in {"400", "429", "503", "request lost"}:
            api.apply(**write)

        status = (fault or "200")[:3]
        if status.isdigit():
            self._answer(int(status), "ok")

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(text.encode())

    @override
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def flaky_api() -> Generator[FlakyApi]:
    with FlakyApi() as api, api.client, api.closed_port:
        threading.Thread(target=api.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield api
        finally:
            api.shutdown()
