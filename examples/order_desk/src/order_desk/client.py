"""The HTTP client for the providers: sends idempotency keys, and maps each response to a result or an error type.

::

    2xx that parses                                   result
    4xx, and the probe says "not landed"              Refused: certainly no effect
    429, 503, a key that is still in use              ToolUnavailable, with the requested retry delay
    other 5xx, no response, an invalid response,
    a 4xx that the probe does not confirm             ToolUnavailable: it may have had an effect
"""

import os
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from datetime import timedelta
from functools import cache
from http import HTTPStatus

import httpx2
from pydantic import BaseModel, ValidationError

from countermand import Call, ProbeResult, StepContext, ToolRefused, ToolUnavailable, UndoResult
from countermand.testing import simulator_url
from countermand.tools import ProbeAnswer
from order_desk.world.errors import ErrorBody, ErrorDetail
from order_desk.world.models import common

RESPONSE_TIMEOUT = timedelta(seconds=5)
"""Timeout of one request; shorter than a tool's start-to-close, so that the tool can still report it."""

ATTEMPT_TIMEOUT = timedelta(seconds=10)
"""Time limit of an attempt at a call or an undo. By default, a customer could wait five minutes for an undo."""

_IN_USE_DELAY = timedelta(seconds=3)
"""Delay before a key that is in use is retried; the provider does not send one.

With it, the five attempts of an undo last longer than any forward call that may still be running.
"""

_providers: ContextVar[httpx2.AsyncClient | None] = ContextVar("providers", default=None)

_tls_context = cache(httpx2.create_ssl_context)
"""Loading the CA certificates takes 40 ms."""


class Refused(ToolRefused):
    """A provider refused the call; ``code`` is its error code."""

    def __init__(self, error: ErrorDetail) -> None:
        super().__init__(error.message.removesuffix("."))
        self.code = error.code


@asynccontextmanager
async def providers_at(url: str) -> AsyncGenerator[None]:
    """Connect the demo's tools to the providers at a base URL; run the worker inside."""
    async with httpx2.AsyncClient(
        base_url=url, timeout=RESPONSE_TIMEOUT.total_seconds(), verify=_tls_context()
    ) as http:
        before = _providers.set(http)
        try:
            yield
        finally:
            _providers.reset(before)


@asynccontextmanager
async def configured_providers() -> AsyncGenerator[None]:
    """The lifespan: the providers of ``providers_at`` around it, of the embedded servers, or of the settings."""
    if _providers.get() is not None:
        yield
        return
    async with simulator_url() as url, providers_at(url):
        yield


def providers_url() -> httpx2.URL:
    """The base URL of the providers that the demo's tools are connected to; its password is their token.

    Raises:
        ToolRefused: They are not connected.
    """
    if (http := _providers.get()) is None:
        raise ToolRefused("no providers: run the worker inside order_desk.client.providers_at(url)")
    return http.base_url


def account_of(call: StepContext) -> str | None:
    """The account of an agent's call: its conversation. Accounts are separate, as in Stripe Connect.

    A hand-written workflow has none: its author decides what it uses.
    """
    return call.session or (call.saga_id if call.agent else None)


async def read[ResponseT: BaseModel](
    operation: str, model: type[ResponseT], *, account: str | None = None, **query: str
) -> ResponseT:
    """Send a GET request to a provider; with an account, only that account's resources are found."""
    return _parsed(operation, await _send(operation, "GET", params=query, account=account), model)


async def read_all[ItemT: BaseModel](operation: str, model: type[common.Page[ItemT]]) -> list[ItemT]:
    """Read all pages of a list."""
    items: list[ItemT] = []
    query = {"limit": "100"}
    while True:
        page = await read(operation, model, **query)
        items += page.data
        if page.next is None:
            return items
        query["after"] = page.next


async def post[ResponseT: BaseModel](operation: str, model: type[ResponseT], body: BaseModel) -> ResponseT:
    """Send a request without an idempotency key: a read that takes a body, or a write to a provider without keys."""
    return _parsed(operation, await _send(operation, "POST", body=body), model)


