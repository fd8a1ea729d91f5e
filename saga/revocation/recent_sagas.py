"""The sagas that a selection can't see in the records: those that are not recorded yet, and those that have not ended.

A selection reads the records, and a saga answers its caller before it writes its own. So "my last order" could be
the one before::

    12:00:00    the flight commits, and is recorded
    12:00:10    the hotel commits; the database is down, so the workflow ``audit/<saga id>`` retries its record
    12:00:30    the database is back, and the customer asks to undo the last order
    12:00:41    the hotel is recorded, and only now may the selection be read

Until a saga is recorded, its own workflow or that retry is running, so a list of running workflows finds it.

If the hotel's saga is still open, or needs attention, the flight is not the last order either. So ``last`` never
reaches back past such a saga.
"""

import asyncio
import uuid
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import compress
from typing import NamedTuple

from temporalio.client import Client, WorkflowExecution, WorkflowFailureError

from countermand.saga.history.runs import APPLICATION_WORKFLOWS, all_steps
from countermand.saga.history.temporal_queries import (
    SAGA_STATE,
    StoredData,
    bounded_gather,
    if_found,
    owner_query,
    quoted,
    read_start_input,
)
from countermand.saga.model.default_timeouts import RETRY_ACTIVITY
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import AUDIT, BATCH_QUEUE, JOB
from countermand.saga.model.reports import UNFINISHED, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject
from countermand.saga.records.search import SagaFilters, SagaQuery, contents_of
from countermand.saga.recovery.undo_saga import NotRevocable, tools_for
from countermand.saga.revocation.selection import Selection

# In seconds.
_LAST_ORDER_TIMEOUT = 60
_RECORDS_TIMEOUT = 10
_POLL_INTERVAL = 0.2


class UnfinishedSaga(NamedTuple):
    """A saga that may have an effect, and has neither committed nor been undone."""

    started: datetime
    id: str


async def wait_for_records(client: Client, selection: Selection) -> None:
    """Wait briefly for the records of committed sagas. A missing one only shortens a preview without ``last``."""
    with suppress(TimeoutError):
        await asyncio.wait_for(_wait_for_listed(client, selection), _RECORDS_TIMEOUT)


async def newest_unfinished(client: Client, selection: Selection) -> UnfinishedSaga | None:
    """Wait until all committed sagas of a selection are recorded, and return its newest saga that is unfinished.

    Raises:
        NotRevocable: The wait takes too long.
    """
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    running = await _running_once_recorded(client, selection)
    search = SagaQuery.model_validate(selection.model_dump(include=set(SagaFilters.model_fields)))
    matches = await bounded_gather(lambda run: _matches_with_effect(client, run, search), running)
    found = [UnfinishedSaga(run.start_time, run.id) for run in compress(running, matches)]
    for state in (SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION):
        in_state = search.model_copy(update={"state": state, "limit": 1})
        recorded = await records_of(client).search(client, selection.scope, in_state)
        found += [UnfinishedSaga(item.started, item.id) for item in recorded]
    return max(found, default=None)


async def _matches_with_effect(client: Client, run: WorkflowExecution, search: SagaQuery) -> bool:
    """Whether a running saga may have an effect, and its record would match a search."""
    tools = await tools_for(client, run.id)
    steps = [step for step in await all_steps(client, run.id) if step.outcome is not CallOutcome.REFUSED]
    writes = [step for step in steps if tools.named(step.tool).effect is not EffectKind.READ]
    if not writes:
        # Such a turn may be the very message that asks for the undo.
        return False
    call = writes[0].call
    start = await read_start_input(client, run.id, JsonObject)
    labels = {
        "starter": (call.started_by or call.principal).user or "",
        "thread": call.session or str(start.get("thread", "")),
        "queue": run.task_queue.removesuffix(BATCH_QUEUE),
    }
    contents = contents_of(run.id, SagaState.OPEN, writes, tools, labels=labels)
    return contents.terms.issuperset(search.terms) and search.covers(run.start_time, run.id)


async def _running_once_recorded(client: Client, selection: Selection) -> list[WorkflowExecution]:
    """As ``_wait_for_listed``, however far Temporal's lists lag."""
    try:
        async with asyncio.timeout(_LAST_ORDER_TIMEOUT):
            await _wait_until_lists_are_current(client)
            await _wait_for_listed(client, selection)
            # That list may have shown a saga as closed, and not yet the retry that it had started.
            await _wait_until_lists_are_current(client)
            return await _wait_for_listed(client, selection)
    except TimeoutError:
        problem = "the last order is not known yet, so nothing was undone: try again in a minute"
        advice = "the audit log or Temporal's list of workflows is behind: see 'countermand doctor'"
        raise NotRevocable(for_developer(problem, advice)) from None


async def _wait_until_lists_are_current(client: Client) -> None:
    """Temporal's lists lag by an unknown time. Start a workflow as a marker, and wait until they show it."""
    marker = f"{JOB}marker/{uuid.uuid4().hex[:16]}"
    # It needs no worker, and ends by its timeout.
    await client.start_workflow(
        StoredData.run, None, id=marker, task_queue="countermand-markers", execution_timeout=timedelta(seconds=1)
    )
    while not [run async for run in client.list_workflows(f"WorkflowId = {quoted(marker)}")]:  # noqa: ASYNC110 - no event
        await asyncio.sleep(_POLL_INTERVAL)


async def _wait_for_listed(client: Client, selection: Selection) -> list[WorkflowExecution]:
    """Wait for the records of the listed sagas that have ended, and return those that have not."""
    kinds = ", ".join(map(quoted, sorted({*APPLICATION_WORKFLOWS, RETRY_ACTIVITY})))
    query = f"ExecutionStatus = 'Running' AND WorkflowType IN ({kinds}) AND {owner_query(selection.scope)}"
    if selection.task_queue:
        query += f" AND TaskQueue IN ({quoted(selection.task_queue)}, {quoted(selection.task_queue + BATCH_QUEUE)})"
    listed = [run async for run in client.list_workflows(query)]
    has_ended = await bounded_gather(lambda run: _wait_if_ended(client, run), listed)
    return [run for run, ended in zip(listed, has_ended, strict=True) if not ended]


async def _wait_if_ended(client: Client, listed: WorkflowExecution) -> bool:
    """If a saga, or the saga of a retry, has ended, wait for its record and return True."""
    # The listed state may be outdated.
    run = await if_found(client.get_workflow_handle(listed.id).describe())
    if run is not None and run.typed_search_attributes.get(SAGA_STATE) in UNFINISHED:
        return False
    await _wait_until_closed(client, listed.id)
    await _wait_until_closed(client, f"{AUDIT}{listed.id}")
    return True


async def _wait_until_closed(client: Client, workflow_id: str) -> None:
    with suppress(WorkflowFailureError):
        await if_found(client.get_workflow_handle(workflow_id).result())
