"""Requests to Temporal: for a workflow that may not exist, and for many workflows at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from temporalio.service import RPCError, RPCStatusCode

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


async def if_found(request: Awaitable[ResultT]) -> ResultT | None:
    """The result of a request, or None if Temporal does not find what it is about; other errors are raised."""
    try:
        return await request
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return None


async def bounded_gather(
    function: Callable[[ItemT], Awaitable[ResultT]], items: Iterable[ItemT], *, limit: int = 16
) -> list[ResultT]:
    """Call a function for every item, at most ``limit`` at a time; the results are in the order of the items."""
    slots = asyncio.Semaphore(limit)

    async def call(item: ItemT) -> ResultT:
        async with slots:
            return await function(item)

    return await asyncio.gather(*map(call, items))
