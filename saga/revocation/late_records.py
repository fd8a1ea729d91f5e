"""Waits for the records of sagas that have committed, but are not in the database yet.

A selection reads the records, and a saga answers its caller before it writes its own. So "my last order" could be
the one before::

    12:00:00    the flight commits, and is recorded
    12:00:10    the hotel commits; the database is down, so the workflow ``audit/<saga id>`` retries its record
    12:00:30    the database is back, and the customer asks to undo the last order
    12:00:41    the hotel is recorded, and only now may the selection be read

Until a saga is recorded, its own workflow or that retry is running, so a list of running workflows finds it.
"""

import asyncio
import uuid
from contextlib import suppress
from datetime import timedelta

from temporalio.client import Client, WorkflowExecution, WorkflowFailureError

from countermand.saga.history.runs import APPLICATION_WORKFLOWS
from countermand.saga.history.temporal_queries import (
    SAGA_STATE,
    StoredData,
    bounded_gather,
    if_found,
    owner_query,
    quoted,
)
from countermand.saga.model.default_timeouts import RETRY_ACTIVITY
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import AUDIT, BATCH_QUEUE, JOB
from countermand.saga.model.reports import LASTING
from countermand.saga.recovery.undo_saga import NotRevocable
from countermand.saga.revocation.selection import Selection

# In seconds.
_LAST_ORDER_TIMEOUT = 60
_RECORDS_TIMEOUT = 10
_POLL_INTERVAL = 0.2


async def wait_for_records(client: Client, selection: Selection) -> None:
    """Wait until the sagas that a selection may match, and that have committed by now, are recorded.

    Raises:
        NotRevocable: That takes too long, and the selection asks for the ``last`` saga.
    """
    if not selection.last:
        # A missing record can only shorten this preview, so one stuck saga must not block it.
        with suppress(TimeoutError):
            await asyncio.wait_for(_wait_for_listed(client, selection), _RECORDS_TIMEOUT)
        return
    try:
        async with asyncio.timeout(_LAST_ORDER_TIMEOUT):
            # A list may show a saga as closed, and not yet the retry that it has started. The second round finds that.
            for _ in range(2):
                await _wait_until_lists_are_current(client)
                await _wait_for_listed(client, selection)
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


async def _wait_for_listed(client: Client, selection: Selection) -> None:
    kinds = ", ".join(map(quoted, sorted({*APPLICATION_WORKFLOWS, RETRY_ACTIVITY})))
    query = f"ExecutionStatus = 'Running' AND WorkflowType IN ({kinds}) AND {owner_query(selection.scope)}"
    if selection.task_queue:
        query += f" AND TaskQueue IN ({quoted(selection.task_queue)}, {quoted(selection.task_queue + BATCH_QUEUE)})"
    listed = [run async for run in client.list_workflows(query)]
    await bounded_gather(lambda run: _wait_for_record(client, run), listed)


async def _wait_for_record(client: Client, listed: WorkflowExecution) -> None:
    if listed.workflow_type == RETRY_ACTIVITY:
        await _wait_until_closed(client, listed.id)
        return
    # The listed state may be outdated.
    saga = await if_found(client.get_workflow_handle(listed.id).describe())
    if saga is not None and saga.typed_search_attributes.get(SAGA_STATE) in LASTING:
        await _wait_until_closed(client, saga.id)
        await _wait_until_closed(client, f"{AUDIT}{saga.id}")


async def _wait_until_closed(client: Client, workflow_id: str) -> None:
    with suppress(WorkflowFailureError):
        await if_found(client.get_workflow_handle(workflow_id).result())
