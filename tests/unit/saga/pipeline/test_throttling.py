"""Throttling counts as HTTP 429 in each form in which a real API sends it."""

import io
import json
import time
from collections.abc import Callable
from datetime import timedelta

import httpx
import pytest
import requests

from countermand.saga.model.errors import FaultKind
from countermand.saga.pipeline.http_and_network_errors import classify, retry_after_of, status_of

Client = Callable[[int, dict[str, str], bytes], Exception]


def of_httpx(status: int, headers: dict[str, str], body: bytes) -> Exception:
    response = httpx.Response(status, headers=headers, content=body)
    return httpx.HTTPStatusError("", request=httpx.Request("POST", "http://api.test"), response=response)


def of_requests(status: int, headers: dict[str, str], body: bytes) -> Exception:
    response = requests.Response()
    response.status_code = status
    response.headers.update(headers)
    response.raw = io.BytesIO(body)
    assert response.content == body
    return requests.HTTPError(response=response)


class GoogleError(Exception):
    """Has the fields of ``googleapiclient.errors.HttpError``."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        super().__init__()
        self.status_code = status
        self.resp = headers
        self.content = body


def with_reason(reason: object) -> bytes:
    return json.dumps({"error": {"errors": [{"reason": reason}]}}).encode()


@pytest.mark.parametrize("client", [of_httpx, of_requests, GoogleError])
@pytest.mark.parametrize(
    ("headers", "body", "is_throttled"),
    [
        ({"Retry-After": "0"}, b"", True),
        ({"retry-after-ms": "20"}, b"", True),
        ({"X-RateLimit-Remaining": "0"}, b"", True),
        ({}, with_reason("rateLimitExceeded"), True),
        ({}, with_reason("userRateLimitExceeded"), True),
        ({}, with_reason("forbidden"), False),
        ({}, with_reason([]), False),
        ({}, b"rateLimitExceeded \xff", False),
        ({"x-ratelimit-remaining": "9", "x-ratelimit-reset": "9999999999"}, b"[]", False),
    ],
)
def test_a_403_passes_only_with_a_sign_of_throttling(
    client: Client, headers: dict[str, str], body: bytes, is_throttled: bool
) -> None:
    error = client(403, headers, body)

    throttled = FaultKind.UNANSWERED if client is GoogleError else FaultKind.REJECTED
    expected = (429, throttled) if is_throttled else (403, FaultKind.PERMANENT)
    assert (status_of(error), classify(error)) == expected
    assert status_of(client(500, headers, body)) == 500


@pytest.mark.parametrize(
    ("headers", "delay"),
    [
        ({"Retry-After": "1.5"}, timedelta(seconds=1.5)),
        ({"Retry-After": "1", "retry-after-ms": "250"}, timedelta(seconds=0.25)),
        ({"Retry-After": "9" * 5_000}, timedelta(hours=1)),
        ({"Retry-After": "nan"}, None),
        ({"x-ratelimit-remaining": "0", "x-ratelimit-reset": "5"}, None),
    ],
)
def test_the_delay_is_that_of_the_most_exact_header(headers: dict[str, str], delay: timedelta | None) -> None:
    assert retry_after_of(of_httpx(429, headers, b"")) == delay


def test_a_used_up_quota_is_awaited_until_its_reset() -> None:
    headers = {"x-ratelimit-remaining": "0", "x-ratelimit-reset": str(int(time.time()) + 120)}

    delay = retry_after_of(of_httpx(403, headers, b""))

    assert delay is not None
    assert timedelta(minutes=1) < delay <= timedelta(minutes=2)
