"""What the result of a tool's function means for its step, and how a result is recorded.

Many clients return their errors instead of raising them: ``{"ok": False}``, a response with status 500, "Error: ...".
``failure_in`` recognizes the common forms, and ``fault_in`` those that quote a timeout, a broken connection or a server
error. Both only guess. So a match may stop a run, but never means that a call had no effect, and the lack of a match
never means that it has worked.
"""

import inspect
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import reduce
from http import HTTPStatus
from subprocess import CompletedProcess
from types import UnionType
from typing import Any, Never, NoReturn, Union, cast, get_args, get_origin

from pydantic import BaseModel, JsonValue, ValidationError
from pydantic_core import to_json

from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.pending import Failed, Pending, StillPending
from countermand.saga.model.sizes import SEARCHED_CHARACTERS
from countermand.saga.model.types import UndoResult
from countermand.saga.pipeline.http_and_network_errors import got_no_response, is_server_error
from countermand.tools.call import Call

held_result: ContextVar[Sequence[object]] = ContextVar("held_result", default=())
"""In an undo: ``[result]`` with the very object that its call has returned, if this process has made the call.

Otherwise it is empty. The sequence is needed because the result itself may be None.
"""

_ERROR_FIELDS = ("ok", "success", "error", "errors", "isError", "status")

