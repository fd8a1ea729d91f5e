"""Live topics for batches: the list of batches, and the progress of one batch line by line."""

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from pydantic import JsonValue
from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.conflicts import BatchConflict, DuplicateLines
from countermand.agents.batch.planning import read_resumable
from countermand.agents.batch.plans import BatchPlan, LineVerdict, PlannedLine, plan_resume
from countermand.agents.batch.state import HELD, BatchItem, BatchStatus, endings_to_retry
from countermand.agents.batch.store import load_batch
from countermand.application.batch_list import find_batches
from countermand.saga.audit.database import JobItemRow
from countermand.saga.model.access import Scope
from countermand.saga.model.types import JsonObject
from countermand.saga.records.jobs import QUEUED, RUNNING
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.views import as_json

RATE_WINDOW = 30.0
"""Seconds over which the number of lines per minute is measured."""

RETRIES: dict[str, set[str]] = {
    "resume": set(),
    "retry": endings_to_retry(failed=True),
    "retry_cancelled": endings_to_retry(cancelled=True),
    "retry_revoked": endings_to_retry(revoked=True),
}
"""The buttons that run lines of a batch, with the endings that each one retries."""

_LISTED = (LineVerdict.RUN, LineVerdict.LEAVE, LineVerdict.REFUSED)
_SHOWN_LINES = 20
_UNFINISHED_LINES = 100


async def listed(count: int, client: Client, scope: Scope, topic: TopicState) -> None:
    """Publish a tenant's newest batches with their status."""
    found, has_more = await find_batches(client, scope.tenant, count)
    topic.put("batches", [{**as_json(batch), "status": _status(batch.status)} for batch in found])
    topic.put("has_more", has_more)


async def follow_batch(client: Client, batch: str, topic: TopicState) -> None:
    """Keep publishing a batch's ``status``, its ``plans``, a ``line/<id>`` for each ended line, and the others."""
    buttons = _ButtonPlans(client, topic)
    while True:
        began = asyncio.get_running_loop().time()
        await _follow_until_stopped(client, batch, topic, buttons)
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


class _ButtonPlans:
    """Publishes what each of ``RETRIES`` would run, once a batch has paused or ended."""

    def __init__(self, client: Client, topic: TopicState) -> None:
        self._client = client
        self._topic = topic
        self._planned_at: tuple[int, BatchStatus] | None = None

    async def publish(self, status: BatchStatus) -> None:
        """Plan again if the batch has changed. For a large one, that takes seconds."""
        now = ((await load_batch(self._client, status.id)).version, status)
        if now == self._planned_at:
            return
        plans: JsonObject = {}
        if status.paused or status.ended == status.lines:
            # After a restore, no line may run.
            with suppress(BatchConflict):
                _, known = await read_resumable(self._client, status.id, set[str]().union(*RETRIES.values()))
                plans = {action: plan_view(plan_resume(known, retry).plan) for action, retry in RETRIES.items()}
        self._topic.put("plans", plans)
        self._planned_at = now


def plan_view(plan: BatchPlan) -> JsonObject:
    """A plan for the page, with the first lines of each kind."""

    def first(lines: Sequence[PlannedLine]) -> JsonObject:
        return {"count": len(lines), "first": [{**line._asdict()} for line in lines[:_SHOWN_LINES]]}

    return {
        "digest": plan.digest,
        "summary": plan.summary,
        **{verdict: first(plan.lines_that(verdict)) for verdict in _LISTED},
        "missing": first(plan.missing),
        "removable": plan.removable,
        "added": len(plan.added),
        "needs_confirmation": plan.needs_confirmation,
        "other_batch": plan.other_batch,
        "duplicates": str(DuplicateLines(plan.other_batch, plan.duplicates)) if plan.duplicates else "",
    }


async def _follow_until_stopped(client: Client, batch: str, topic: TopicState, buttons: _ButtonPlans) -> None:
    """Publish a batch's progress until it ends or pauses."""
    rate = _ThroughputMeter()
    async with aclosing(batches.watch(client, batch)) as watched:
        async for status, ended in watched:
            for attempt in ended:
                topic.put(f"line/{attempt.item.id}", _row(attempt.item, attempt.state, attempt.saga))
            topic.put("unfinished", await _unfinished(client, batch, status))
            topic.put("status", {**_status(status), "rate": round(rate.per_minute(status.ended))})
            await buttons.publish(status)


async def _unfinished(client: Client, batch: str, status: BatchStatus) -> list[JsonValue]:
    """The rows of the first running lines, and of the first that have yet to start."""
    rows: list[JsonValue] = []
    for state in (RUNNING, QUEUED, HELD) if status.ended < status.lines else ():
        items = (await load_batch(client, batch, JobItemRow.state == state, limit=_UNFINISHED_LINES)).items
        rows += [_row(item, "open", item.saga) if item.is_running else _row(item, QUEUED, None) for item in items]
    return rows


def _row(item: BatchItem, state: str, saga: str | None) -> JsonObject:
    line = item.line
    return {"key": item.id, "number": line.number, "id": item.shown_id, "text": line.text, "state": state, "saga": saga}


def _status(status: BatchStatus) -> JsonObject:
    return {
        **status.model_dump(mode="json", include={"id", "lines", "invalid", "running", "states", "paused"}),
        "title": status.title or status.id,
        "ended": status.ended,
        "pending": [{"saga": saga, **as_json(wait)} for saga, wait in status.waits.items()],
        "cancelled": status.cancelled,
    }
