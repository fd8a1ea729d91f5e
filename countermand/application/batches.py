"""Validates and runs the batches of ``Countermand.run_batch``.

A batch is a list of requests, its *lines*. A *swarm* is the workflow that runs one saga for each line.
"""

import io
import json
from collections.abc import Iterable, Sequence
from pathlib import Path

from temporalio.client import Client

from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.batch_file import BatchInvalid, read_batch
from countermand.agents.swarm.lines import Line, load_lines
from countermand.agents.swarm.report import LineReport, handle_of, read_failures, read_line
from countermand.agents.swarm.state import SwarmState, SwarmStatus
from countermand.saga.history.requests import bounded_gather
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject


def read_lines(given: Iterable[str | JsonObject] | Path, toolset: Toolset) -> Sequence[Line]:
    """Parse a batch's lines from a file or a list. Raises ``BatchInvalid`` if any is invalid.

    The application's ``toolset`` may define the fields that a line has.
    """
    if isinstance(given, str):
        raise BatchInvalid(f"lines is the text {given[:40]!r}: pass a list of requests, or a file as a Path")
    if isinstance(given, Path):
        name = given.name
        content = given.read_bytes()
    else:
        # A list is written as a JSONL file, so that one parser checks both.
        records = [{"text": line} if isinstance(line, str) else line for line in given]
        name = "lines"
        content = "\n".join(map(json.dumps, records)).encode()

    batch = read_batch(io.BytesIO(content), toolset, name=name)
    if batch.bad:
        first = batch.bad[0]
        raise BatchInvalid(f"{name}:{first.number}: {first.field}: {first.reason}; nothing was started")
    return batch.lines


async def run_to_end(client: Client, lines: Sequence[Line], start: SwarmState, task_queue: str) -> list[LineReport]:
    """Run or resume a batch; returns the last attempt at each of these lines. Raises ``SwarmConflict``."""
    batch_id = start.batch.id
    await swarms.start(client, batch_id, lines, start, task_queue=swarms.queue_of_swarms(task_queue))
    async for status, _ in swarms.watch(client, batch_id):
        # A batch has ``stopped`` if it has paused itself after too many failures. Once its running lines have ended,
        # it waits for a person, so waiting for its result could take forever.
        is_paused = status.stopped and not status.running and status.ended < status.lines
        if is_paused:
            raise swarms.SwarmConflict(await _why_paused(client, status))

    end = await handle_of(client, batch_id).result()
    if end.waiting:
        # The swarm has ended with lines that are left to run, which only a cancellation causes.
        raise swarms.SwarmConflict(f"batch {batch_id!r} was cancelled: see 'countermand swarm report {batch_id}'")

    # An attempt names its line by its place in the stored batch. A later attempt at a line replaces an earlier one.
    stored = await load_lines(client, end.batch)
    last_attempts = {stored[attempt.place].id: attempt for attempt in end.ended}
    return await bounded_gather(lambda line: read_line(client, batch_id, line, last_attempts[line.id]), lines)


async def _why_paused(client: Client, status: SwarmStatus) -> str:
    batch_id = status.batch.id
    failures = await read_failures(client, batch_id)
    example = f" ({failures[0].message})" if failures else ""
    return (
        f"the batch has paused after {status.ended} of {status.lines} lines, because {status.paused}{example}. "
        f"Repair the cause, and run 'countermand swarm resume {batch_id} --retry-failed'. To run only the remaining "
        "lines, repeat this call with its idempotency_key"
    )
