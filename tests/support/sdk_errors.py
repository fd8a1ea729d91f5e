"""A local provider that fails on request, and real clients that call it and raise their own errors."""

import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, cast, override

import boto3
import httpx
import requests
import stripe
from botocore.config import Config
from botocore.exceptions import ClientError

NO_ANSWER = 0
"""In place of a status: the provider closes the connection."""


class Provider(HTTPServer):
    """Answers with the ``statuses`` in turn, then with 200. Only a request that gets a 4xx has no effect."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.statuses: list[int] = []
        self.effects = 0


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        provider = cast("Provider", self.server)
        self.rfile.read(int(self.headers.get("content-length", 0)))
        status = provider.statuses.pop(0) if provider.statuses else 200
        if self.command == "POST" and not 400 <= status < 500:
            provider.effects += 1
        if status == NO_ANSWER:
            return
        self.send_response(status)
        self.send_header("Retry-After", "1")
        self.end_headers()
        self.wfile.write(b"{}" if status == 200 else b'{"__type": "Failure", "error": {"message": "no"}}')

    def do_GET(self) -> None:
        self.do_POST()

    @override
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def open_provider() -> Generator[Provider]:
    with Provider() as provider:
        threading.Thread(target=provider.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()


def with_boto3(url: str) -> None:
    create_client = cast("Any", boto3).client
    logs = create_client(
        "logs",
        endpoint_url=url,
        region_name="eu-west-1",
        aws_access_key_id="none",
        aws_secret_access_key="none",  # noqa: S106 - for the local provider
        config=Config(retries={"total_max_attempts": 1}),
    )
    logs.create_log_group(logGroupName="shop")


def with_stripe(url: str) -> None:
    stripe.StripeClient("sk_test_none", base_addresses={"api": url}, max_network_retries=0).v1.customers.create()


def with_httpx(url: str) -> None:
    # The provider has no TLS, and loading certificates is slow.
    httpx.post(url, verify=False).raise_for_status()  # noqa: S501


def with_requests(url: str) -> None:
    requests.post(url, timeout=10).raise_for_status()


CLIENTS: dict[str, tuple[Callable[[str], None], type[Exception]]] = {
    "boto3": (with_boto3, ClientError),
    "stripe": (with_stripe, stripe.InvalidRequestError),
    "httpx": (with_httpx, httpx.HTTPStatusError),
    "requests": (with_requests, requests.HTTPError),
}
"""For each client: a function that makes one write, and the type of its error for HTTP 400."""
