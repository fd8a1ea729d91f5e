"""Local activities whose attempts time out by themselves, because Temporal's ``start_to_close_timeout`` leaks.

When the SDK's core retries a local activity, it replaces the failed attempt's timer without stopping it
(``TimeoutBag::mark_started``, as of temporalio 1.38). That timer may end a later attempt early. If it fires after its
worker has stopped, it prints a Rust panic: "receive half not dropped".

So start a local activity with ``run_local_activity``, and decorate its function with ``attempt_timeout``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from functools import wraps
from typing import Any

from temporalio import workflow
from temporalio.common import RetryPolicy

_NO_DEADLINE = timedelta(days=365)
"""Temporal requires one of two timeouts. That of all attempts together has a single timer, which does not leak."""


async def run_local_activity(
    name: str,
    *args: object,
    result_type: type | None = None,
    activity_id: str | None = None,
    retry_policy: RetryPolicy | None = None,
    local_retry_threshold: timedelta | None = None,
) -> Any:  # noqa: ANN401 - of ``result_type``
    """Run a local activity that has an ``attempt_timeout``. The keyword arguments are Temporal's."""
    return await workflow.execute_local_activity(  # noqa: TID251 - the one permitted use
        name,
        args=args,
        result_type=result_type,
        activity_id=activity_id,
        schedule_to_close_timeout=_NO_DEADLINE,
        retry_policy=retry_policy,
        local_retry_threshold=local_retry_threshold,
    )


def attempt_timeout[**P, T](
    limit: timedelta,
) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]:
    """Cancel an activity's attempt after ``limit``, and fail it with a ``TimeoutError``, which Temporal retries."""

    def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        @wraps(function)
        async def attempt(*args: P.args, **kwargs: P.kwargs) -> T:
            async with asyncio.timeout(limit.total_seconds()):
                return await function(*args, **kwargs)

        return attempt

    return decorate
