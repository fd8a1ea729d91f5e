"""Which errors of a tool mean that its call certainly had no effect."""

import traceback
from http import HTTPStatus

from countermand.saga.model.errors import ToolRefused, ToolUnavailable

Refusals = tuple[type[Exception], ...]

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
    if not isinstance(error, (ToolRefused, *refusals)):
        return False
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    return not any(map(_leaves_outcome_open, chain))


def _leaves_outcome_open(error: BaseException) -> bool:
    names = [kind.__name__ for kind in type(error).__mro__]
    statuses = (
        getattr(holder, name, None)
        for holder in (error, getattr(error, "response", None))
        for name in ("status_code", "status", "http_status")
    )
    if status := next((status for status in statuses if isinstance(status, int)), None):
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR
    lost = any(name in _CUT_OFF or any(word in name for word in _LOST_ANSWER) for name in names)
    # ``response.json()`` on a proxy's error page, as opposed to a tool that parses its arguments.
    frames = traceback.walk_tb(error.__traceback__)
    lost |= "JSONDecodeError" in names and any(frame.f_code.co_name == "json" for frame, _ in frames)
    return (
        lost or isinstance(error, ToolUnavailable) or any(map(_leaves_outcome_open, getattr(error, "exceptions", ())))
    )
