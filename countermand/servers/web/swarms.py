"""Follows swarms, the workflows that run batches: the list of batches, and the progress of one batch line by line."""

import asyncio
from collections import deque
from contextlib import aclosing
from typing import NamedTuple

from pydantic import JsonValue, ValidationError
from temporalio.client import Client, WorkflowExecutionStatus

from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.report import read_failures
from countermand.agents.swarm.snapshot import NoSuchSwarm, read_snapshot
from countermand.agents.swarm.state import SwarmStatus
from countermand.saga.history.requests import bounded_gather, owner_query
from countermand.saga.model.ids import SWARM
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.types import JsonObject, Principal
from countermand.servers.web.live import Table
from countermand.servers.web.views import as_json

MAX_LISTED = 30

RATE_WINDOW = 30.0
"""Seconds over which the number of lines per minute is measured."""


async def listed(client: Client, scope: Principal, table: Table) -> None:
    """Publish the newest swarms with their status."""
    query = f"WorkflowType = 'Swarm' AND {owner_query(scope)}"
    newest = [execution async for execution in client.list_workflows(query, limit=MAX_LISTED)]
    # A batch may have several runs. From the oldest to the newest, so that the newest run's status is the one kept.
    running = {
        execution.id.removeprefix(SWARM): execution.status is WorkflowExecutionStatus.RUNNING
        for execution in reversed(newest)
    }

    async def describe(batch: str) -> JsonObject | None:
        try:
            status = await swarms.status(client, batch)
        except (NoSuchSwarm, ValidationError):
            # Temporal keeps the batches of 0.4 for some days after an upgrade. They can't be read, but others can.
            return None
        return {**_status(status), "live": running[batch]}

    described = await bounded_gather(describe, reversed(running))
    table.put("swarms", [row for row in described if row])


async def follow_batch(client: Client, batch: str, table: Table) -> None:
    """Keep publishing a swarm's ``status``, a ``line/<place>`` for each ended line, and ``failures`` at the end."""
    while True:
        began = asyncio.get_running_loop().time()
        await _follow_until_stopped(client, batch, table)
        # The batch has ended or paused; an operator may resume or revoke it. A large one takes long to read.
        duration = asyncio.get_running_loop().time() - began
        await asyncio.sleep(min(2 + duration, 30))


class _Sample(NamedTuple):
    """How many of a batch's lines had ended by a time of the event loop."""

    time: float
    lines: int


class _Rate:
    """Measures a batch's speed over the last ``RATE_WINDOW`` seconds."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def per_minute(self, lines: int) -> float:
        """Note how many lines have ended by now, and return how many end in a minute."""
        newest = _Sample(asyncio.get_running_loop().time(), lines)
        self._samples.append(newest)
        while newest.time - self._samples[0].time > RATE_WINDOW:
            self._samples.popleft()

        oldest = self._samples[0]
        seconds = newest.time - oldest.time
        if not seconds:
            return 0
        return 60 * (newest.lines - oldest.lines) / seconds


async def _follow_until_stopped(client: Client, batch: str, table: Table) -> None:
    """Publish a batch's progress until it ends or pauses, and then its failures."""
    rate = _Rate()
    stored = await read_snapshot(client, batch)
    async with aclosing(swarms.watch(client, batch)) as watched:
        async for status, ended in watched:
            if any(attempt.place >= len(stored.lines) for attempt in ended):
                # A corrected file has added lines.
                stored = await read_snapshot(client, batch)
            for attempt in ended:
                line = stored.lines[attempt.place]
                row: JsonObject = {
                    "number": line.number,
                    "id": line.id,
                    "text": line.text,
                    "state": attempt.state,
                    "attempt": attempt.attempt,
                    "saga": stored.saga_of(attempt),
                }
                table.put(f"line/{attempt.place}", row)
            table.put("status", {**_status(status), "rate": round(rate.per_minute(status.ended))})

    failures = await read_failures(client, await read_snapshot(client, batch))
    table.put("failures", [as_json(failure) for failure in failures])


def _status(status: SwarmStatus) -> JsonObject:
    states: JsonObject = {state.value: count for state, count in status.states.items()}
    return {
        "id": status.id,
        "lines": status.lines,
        "ended": status.ended,
        "running": status.running,
        "pending": [{"saga": saga, **as_json(wait)} for saga, wait in status.waits.items()],
        "states": states,
        "paused": status.paused,
        "cancelled": status.cancelled,
        "taken": _amounts(status.taken),
        "returned": _amounts(status.returned),
    }


def _amounts(amounts: dict[str, int]) -> list[JsonValue]:
    return [in_major_units(amount, currency) for currency, amount in sorted(amounts.items())]
