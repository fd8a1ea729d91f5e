"""What an error of a tool says about the effect of its call."""

import traceback
from collections.abc import Iterator
from datetime import timedelta
from http import HTTPStatus
from typing import Any

from countermand.saga.model.errors import PartlyDone, ToolRefused, ToolUnavailable
from countermand.saga.model.retries import parse_retry_after

Refusals = tuple[type[Exception], ...]

_HTTP_CLIENTS = {"aiohttp", "httpx", "httpx2", "requests"}

# By name, because HTTP clients and database drivers don't derive these from Python's own classes.
_LOST_ANSWER = (
    "Timeout",
    "TimedOut",
    "DeadlineExceeded",
    "Connection",
    "Disconnect",
    "Transport",
    "Protocol",
    "RetryError",
)
_CUT_OFF = {
    "URLError",
    "SSLError",
    "EOFError",
    "IncompleteRead",
    "ChunkedEncodingError",
    "OperationalError",
    "BadStatusLine",
    "ClientPayloadError",
    "ContentDecodingError",
    "DecodingError",
    # An MCP call without a result: a timeout, a closed session or a JSON-RPC error.
    "MCPError",
    "McpError",
    "ClosedResourceError",
    "BrokenResourceError",
    "EndOfStream",
}


def is_refusal(error: BaseException, refusals: Refusals) -> bool:
    """Whether an error is of a refusal's type, and not caused by a timeout, a broken connection or a server error."""
    return isinstance(error, (ToolRefused, *refusals)) and is_settled(error)


def is_from_mcp(error: BaseException, module: str, content: object) -> bool:
    """Whether an MCP server may have sent an error. It reports any exception in the same way, also after the effect.

    An adapter has then made the tool (in ``module``), or the error or the content blocks that the tool passes on.
    """
    return "mcp" in module or "mcp" in type(error).__module__ or isinstance(content, list)


def is_busy(error: BaseException, refusals: Refusals | None) -> bool:
    """Whether the provider has turned the call itself away with HTTP 429 (RFC 6585), and nothing else went wrong.

    A read that is turned away may follow the effect. So may the error of an SDK, which repeats requests by itself,
    unless the tool declares that error as a refusal. A tool that declares no error as one may make several writes.
    """
    turned_away = (cause for cause in _chain(error) if _status_of(cause) == HTTPStatus.TOO_MANY_REQUESTS)
    if (cause := next(turned_away, None)) is None or refusals == () or not is_settled(error):
        return False
    request = getattr(getattr(cause, "response", None), "request", None) or getattr(cause, "request_info", None)
    is_write = getattr(request, "method", None) in {"POST", "PUT", "PATCH", "DELETE"}
    return isinstance(cause, refusals or ()) or (is_write and type(cause).__module__.partition(".")[0] in _HTTP_CLIENTS)


def is_settled(error: BaseException) -> bool:
    """Whether no timeout, broken connection or server error has caused an error."""
    _, *causes = chain = _chain(error)
    return not any(map(_leaves_outcome_open, causes if isinstance(error, PartlyDone) else chain))


def retry_after(error: BaseException) -> timedelta | None:
    """How long the provider asks to wait, if it does."""
    if isinstance(error, ToolUnavailable):
        return error.retry_after
    holders = (holder for cause in _chain(error) for holder in (cause, getattr(cause, "response", None)))
    headers: Iterator[Any] = (getattr(holder, "headers", None) for holder in holders)
    fields = (field for found in headers if found and hasattr(found, "items") for field in found.items())
    return parse_retry_after(next((str(value) for name, value in fields if str(name).lower() == "retry-after"), ""))


def _chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    return chain


def _status_of(error: BaseException) -> int | None:
    statuses = (
        getattr(holder, name, None)
        for holder in (error, getattr(error, "response", None))
        for name in ("status_code", "status", "http_status")
    )
    return next((status for status in statuses if isinstance(status, int)), None)


def _leaves_outcome_open(error: BaseException) -> bool:
    if status := _status_of(error):
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR
    names = [kind.__name__ for kind in type(error).__mro__]
    lost = any(name in _CUT_OFF or any(word in name for word in _LOST_ANSWER) for name in names)
    # ``response.json()`` on a proxy's error page, as opposed to a tool that parses its arguments.
    frames = traceback.walk_tb(error.__traceback__)
    lost |= "JSONDecodeError" in names and any(frame.f_code.co_name == "json" for frame, _ in frames)
    return (
        lost
        or isinstance(error, PartlyDone | ToolUnavailable)
        or any(map(_leaves_outcome_open, getattr(error, "exceptions", ())))
    )
