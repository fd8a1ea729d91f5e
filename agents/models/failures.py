"""Errors of model calls: whether a request was too long, and whether a retry may help."""

from http import HTTPStatus

from temporalio.exceptions import ApplicationError

from countermand.saga.model.errors import CountermandError


class ModelUnavailable(CountermandError):
    """The model is unknown, its file is invalid, or its package or key is missing; the message says how to fix it."""


_TEMPORARY = {408, 409, 425, 429}
"""Client errors of RFC 9110 that a retry may avoid; the others mean that the request itself is invalid."""


def is_temporary(error: Exception) -> bool:
    """Return whether a model call may succeed if it is retried after this error."""
    if isinstance(error, ApplicationError):
        # Temporal's errors, such as our ``ScriptMismatch``, say themselves whether a retry can help.
        return not error.non_retryable
    if isinstance(error, CountermandError) or is_overflow(error):
        return False
    status = _status(error)
    is_client_error = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    # Server errors count as temporary, and so do errors without a status, such as a lost connection.
    return status in _TEMPORARY or not is_client_error


def is_overflow(error: Exception) -> bool:
    """Whether a request was too long for its model."""
    from langchain_core.exceptions import ContextOverflowError  # noqa: PLC0415 - commands that only read lack LangChain

    if isinstance(error, ContextOverflowError) or _status(error) == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        return True
    # LangChain looks for OpenAI's code only in the error's text.
    if getattr(error, "code", "") == "context_length_exceeded":
        return True
    # LangChain knows neither llama.cpp's error nor vLLM's.
    return getattr(error, "type", "") == "exceed_context_size_error" or getattr(error, "param", "") == "input_tokens"


def _status(error: Exception) -> int:
    """The HTTP status of a provider's error, or 0. The clients' errors share no base class, only this attribute."""
    status: object = getattr(error, "status_code", 0)
    return status if isinstance(status, int) else 0