_ERROR_TEXT = re.compile(
    r"""
    (?:
        [\s*_`~!>()\[\]-]     # Markdown and brackets; but no quote, which may begin data such as ["error.log"]
        | \#+\s               # a heading, unlike the channel #errors
        | [^\w\x00-\x7f]      # an emoji or another symbol
        | :\w+:               # an emoji by its name
        | <\w[^<>]*>          # an HTML tag
        | \x1b\[[\d;]*m       # a terminal's color
    )*
    (?:error|failed|<error>)
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches text whose first word reports an error, such as "❌ Error: ..." or "**Failed** to ..."."""

_FAULT_TEXT = re.compile(
    r"""
    time[sd]?[ -]?out(?!side|\ of\b|s?"\s*:) | deadline[ _]exceeded | took\ too\ long | no\ response
    | connect(?:ion)?[ _]?(?:was\ |is\ )?(?:error|refused|reset|aborted|closed|fail|lost|broken|attempts|pool|dropped)
    | (?:lost|closed|closed\ the)\ connection | disconnected
    # The present tense states a rule, as in "does not reach the minimum".
    | (?:(?<!\bdo\ )(?<!does\ )not|(?<!\bdo)(?<!does)n't|failed\ to|unable\ to)\ (?:connect|reach)\b
    | broken\ pipe | network\ (?:error|is\ unreachable) | max\ retries | incomplete\ ?read | \bE(?:CONN\w+|PIPE|OF)\b
    | server[ _]?error | internal[ _]error | bad\ gateway | (?:service|server)[ _]?unavailable
    | (?:status|http|code)[^\w,]{1,4}5\d\d\b | error\W{1,4}5\d\d(?!\s*\w)
    # The text of asyncio's timeouts is empty, so nothing follows "Error:".
    | "error":\s*"" | (?:error|fail)[^:"]{0,80}:\s*(?:"\})?$
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches the words of common clients for a request that got no response, or a server error."""


class ResultSerializer:
    """Records and restores the results of a function that returns a pydantic model.

    Attributes:
        model: The model of the recorded result.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self.model = model

    def record(self, value: object) -> BaseModel:
        """Convert a function's return value to the model that the saga records."""
        return self.model.model_validate(value)

    def record_found(self, found: JsonValue) -> BaseModel | None:
        """Record a call that has had its effect, and whose own result was lost. None if its caller needs that result.

        ``found`` is the call's object as it was read, or None if there is none.
        """
        try:
            return self.model.model_validate(found)
        except ValidationError:
            return None

    def restore(self, recorded: BaseModel) -> object:
        """Convert a recorded result back to the value that the function returned."""
        return recorded

    def for_declaration(self, returned: object) -> object:
        """What the functions of a declaration get as ``call.result`` for a value that the tool has returned."""
        return returned

    def add_to(self, call: Call, recorded: BaseModel | None) -> Call:
        """Give a call its recorded result. If that can't be restored, only a function that asks for it fails."""
        if recorded is None:
            return call
        try:
            return call.with_result(self.for_declaration(self.restore(recorded)))
        except ToolError as error:
            return call.without_result(error)


def finished(returned: object) -> object:
    """Return the value unchanged, but raise ``StillPending`` for ``Pending`` and ``ToolRefused`` for ``Failed``."""
    if isinstance(returned, Pending):
        raise StillPending(returned)
    if isinstance(returned, Failed):
        raise ToolRefused(returned.reason)
    return returned


def has_returned(_call: Call) -> bool:
    """The ``success`` of a tool that raises all its failures, and whose calls need no further request to its probe."""
    return True


def as_text(content: object) -> str:
    """A value as a model reads it."""
    return content if isinstance(content, str) else to_json(content, fallback=str, bytes_mode="base64").decode()


def failure_in(returned: object, arguments: Mapping[str, object]) -> str | None:
    """Describe the failure if a returned value looks like an error by a common convention; otherwise return None.

    Args:
        returned: What a function has returned. Text is an error if it starts with "Error" or "Failed", after any
            symbols and markup, or is such a JSON object.
        arguments: The call's arguments. A field that only echoes one of them is not an error.
    """
    text = _text_of(returned)
    if _ERROR_TEXT.match(text) and text not in arguments.values():
        return f"{text!r:.200}"

    match returned:
        case BaseException():
            return f"the error {type(returned).__name__}"
        # A ``status`` without headers may be a field of the user's own data.
        case object(status_code=int(code)) | object(status=int(code), headers=object()) if (
            code >= HTTPStatus.BAD_REQUEST
        ):
            return f"the HTTP status {code}"
        case object(returncode=int(code)) if code:
            return f"the exit code {code}"
        case _:
            return _error_field_in(returned, arguments)


def fault_in(returned: object, arguments: Mapping[str, object]) -> bool:
    """Guess whether an error that a tool has caught, and has returned as a value, may have followed its effect.

    Args:
        returned: The value, such as ``{"error": "timed out"}``, or the text of a ``ToolException``.
        arguments: The call's arguments. Words that only echo them don't count.
    """
    if is_server_error(returned) or (isinstance(returned, BaseException) and got_no_response(returned, None)):
        return True
    echoed = as_text(arguments).casefold()
    text = as_text(returned)[:SEARCHED_CHARACTERS]
    return any(not found[0].isalpha() or found[0].casefold() not in echoed for found in _FAULT_TEXT.finditer(text))


def _text_of(returned: object) -> str:
    """The value if it is a text, or one block of text as MCP returns it; otherwise empty."""
    match returned:
        case str(text) | {"type": "text", "text": str(text)} | [{"type": "text", "text": str(text)}]:
            return text
        case _:
            return ""


def _error_field_in(returned: object, arguments: Mapping[str, object]) -> str | None:
    """Quote the first field that reports an error, such as ``ok=False``; None if there is no such field."""
    given_texts = [value for value in arguments.values() if isinstance(value, str)]
    for name, value in _fields_of(returned).items():
        if not _is_error(str(name), value):
            continue
        # ``set_status(status="failed")`` may return its record, which then has that status.
        echoes_argument = value in (arguments.get(name), *given_texts)
        if not echoes_argument:
            return f"{name}={value!r:.80}"
    return None


def is_response(value: object) -> bool:
    """Whether a value is the outcome of a request by its very type, and so can't be a field of a record."""
    match value:
        case UndoResult() | BaseException() | CompletedProcess():
            return True
        case object(status_code=int(), headers=object()) | object(status=int(), headers=object()):
            return True
        case _:
            return inspect.iscoroutine(value)


def has_fields_as_dict(value: object) -> bool:
    """Whether ``to_dict`` gives an object's fields, as with most SDKs. A data frame's gives its table."""
    return hasattr(type(value), "to_dict") and not hasattr(type(value), "shape")


def _fields_of(returned: object) -> Mapping[str, object]:
    """The fields of a JSON text, a mapping or an object, as far as they can report an error."""
    if isinstance(returned, str) and returned.startswith("{"):
        with suppress(ValueError):
            return json.loads(returned)
    if isinstance(returned, Mapping):
        return cast("Mapping[str, object]", returned)
    if has_fields_as_dict(returned):
        with suppress(Exception):
            return dict(cast("Any", returned).to_dict())

    # Attributes work for every kind of object, also for one with slots and for a named tuple.
    fields: dict[str, object] = {}
    for name in _ERROR_FIELDS:
        with suppress(Exception):
            fields[name] = getattr(returned, name)
    return fields


def _is_error(name: str, value: object) -> bool:
    """Whether a field with this name and value reports an error, by the conventions of common APIs."""
    match name.lower(), value:
        case ("ok" | "success", False) | ("error" | "iserror", True):
            return True
        case "error" | "errors", str() | list() | dict():
            return value not in ("", [], {})
        case "status", str(status):
            return status.lower() in {"error", "failed", "declined"}
        case _:
            return False


def returns_only(annotation: object, *kinds: object) -> bool:
    """Whether a return annotation allows no other results than these, apart from ``Pending`` and ``Failed``."""
    allowed = (*kinds, Never, NoReturn, Pending, Failed)
    return all(member in allowed for member in _members_of(annotation))


def _members_of(annotation: object) -> tuple[object, ...]:
    return get_args(annotation) if get_origin(annotation) in {Union, UnionType} else (annotation,)


def result_type(annotation: object) -> object:
    """A function's return annotation without ``Pending`` and ``Failed``."""
    members = _members_of(annotation)
    results: list[Any] = [member for member in members if member is not Pending and member is not Failed]
    if not results:
        return Any
    return reduce(lambda union, member: union | member, results)
