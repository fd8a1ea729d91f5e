"""The connection to AWS: boto3 finds the credentials, and each of its errors becomes an error type of tools.

::

    throttling, a timeout, 5xx, no response     ToolUnavailable: it may have had an effect
    any other 4xx                               AwsRefused: no effect

Throttling has many names; AWS sends no delay with it. Source: ``botocore/retries/standard.py``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from http import HTTPStatus
from typing import cast

import boto3
from botocore.client import BaseClient
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError, NoCredentialsError, NoRegionError
from botocore.exceptions import ConnectionError as AwsConnectionError
from botocore.parsers import ResponseParserError
from pydantic import BaseModel, ConfigDict, SecretStr
from pydantic.alias_generators import to_pascal

from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.masking import without_logs_of
from countermand.saga.model.toolset import Toolset, application_accounts, toolset_for_account
from countermand.saga.pipeline.attempts import in_thread

KEY_TAG = "countermand:key"
"""The tag of a resource with the key of the step that made the resource."""

TOOL_TAG = "countermand:tool"
"""The tag of a resource with the name of the tool that made the resource."""

THROTTLED_DELAY = timedelta(seconds=5)

_THROTTLED = frozenset(
    {
        "EC2ThrottledException",
        "RequestLimitExceeded",
        "RequestThrottled",
        "RequestThrottledException",
        "ThrottledException",
        "Throttling",
        "ThrottlingException",
        "TooManyRequestsException",
        "PriorRequestNotComplete",  # Route 53 applies one batch at a time.
    }
)


PENDING_DEADLINE = timedelta(minutes=30)
"""How long to wait for a pending change at AWS; most take a minute or two."""

_POLL_BACKOFF = Backoff(0.1, 5)


@dataclass(frozen=True, kw_only=True)
class AwsAccount:
    """The account that tools act in. For a value that is None, boto3 looks in the environment, profile and role.

    Attributes:
        endpoint_url: The URL of all services, for a simulator.
        region: The region.
        access_key_id: The id of the access key.
        secret_access_key: The access key's secret.
        visible_within: How long a new resource may be missing from lists.
    """

    endpoint_url: str | None = None
    region: str | None = None
    access_key_id: str | None = None
    secret_access_key: SecretStr | None = None
    visible_within: timedelta = timedelta(seconds=6)


class AwsResponse(BaseModel):
    """A response of AWS, with the fields that are read."""

    model_config = ConfigDict(alias_generator=to_pascal, frozen=True)


class AwsRefused(ToolRefused):
    """AWS refused the call; ``code`` is its error code."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


def account_toolset(account: Callable[[], AwsAccount]) -> Toolset:
    """Return a toolset that makes the AWS tools of its application call ``account`` for each request.

    Undos run in other processes too, so list the context variables that ``account`` reads in ``undo_context``.
    """
    return toolset_for_account(AwsAccount, account)


def visible_within() -> timedelta:
    """How long a new resource may be missing from lists."""
    return _current_account().visible_within


def _current_account() -> AwsAccount:
    get_account = application_accounts.get({}).get(AwsAccount, AwsAccount)
    return get_account()


async def call[ResponseT: AwsResponse](
    service: str, operation: str, model: type[ResponseT], **params: object
) -> ResponseT:
    """Call an operation, such as ``run_instances`` of ``ec2``.

    Raises:
        AwsRefused: The call had no effect.
        ToolUnavailable: The call may have had an effect.
    """

    def send() -> object:
        client = _client(_current_account(), service)
        method = cast("Callable[..., object]", getattr(client, operation))
        return method(**params)

    return model.model_validate(await _send_in_thread(operation, send))


async def call_all[ResponseT: AwsResponse](
    service: str, operation: str, model: type[ResponseT], **params: object
) -> ResponseT:
    """Like ``call``, for an operation that returns a list in pages. The result has the items of all pages."""

    def send() -> object:
        paginator = _client(_current_account(), service).get_paginator(operation)
        return paginator.paginate(**params).build_full_result()

    return model.model_validate(await _send_in_thread(operation, send))


async def _send_in_thread(operation: str, send: Callable[[], object]) -> object:
    """Run a boto3 request, and convert its errors to ``ToolRefused`` or ``ToolUnavailable``."""
    try:
        # boto3 has no asynchronous interface. A cancelled call ends in its thread, by the client's timeouts.
        # botocore's debug messages contain the session token of temporary credentials.
        with without_logs_of("botocore"):
            return await in_thread(send)
    except ClientError as error:
        raise _refused_or_unavailable(operation, error) from None
    except (NoCredentialsError, NoRegionError) as error:
        raise ToolRefused(f"AWS {operation}: {error} (configure boto3 in the worker's environment)") from None
    except (AwsConnectionError, HTTPClientError, ResponseParserError) as error:
        raise ToolUnavailable(f"AWS {operation}: no valid response ({type(error).__name__})") from None
    except BotoCoreError as error:
        # Raised before anything is sent, such as for an invalid parameter.
        raise ToolRefused(f"AWS {operation}: {error}") from None


@lru_cache(maxsize=16)
def _client(account: AwsAccount, service: str) -> BaseClient:
    # boto3 must not retry. The saga does, after asking whether an earlier attempt landed.
    config = Config(retries={"total_max_attempts": 1}, connect_timeout=3, read_timeout=6)
    secret = account.secret_access_key
    session = boto3.Session(
        aws_access_key_id=account.access_key_id,
        aws_secret_access_key=secret.get_secret_value() if secret else None,
        region_name=account.region,
    )
    create = cast("Callable[..., BaseClient]", session.client)
    return create(service, endpoint_url=account.endpoint_url, config=config)


def _refused_or_unavailable(operation: str, error: ClientError) -> ToolRefused | ToolUnavailable:
    """Classify an error response by whether the call may have had an effect, and is worth another attempt."""
    detail = error.response.get("Error", {})
    code = detail.get("Code", "")
    message = detail.get("Message", "").removesuffix(".")
    text = f"AWS {operation}: {message} ({code})"
    if code in _THROTTLED:
        return ToolUnavailable(text, retry_after=THROTTLED_DELAY)

    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    has_timed_out = status == HTTPStatus.REQUEST_TIMEOUT or code.startswith("RequestTimeout")
    if has_timed_out or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return ToolUnavailable(text)
    return AwsRefused(text, code)


async def poll[ValueT](read: Callable[[], Awaitable[ValueT]], *, within: timedelta) -> ValueT:
    """Read, with growing pauses, until the value is truthy or the time is over. Returns the last value.

    The lists of AWS lag behind, so one empty response does not prove that a resource does not exist.
    """
    # Only the pauses count, so the last read begins after the time is over, however slow the other reads were.
    for pause in _POLL_BACKOFF.seconds(total=within.total_seconds()):
        if value := await read():
            return value
        await asyncio.sleep(pause)
    return await read()
