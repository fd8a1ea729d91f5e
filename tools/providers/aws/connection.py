"""The connection to AWS: boto3 finds the credentials, and each of its errors becomes an error type of tools.

::

    a 4xx                                       Refused: no effect
    throttling, 5xx, no response                ToolUnavailable: it may have had an effect

Throttling has many names; AWS sends no delay with it. Source: ``botocore/retries/standard.py``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from http import HTTPStatus
from typing import TypeVar, cast

import boto3
from botocore.client import BaseClient
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError, NoCredentialsError, NoRegionError
from botocore.exceptions import ConnectionError as AwsConnectionError
from botocore.parsers import ResponseParserError
from pydantic import BaseModel, ConfigDict, SecretStr
from pydantic.alias_generators import to_pascal

from countermand.saga.execution.attempts import in_thread
from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.masking import without_logs_of
from countermand.saga.model.toolset import bound

ResponseT = TypeVar("ResponseT", bound="Response")

KEY_TAG, TOOL_TAG = "countermand:key", "countermand:tool"
"""The tags of resources with the key of the step and the name of the tool that made them."""

THROTTLED_DELAY = timedelta(seconds=5)

_THROTTLED = frozenset(
    {"RequestLimitExceeded", "RequestThrottled", "Throttling", "ThrottlingException", "TooManyRequestsException"}
    # Route 53 applies one batch at a time.
    | {"PriorRequestNotComplete"}
)

ValueT = TypeVar("ValueT")

SETTLES_WITHIN = timedelta(minutes=30)
"""How long to wait for a pending change at AWS; most take a minute or two."""

_FIRST_PAUSE, _LONGEST_PAUSE = 0.1, 5.0


@dataclass(frozen=True, kw_only=True)
class AwsAccount:
    """The account that tools act in; what is None is found by boto3: environment, profile, role.

    Attributes:
        endpoint_url: The URL of all services, for a simulator.
        region: The region.
        access_key_id: The id of the access key.
        secret_access_key: Its secret.
        visible_within: How long a new resource may be missing from lists.
    """

    endpoint_url: str | None = None
    region: str | None = None
    access_key_id: str | None = None
    secret_access_key: SecretStr | None = None
    visible_within: timedelta = timedelta(seconds=6)


class Response(BaseModel):
    """A response of AWS, with the fields that are read."""

    model_config = ConfigDict(alias_generator=to_pascal, frozen=True)


class Refused(ToolRefused):
    """AWS refused the call; ``code`` is its error code."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


_account: ContextVar[Callable[[], AwsAccount]] = ContextVar("account", default=AwsAccount)


def use_account(account: Callable[[], AwsAccount]) -> AbstractContextManager[None]:
    """Return a context manager in which each request gets its AWS account by calling ``account``."""
    return bound(_account, account)


def visible_within() -> timedelta:
    """How long a new resource may be missing from lists."""
    return _account.get()().visible_within


async def call(service: str, operation: str, model: type[ResponseT], **params: object) -> ResponseT:
    """Call an operation, such as ``run_instances`` of ``ec2``.

    Raises:
        Refused: It had no effect.
        ToolUnavailable: It may have had an effect.
    """

    def send() -> object:
        return cast("Callable[..., object]", getattr(_client(_account.get()(), service), operation))(**params)

    return model.model_validate(await _answered(operation, send))


async def call_all(service: str, operation: str, model: type[ResponseT], **params: object) -> ResponseT:
    """Read all pages of a list."""

    def send() -> object:
        return _client(_account.get()(), service).get_paginator(operation).paginate(**params).build_full_result()

    return model.model_validate(await _answered(operation, send))


async def _answered(operation: str, send: Callable[[], object]) -> object:
    try:
        # boto3 has no asynchronous interface. A cancelled call ends in its thread, by the client's timeouts.
        # Its debug messages contain the session token of temporary credentials.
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
    # Temporal retries, after asking whether an earlier attempt landed.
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
    detail = error.response.get("Error", {})
    code, message = detail.get("Code", ""), detail.get("Message", "")
    text = f"AWS {operation}: {message.removesuffix('.')} ({code})"
    if code in _THROTTLED:
        return ToolUnavailable(text, retry_after=THROTTLED_DELAY)
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return ToolUnavailable(text) if status >= HTTPStatus.INTERNAL_SERVER_ERROR else Refused(text, code)


# Waiting for AWS, whose lists and states lag behind what was done.


async def poll(read: Callable[[], Awaitable[ValueT]], *, within: timedelta) -> ValueT:
    """Read again, with growing pauses, until the value is truthy or the time is over; returns the last value."""
    # Only the pauses count, so the last read begins after the time is over, however slow the others were.
    left, pause = within.total_seconds(), _FIRST_PAUSE
    while not (value := await read()) and left > 0:
        await asyncio.sleep(min(pause, left))
        left, pause = left - pause, min(2 * pause, _LONGEST_PAUSE)
    return value
