"""The kind of fault behind the errors of real HTTP clients and SDKs."""

import asyncio
import errno
import socket
import urllib.request
import xmlrpc.client
from collections.abc import Callable, Generator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any
from unittest.mock import patch

import httpx
import pytest
import requests
from botocore.exceptions import ClientError
from requests.adapters import HTTPAdapter
from urllib3.util.retry import Retry

from countermand import ToolRefused
from countermand.saga.model.default_timeouts import parse_retry_after
from countermand.saga.model.errors import FaultKind
from countermand.saga.pipeline.http_and_network_errors import classify, retry_after_of, was_never_sent
from countermand.tools.raised_errors import ToolErrorClassifier
from tests.support.sdk_errors import CLIENTS, NO_ANSWER, Provider, open_provider, with_httpx


def with_urllib(url: str) -> None:
    urllib.request.urlopen(url, data=b"", timeout=10).close()  # noqa: S310 - the local provider


def with_xmlrpc(url: str) -> None:
    with xmlrpc.client.ServerProxy(url) as server:
        server.create()


WRITES = {name: write for name, (write, _) in CLIENTS.items()} | {"urllib": with_urllib, "xmlrpc": with_xmlrpc}


@pytest.fixture
def provider() -> Generator[Provider]:
    with open_provider() as running:
        yield running


@pytest.fixture
def closed_url() -> Generator[str]:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{deaf.getsockname()[1]}"


def error_of(write: Callable[[str], object], url: str) -> BaseException:
    with pytest.raises(Exception) as raised:  # noqa: PT011 - each client has its own
        write(url)
    if isinstance(raised.value, urllib.request.HTTPError):
        raised.value.close()
    return raised.value


@pytest.mark.parametrize("client", WRITES)
def test_a_refused_connection_was_never_sent(client: str, closed_url: str) -> None:
    error = error_of(WRITES[client], closed_url)

    # An SDK may have sent an earlier copy.
    assert classify(error) is (FaultKind.UNANSWERED if client in {"boto3", "stripe"} else FaultKind.REJECTED)
    assert was_never_sent(error, None)


@pytest.mark.parametrize("client", WRITES)
@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (503, FaultKind.UNANSWERED),
        (500, FaultKind.UNANSWERED),
        (NO_ANSWER, FaultKind.UNANSWERED),
        (409, FaultKind.UNRECOGNIZED),
        (400, FaultKind.PERMANENT),
    ],
)
def test_an_answer_is_classified_by_its_status(client: str, provider: Provider, status: int, kind: FaultKind) -> None:
    # xmlrpc resends a request whose connection was closed.
    provider.statuses = [status, status]

    error = error_of(WRITES[client], provider.url)

    assert classify(error) is kind
    assert not was_never_sent(error, None)
    assert retry_after_of(error) == (None if status == NO_ANSWER else timedelta(seconds=1))


@pytest.mark.parametrize("client", WRITES)
def test_throttling_is_a_rejection_unless_the_client_hides_its_retries(client: str, provider: Provider) -> None:
    provider.statuses = [429]

    error = error_of(WRITES[client], provider.url)

    assert classify(error) is (FaultKind.UNANSWERED if client in {"stripe", "xmlrpc"} else FaultKind.REJECTED)
    assert retry_after_of(error) == timedelta(seconds=1)


async def test_a_host_whose_addresses_all_refuse_asyncio_got_no_request() -> None:
    with socket.socket() as first, socket.socket() as second:
        first.bind(("127.0.0.1", 0))
        second.bind(("127.0.0.1", 0))
        addresses = [(deaf.family, deaf.type, 0, "", deaf.getsockname()) for deaf in (first, second)]

        with patch("socket.getaddrinfo", return_value=addresses), pytest.raises(OSError, match="Errno") as raised:
            await asyncio.open_connection("shop.test", 80)

    assert (classify(raised.value), was_never_sent(raised.value, None)) == (FaultKind.REJECTED, True)


def test_a_connect_timeout_is_a_rejection() -> None:
    assert classify(httpx.ConnectTimeout("no route")) is FaultKind.REJECTED


