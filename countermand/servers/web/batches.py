"""Live topics for batches: the list of batches, and the progress of one batch line by line."""

import asyncio
from collections import deque
from contextlib import aclosing
from typing import NamedTuple

from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.failures import read_failures
from countermand.agents.batch.outcomes import by_currency
from countermand.agents.batch.state import BatchStatus
from countermand.application.batch_list import find_batches
from countermand.saga.model.access import Scope
from countermand.saga.model.exception_formatting import without_detail
from countermand.saga.model.types import JsonObject
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.views import as_json

RATE_WINDOW = 30.0
"""Seconds over which the number of lines per minute is measured."""


async def listed(count: int, client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish a tenant's newest batches with their status."""
    found, has_more = await find_batches(client, scope.tenant, count)
    topic.put("batches", [{**as_json(batch), "status": _status(batch.status)} for batch in found])
    topic.put("has_more", has_more)


async def follow_batch(client: Client, batch: str, topic: TopicState) -> None:
    """Keep publishing a batch's ``status``, a ``line/<index>`` for each ended line, and ``failures`` at the end."""
    while True:
        began = asyncio.get_running_loop().time()
        await _follow_until_stopped(client, batch, topic)
        # The batch has ended or paused; an operator may resume or revoke it. A large one takes long to read.
        duration = asyncio.get_running_loop().time() - began
        await asyncio.sleep(min(2 + duration, 30))


class _ProgressSample(NamedTuple):
    """How many of a batch's lines had ended by a time of the event loop."""

    time: float
    lines: int


class _ThroughputMeter:
    """Measures a batch's speed over the last ``RATE_WINDOW`` seconds."""

    def __init__(self) -> None:
        self._samples: deque[_ProgressSample] = deque()

    def per_minute(self, lines: int) -> float:
        """Record how many lines have ended by now, and return how many end in a minute."""
        newest = _ProgressSample(asyncio.get_running_loop().time(), lines)
        self._samples.append(newest)
        while newest.time - self._samples[0].time > RATE_WINDOW:
            self._samples.popleft()

        oldest = self._samples[0]
        seconds = newest.time - oldest.time
        if not seconds:
            return 0
        return 60 * (newest.lines - oldest.lines) / seconds


async def _follow_until_stopped(client: Client, batch: str, topic: TopicState) -> None:
    """Publish a batch's progress until it ends or pauses, and then its failures."""
    rate = _ThroughputMeter()
    async with aclosing(batches.watch(client, batch)) as watched:
        async for status, ended in watched:
            for attempt in ended:
                line = attempt.item.line
                row: JsonObject = {
                    "number": line.number,
                    "id": attempt.item.id,
                    "text": line.text,
                    "state": attempt.state,
                    "attempt": attempt.attempt,
                    "saga": attempt.saga,
                }
                topic.put(f"line/{attempt.item.id}", row)
            topic.put("status", {**_status(status), "rate": round(rate.per_minute(status.ended))})

    failures = await read_failures(client, batch)
    topic.put("failures", [{**as_json(failure), "message": without_detail(failure.message)} for failure in failures])


def _status(status: BatchStatus) -> JsonObject:
    return {
        **status.model_dump(mode="json", include={"id", "lines", "invalid", "running", "states", "paused"}),
        "title": status.title or status.id,
        "ended": status.ended,
        "pending": [{"saga": saga, **as_json(wait)} for saga, wait in status.waits.items()],
        "cancelled": status.cancelled,
        "taken": [*by_currency(status.taken)],
        "returned": [*by_currency(status.returned)],
    }