async def execute[ResponseT: BaseModel](
    operation: str, model: type[ResponseT], body: BaseModel, *, key: str, account: str | None = None
) -> ResponseT:
    """Call an operation that has an effect, for an account.

    Raises:
        Refused: It certainly had no effect. The provider's records confirm it, since a proxy's error can look the same.
        ToolUnavailable: It may have had an effect.
    """
    try:
        return _parsed(operation, await _send(operation, "POST", body=body, key=key, account=account), model)
    except Refused as refused:
        try:
            probed = await _probe(operation, key)
        except Refused as probe_refused:
            raise ToolUnavailable(f"{operation}: refused ({refused}), and the probe failed: {probe_refused}") from None
        if probed.status == "not_landed":
            raise
        raise ToolUnavailable(f"{operation}: refused ({refused}), but it may have landed") from None


async def undo[ResponseT: BaseModel](operation: str, model: type[ResponseT], call_key: str, undo_key: str) -> ResponseT:
    """Undo a step's forward call, identified by its key. If it never landed, this is a no-op and blocks a late arrival.

    Raises:
        Refused: The provider refuses to undo it.
        ToolUnavailable: It may have been undone; the same undo can be retried.
    """
    body = common.Undo(original_key=call_key)
    return _parsed(operation, await _send(operation, "POST", body=body, key=undo_key), model)


def as_undone[ResponseT: BaseModel](result: common.UndoResponse[ResponseT], detail: str = "") -> UndoResult:
    """Convert a provider's undo result to the saga's."""
    return UndoResult(effective=result.outcome == "done", detail=detail)


async def probe[ResponseT: BaseModel, ResultT: BaseModel](
    operation: str, call_key: str, model: type[ResponseT], to_result: Callable[[ResponseT], ResultT]
) -> ProbeResult[ResultT]:
    """Ask whether a step's forward call landed; ``to_result`` converts the provider's result to the tool's."""
    probed = await _probe(operation, call_key)
    if probed.status == "landed":
        return ProbeResult(ProbeAnswer.LANDED, to_result(model.model_validate(probed.result)))
    return ProbeResult(ProbeAnswer(probed.status))


async def _probe(operation: str, key: str) -> common.ProbeResult:
    return await read(f"{operation.partition('.')[0]}.probe", common.ProbeResult, key=key)


async def _send(
    operation: str,
    method: str,
    *,
    params: dict[str, str] | None = None,
    body: BaseModel | None = None,
    key: str | None = None,
    account: str | None = None,
) -> httpx2.Response:
    if (http := _providers.get()) is None:
        raise ToolRefused(f"{operation}: no providers: run the worker inside order_desk.client.providers_at(url)")
    # The process id is only for the simulator's fault that kills a worker.
    headers = {"Content-Type": "application/json", "Process-Id": str(os.getpid())}
    if key is not None:
        headers["Idempotency-Key"] = key
    if account is not None:
        headers["Account"] = account
    content = None if body is None else body.model_dump_json()
    path = f"/{operation.replace('.', '/')}"
    try:
        return await http.request(method, path, params=params, content=content, headers=headers)
    except httpx2.TransportError as error:
        raise ToolUnavailable(f"{operation}: no response ({type(error).__name__}: {error})") from error


def _parsed[ResponseT: BaseModel](operation: str, response: httpx2.Response, model: type[ResponseT]) -> ResponseT:
    if response.is_success:
        try:
            return model.model_validate_json(response.content)
        except ValidationError as error:
            raise ToolUnavailable(f"{operation}: invalid response") from error
    try:
        detail = ErrorBody.model_validate_json(response.content).error
    except ValidationError:
        detail = ErrorDetail(type="api_error", code="unknown", message=f"HTTP {response.status_code}")
    if detail.code == "idempotency_key_in_use":
        raise ToolUnavailable(f"{operation}: the call is still in progress", retry_after=_IN_USE_DELAY)
    busy = response.status_code == HTTPStatus.TOO_MANY_REQUESTS
    # A key that was already used with other arguments may have had an effect with those.
    if response.is_server_error or busy or detail.code == "idempotency_key_reused":
        message = f"{operation}: {detail.message.removesuffix('.')}"
        raise ToolUnavailable(message, retry_after=_retry_after(response))
    raise Refused(detail)


def _retry_after(response: httpx2.Response) -> timedelta | None:
    """The delay that a response requests, at most a minute."""
    seconds = response.headers.get("Retry-After", "")
    return timedelta(seconds=min(float(seconds), 60)) if seconds.isdecimal() else None


def has_answered(_call: Call) -> bool:
    """The ``success`` of every tool here: each raises its failures. Without this, a probe would follow each call."""
    return True