def test_a_rejection_after_a_retry_by_urllib3_may_follow_an_effect(provider: Provider) -> None:
    provider.statuses = [NO_ANSWER, 429]
    with requests.Session() as session:
        session.mount("http://", HTTPAdapter(max_retries=Retry(1, allowed_methods=None, raise_on_status=False)))

        error = error_of(lambda url: session.post(url, timeout=10).raise_for_status(), provider.url)

    assert (classify(error), provider.effects) == (FaultKind.UNANSWERED, 1)


@pytest.mark.parametrize("is_refusal_last", [True, False])
def test_a_tools_own_retry_hides_no_request(provider: Provider, closed_url: str, is_refusal_last: bool) -> None:
    provider.statuses = [NO_ANSWER]
    first, second = (provider.url, closed_url) if is_refusal_last else (closed_url, provider.url)

    def write_twice(_url: str) -> None:
        try:
            with_httpx(first)
        except httpx.TransportError:
            with_httpx(second)

    error = error_of(write_twice, "")

    assert not was_never_sent(error, None)
    assert classify(error) is FaultKind.UNANSWERED


def test_a_refused_read_says_nothing_of_an_earlier_write(closed_url: str) -> None:
    error = error_of(lambda url: requests.get(url, timeout=10), closed_url)

    assert not was_never_sent(error, None)
    assert classify(error) is FaultKind.UNANSWERED


def aws_error(code: str, retries: int) -> ClientError:
    response: Any = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": 400, "RetryAttempts": retries}}
    return ClientError(response, "CreateUser")


def test_throttling_by_aws_is_a_rejection_despite_its_status() -> None:
    assert classify(aws_error("ThrottlingException", retries=0)) is FaultKind.REJECTED


@pytest.mark.parametrize(("retries", "is_refusal"), [(0, True), (1, False)])
def test_the_refusal_of_a_clients_retry_may_follow_an_effect(retries: int, is_refusal: bool) -> None:
    rules = ToolErrorClassifier(refusals=(ClientError,))

    assert isinstance(rules.judge(aws_error("EntityAlreadyExists", retries)), ToolRefused) is is_refusal


@pytest.mark.parametrize("value", ["20", 20, 20.0])
def test_retry_after_may_be_a_field_of_the_error(value: object) -> None:
    error: Any = Exception()
    error.retry_after = value

    assert retry_after_of(error) == timedelta(seconds=20)


def test_retry_after_may_be_a_date() -> None:
    delay = parse_retry_after(format_datetime(datetime.now(UTC) + timedelta(minutes=2), usegmt=True))

    assert delay is not None
    assert timedelta(minutes=1) < delay <= timedelta(minutes=2)


def test_a_group_of_errors_is_transient_if_a_member_is_but_never_unsent() -> None:
    outage = ExceptionGroup("a task group", [KeyError("id"), ConnectionRefusedError()])

    assert (classify(outage), was_never_sent(outage, None)) == (FaultKind.UNANSWERED, False)
    assert classify(ExceptionGroup("a task group", [KeyError("id")])) is FaultKind.UNRECOGNIZED


@pytest.mark.parametrize(
    ("other", "kind"),
    [
        (ConnectionRefusedError(), FaultKind.REJECTED),
        (OSError(errno.ENETUNREACH, "Network is unreachable"), FaultKind.REJECTED),
        (OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address"), FaultKind.REJECTED),
        (ConnectionResetError(), FaultKind.UNANSWERED),
        (TimeoutError(), FaultKind.UNANSWERED),
    ],
)
def test_no_request_was_sent_only_if_all_of_a_group_got_no_connection(other: Exception, kind: FaultKind) -> None:
    error = httpx.ConnectError("All connection attempts failed")
    error.__cause__ = OSError("All connection attempts failed")
    error.__cause__.__cause__ = ExceptionGroup("anyio", [ConnectionRefusedError(), other])

    assert classify(error) is kind


@pytest.mark.parametrize("link", ["__cause__", "__context__"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_member_of_a_task_group_says_nothing_of_the_other_requests(link: str, *, is_wrapped: bool) -> None:
    member = httpx.ConnectError("no connection")
    member.__cause__ = ConnectionRefusedError()
    error = RuntimeError("the order has failed") if is_wrapped else member
    if is_wrapped:
        error.__cause__ = member
    setattr(error, link, ExceptionGroup("a task group", [member]))

    assert classify(error) is FaultKind.UNANSWERED
