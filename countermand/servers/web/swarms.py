"""Follows swarms, the workflows that run batches: the list of batches, and the progress of one batch line by line."""

import asyncio
from collections import deque
from contextlib import aclosing
from typing import NamedTuple

from pydantic import JsonValue
from temporalio.client import Client, WorkflowExecutionStatus
from temporalio.service import RPCError

from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.lines import load_lines, saga_id
from countermand.agents.swarm.report import SwarmUnresponsive, read_report, read_swarm
from countermand.agents.swarm.state import SwarmStatus, status_of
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
            # This misses the rollbacks that finished after their lines had ended. ``up_to_date`` finds those, but
            # would take too long for every refresh of the list.
            known = await read_swarm(client, batch)
        except SwarmUnresponsive:
            return None
        if known is None:
            return None
        # A running swarm answers with its status. One that has completed has returned its whole state.
        status = known if isinstance(known, SwarmStatus) else status_of(known)
        return {**_status(status), "live": running[batch]}

    described = await bounded_gather(describe, reversed(running))
    table.put("swarms", [row for row in described if row])


async def follow_batch(client: Client, batch: str, table: Table) -> None:
    """Keep publishing a swarm's ``status``, a ``line/<place>`` for each ended line, and ``failures`` at the end."""
    while True:
        await _follow_until_stopped(client, batch, table)
        # The batch has ended or paused; an operator may resume it.
        await asyncio.sleep(2)


class _Sample(NamedTuple):
    """How many attempts at a batch's lines had ended by a time of the event loop."""

    time: float
    attempts: int


class _Rate:
    """Measures a batch's speed over the last ``RATE_WINDOW`` seconds."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def per_minute(self, attempts: int) -> float:
        """Note how many attempts have ended by now, and return how many end in a minute."""
        newest = _Sample(asyncio.get_running_loop().time(), attempts)
        self._samples.append(newest)
        while newest.time - self._samples[0].time > RATE_WINDOW:
            self._samples.popleft()

        oldest = self._samples[0]
        seconds = newest.time - oldest.time
        if not seconds:
            return 0
        return 60 * (newest.attempts - oldest.attempts) / seconds


async def _follow_until_stopped(client: Client, batch: str, table: Table) -> None:
    """Publish a batch's progress until it ends or pauses, and then its failures."""
    rate = _Rate()
    lines = None
    async with aclosing(swarms.watch(client, batch)) as watched:
        async for status, ended in watched:
            if lines is None:
                lines = await load_lines(client, status.batch)
            for attempt in ended:
                line = lines[attempt.place]
                row: JsonObject = {
                    "number": line.number,
                    "id": line.id,
                    "text": line.text,
                    "state": attempt.state,
                    "attempt": attempt.attempt,
                    "saga": saga_id(batch, line, attempt.attempt),
                }
                table.put(f"line/{attempt.place}", row)
            table.put("status", {**_status(status), "rate": round(rate.per_minute(status.attempts))})

    try:
        report = await read_report(client, batch)
    except RPCError:
        return  # The batch's lines are no longer stored.
    table.put("failures", [as_json(failure) for failure in report.failures])


def _status(status: SwarmStatus) -> JsonObject:
    states: JsonObject = {state.value: count for state, count in status.states.items()}
    return {
        "id": status.batch.id,
        "lines": status.lines,
        "ended": status.ended,
        "running": status.running,
        "pending": [{"saga": saga, **as_json(wait)} for saga, wait in status.pending.items()],
        "states": states,
        "paused": status.paused,
        "cancelled": status.cancelled,
        "taken": _amounts(status.taken),
        "returned": _amounts(status.returned),
    }


def _amounts(amounts: dict[str, int]) -> list[JsonValue]:
    return [in_major_units(amount, currency) for currency, amount in sorted(amounts.items())]
