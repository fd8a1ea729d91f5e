"""Moves a batch from the history of its workflow into the database. 0.4 called that workflow a swarm."""

import json
import zlib
from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from typing import Any

from temporalio.client import Client, WorkflowExecution

from countermand.agents.batch.lines import BatchLine, parse_saga_id
from countermand.agents.batch.outcomes import LineOutcome, MoneyMoved, recorded_money
from countermand.agents.batch.snapshot import observe
from countermand.agents.batch.state import BatchItem, BatchSettings, BatchState
from countermand.agents.batch.store import StoredBatch
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.runtime.earlier_releases.histories import Run, read_run
from countermand.saga.history.restore_markers import termination_reason, was_stopped
from countermand.saga.history.runs import describe_workflow, read_closed
from countermand.saga.history.temporal_queries import bounded_gather, if_found, read_start_input
from countermand.saga.model.earlier_releases import queue_of_run
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import StoredModel
from countermand.saga.records.jobs import ownership_of_batch

_OUTCOME_BY_LETTER = {
    "c": "committed",
    "k": "kept",
    "n": "no_effect",
    "o": "open",
    "r": "compensating",
    "u": "compensated",
    "a": "needs_attention",
    "v": "revoked",
    "p": "partly_compensated",
}


class _Page(StoredModel):
    lines: tuple[BatchLine, ...]


async def import_batch(client: Client, workflow: WorkflowExecution) -> None:
    """Store a batch with its lines' outcomes. It is paused, and must have no line running."""
    batch_id = workflow.id.partition("/")[2]
    newest = await describe_workflow(client, workflow.id)
    if newest is None or await ownership_of_batch(client, batch_id):
        return
    run = await read_run(client, workflow.id)
    old = run.result or run.input
    lines = await if_found(_read_lines(client, old["batch"]["pages"]))
    if lines is None:
        # Its release could not continue it either. The records still keep its file from repeating a line.
        return

    items = await bounded_gather(partial(_with_record, client), _items_of(batch_id, lines, run))
    # 0.4 had the settings and the money in the state itself.
    settings = {name: value for name, value in old.get("settings", old).items() if name in BatchSettings.model_fields}
    money = MoneyMoved(**{name: old.get("money", old)[name] for name in MoneyMoved.model_fields})
    state = BatchState(
        id=batch_id,
        settings=BatchSettings.model_validate(settings | {"limit": None, "refuse_duplicates": True}),
        task_queue=queue_of_run(workflow.task_queue, workflow.id),
        # 0.5 has paused a batch by terminating its workflow.
        paused=await termination_reason(client, newest) or old["paused"] or "Countermand was upgraded",
        is_restored=await was_stopped(client, newest),
    )
    batch = StoredBatch.new(client, state)
    # A process that lacks the application's tools finds no amounts in the records.
    await batch.save(batch.changes(items), lambda new: new.model_copy(update={"money": new.money.at_least(money)}))


async def _read_lines(client: Client, pages: list[dict[str, Any]]) -> list[BatchLine]:
    stored = await bounded_gather(lambda page: read_start_input(client, page["workflow_id"], _Page), pages)
    return [line for page in stored for line in page.lines]


def _items_of(batch_id: str, lines: list[BatchLine], run: Run) -> list[BatchItem]:
    """The lines as a run knew them. An attempt whose end it has not seen is still running."""
    omitted = {*run.input.get("omitted", ()), *run.input.get("withdrawn", ())}
    items = {
        line.id: BatchItem(
            batch=batch_id, position=at, line=line, request=line.request_digest, is_omitted=at in omitted
        )
        for at, line in enumerate(lines)
    }

    def add(line_id: str, attempt: int, outcome: TurnOutcome | None) -> None:
        item = items[line_id].model_copy(update={"attempt": attempt})
        items[line_id] = item.ended(LineOutcome(outcome)) if outcome else item

    for position, attempt, outcome in sorted(_ended_attempts((run.result or run.input)["ended"])):
        add(lines[position].id, attempt, TurnOutcome(outcome))
    for saga_id in (*run.input.get("running", {}).values(), *run.children):
        line_id, attempt = parse_saga_id(saga_id) or ("", 0)
        child = run.children.get(saga_id)
        add(line_id, attempt, child and child.result and TurnResult.model_validate(child.result).ending)
    return [*items.values()]


def _ended_attempts(stored: str | list[tuple[int, int, str]]) -> Iterator[tuple[int, int, str]]:
    """Each attempt's line, number and outcome. Above a thousand, they were stored in compressed columns."""
    if isinstance(stored, list):
        return iter(stored)
    positions, numbers, letters = json.loads(zlib.decompress(b64decode(stored)))
    return zip(positions, numbers, map(_OUTCOME_BY_LETTER.__getitem__, letters), strict=True)


async def _with_record(client: Client, item: BatchItem) -> BatchItem:
    """Add what only a line's saga knows: a later ending, such as a revocation, and its money."""
    if not item.attempt:
        return item
    item = (await observe(client, item)).item
    record = await read_closed(client, item.saga)
    if record is None:
        return item
    return item.ended(item.outcomes[item.attempt]._replace(money=recorded_money(record, tools_of(client))))
