"""What the result or the error of a tool's function means for its step, and how a result is recorded."""

import json
import traceback
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import is_dataclass
from datetime import timedelta
from functools import reduce
from http import HTTPStatus
from itertools import starmap
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin

from pydantic import BaseModel

from countermand.saga.model.errors import PartlyDone, ToolRefused, ToolUnavailable
from countermand.saga.model.pending import Failed, Pending, StillPending
from countermand.saga.model.retries import parse_retry_after
from countermand.saga.model.types import JsonObject

held_result: ContextVar[Sequence[object]] = ContextVar("held_result", default=())
"""In an undo: the very object that its call has returned, if this process has made the call."""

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


# How the value that a function returns is recorded, and restored for its undo.


class Results:
    """Records and restores the results of a function that returns a pydantic model.

    Attributes:
        model: The model of the recorded result.
        fields: The fields that every result has, which an undo can ask for by name.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self.model, self.fields = model, set(model.model_fields)

    def record(self, value: object) -> BaseModel:
        """Convert a function's return value to the model that the saga records."""
        return self.model.model_validate(value)

    def schema(self) -> JsonObject:
        """The JSON schema of a recorded result, from which a dry run makes one up."""
        return self.model.model_json_schema()

    def restore(self, recorded: BaseModel) -> object:
        """Convert a recorded result back to the value that the function returned."""
        return recorded


def finished(returned: object) -> object:
    """Return the value unchanged, but raise ``StillPending`` for ``Pending`` and ``ToolRefused`` for ``Failed``."""
    if isinstance(returned, Pending):
        raise StillPending(returned)
    if isinstance(returned, Failed):
        raise ToolRefused(returned.reason)
    return returned


def failure_in(returned: object, arguments: Mapping[str, object]) -> str | None:
    """Describe the failure if a returned value looks like an error by a common convention; otherwise return None.

    Args:
        returned: What a function has returned. Text is an error if it starts with "Error" or "Failed", or is such
            a JSON object.
        arguments: The call's arguments. A field that only echoes one of them is not an error.
    """
    match returned:
        case str(text) | {"type": "text", "text": str(text)} | [{"type": "text", "text": str(text)}] if (
            text.lstrip().lower().startswith(("error", "failed")) and text not in arguments.values()
        ):
            return f"{text!r:.200}"
        case BaseException():
            return f"the error {type(returned).__name__}"
        case object(status_code=int(code)) | object(status=int(code), headers=object()) if (
            code >= HTTPStatus.BAD_REQUEST
        ):
            return f"the HTTP status {code}"
        case object(returncode=int(code)) if code:
            return f"the exit code {code}"
        case _:
            texts = [value for value in arguments.values() if isinstance(value, str)]
            for name, value in _fields_of(returned).items():
                if _is_error(str(name), value) and value not in (arguments.get(name), *texts):
                    return f"{name}={value!r:.80}"
            return None


def is_partial(returned: object) -> bool:
    """Whether a result has a list of ``errors`` next to other values, like a batch of which some items fail."""
    fields = {str(name).lower(): value for name, value in _fields_of(returned).items()}
    has_list = isinstance(fields.pop("errors", None), list)
    has_values = any(isinstance(value, Sized) and len(value) for value in fields.values())
    return has_list and has_values and not any(starmap(_is_error, fields.items()))


def has_fields_as_dict(value: object) -> bool:
    """Whether ``to_dict`` gives an object's fields, as with most SDKs. That of a table gives something else."""
    return hasattr(type(value), "to_dict") and not hasattr(type(value), "shape")


def _fields_of(returned: object) -> Mapping[str, object]:
    if isinstance(returned, str) and returned.startswith("{"):
        with suppress(ValueError):
            return json.loads(returned)
    if isinstance(returned, BaseModel) or is_dataclass(returned):
        return getattr(returned, "__dict__", {})
    if not isinstance(returned, Mapping) and has_fields_as_dict(returned):
        with suppress(Exception):
            return dict(cast("Any", returned).to_dict())
    return cast("Mapping[str, object]", returned) if isinstance(returned, Mapping) else {}


def _is_error(name: str, value: object) -> bool:
    match name.lower(), value:
        case ("ok" | "success", False) | ("error" | "iserror", True):
            return True
        case "error" | "errors", str() | list() | dict():
            return value not in ("", [], {})
        case "status", str(status):
            return status.lower() in {"error", "failed", "declined"}
        case _:
            return False


def result_type(annotation: object) -> object:
    """A function's return annotation without ``Pending`` and ``Failed``."""
    members = get_args(annotation) if get_origin(annotation) in {Union, UnionType} else (annotation,)
    results: list[Any] = [member for member in members if member is not Pending and member is not Failed]
    return reduce(lambda union, member: union | member, results) if results else Any


# What an error of a tool says about the effect of its call.


def is_refusal(error: BaseException, refusals: Refusals) -> bool:
    """Whether an error is of a refusal's type, and not caused by a timeout, a broken connection or a server error."""
    return isinstance(error, (ToolRefused, *refusals)) and is_settled(error)


def is_from_mcp(error: BaseException, module: str, content: object) -> bool:
    """Whether an MCP server may have sent an error. It reports any exception in the same way, also after the effect.

    True if the tool's ``module`` or the error's belongs to an MCP adapter, or ``content`` is a list of blocks.
    """
    return "mcp" in module or "mcp" in type(error).__module__ or isinstance(content, list)


def is_busy(error: BaseException, refusals: Refusals | None) -> bool:
    """Whether the provider rejected the call with HTTP 429 (RFC 6585) before it had any effect.

    Only a plain HTTP client's write request counts, or an error listed in ``refusals``: a rejected read may follow the
    effect, and SDKs retry by themselves. With ``refusals=()`` nothing counts, as the tool may make several writes.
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
