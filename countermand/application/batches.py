"""Validates and runs the batches of ``Countermand.run_batch``."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path

from temporalio.client import Client

from countermand.agents.batch import client as batches
from countermand.agents.batch.amendments import BatchConflict, DuplicateLines
from countermand.agents.batch.batch_file import BatchFile, read_batch
from countermand.agents.batch.failures import read_failures
from countermand.agents.batch.launch import start_file
from countermand.agents.batch.lines import BatchInvalid, BatchLine
from countermand.agents.batch.report import BatchLineResult, read_line
from countermand.agents.batch.sheets import MAX_FILE_BYTES
from countermand.agents.batch.snapshot import BatchSnapshot, read_snapshot
from countermand.agents.batch.state import BatchSettings
from countermand.agents.batch.store import ALL
from countermand.agents.batch.templates import Wording
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.history.temporal_queries import bounded_gather, unreachable_means
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.model.types import JsonObject, Principal


def read_lines(
    given: Iterable[str | JsonObject] | Path, wording: Wording, graph: ServedGraph, principal: Principal
) -> BatchFile:
    """Parse a batch's lines from a file or a list. Raises ``BatchInvalid`` if any is invalid."""
    if isinstance(given, str):
        raise BatchInvalid(f"lines is the text {given[:40]!r}: pass a list of requests, or a file as a Path")
    wording.templates.check_for(graph)
    if isinstance(given, Path):
        name = given.name
        with given.open("rb") as source:
            content = source.read(MAX_FILE_BYTES + 1)
    else:
        # A list is written as a JSONL file, so that one parser checks both.
        records = [{"text": line} if isinstance(line, str) else line for line in given]
        name = "lines"
        content = "\n".join(map(json.dumps, records)).encode()

    file = read_batch(content, wording, name=name).with_valid_contexts(graph, principal)
    file.require_all_valid()
    if not graph.takes_model and any(line.model for line in file.lines):
        raise CountermandError(f"the graph {graph.name} has its own models: remove the field 'model' of the lines")
    return file


async def run_lines(
    client: Client,
    file: BatchFile,
    settings: BatchSettings,
    *,
    key: str,
    application: str,
    retry: set[TurnOutcome],
    again: bool,
) -> list[BatchLineResult]:
    """Start the batch of an idempotency key, or resume it, and return its results. ``application`` is a task queue."""
    queue = queue_of_batches(application)
    with unreachable_means(f"The batch may go on: to follow it, repeat this call with idempotency_key={key!r}"):
        batch_id = await batches.batch_of_request(
            client, key, file.lines, application=application, graph=settings.graph.name, principal=settings.principal
        )
        try:
            await start_file(client, batch_id, file, settings, task_queue=queue, retry=retry, again=again)
        except DuplicateLines as duplicates:
            advice = "remove them, give them new ids, or pass again=True; nothing was started"
            raise BatchConflict(f"{duplicates}: {advice}") from duplicates
        return await _wait_for_results(client, batch_id, file.lines)


async def _wait_for_results(client: Client, batch_id: str, lines: Sequence[BatchLine]) -> list[BatchLineResult]:
    """Wait for a batch, and return the last attempt at each of these lines. Raises ``BatchConflict`` if it pauses."""
    async for _ in batches.watch(client, batch_id):
        continue
    batch = await read_snapshot(client, batch_id, ALL)
    if batch.state.has_work:
        raise BatchConflict(await _why_paused(client, batch))

    items = {item.line.id: item for item in batch.items}
    return await bounded_gather(lambda line: read_line(client, items[line.id].ended_attempts[-1]), lines)


async def _why_paused(client: Client, batch: BatchSnapshot) -> str:
    status = batch.status
    paused = f"the batch has paused after {status.ended} of {status.lines} lines: {status.paused}"
    rest = "To run the remaining lines, repeat this call with its idempotency_key"
    if failures := await read_failures(client, status.id):
        retry = f"Repair the cause, and run 'countermand batch resume {status.id} --retry-failed'"
        return f"{paused} ({failures[0].message}). {retry}. {rest}"
    return f"{paused}. {rest}"
