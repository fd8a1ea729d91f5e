"""Keeps a worker from starting while its namespace has unfinished sagas of Countermand 0.4.

This code can't replay their histories. And a worker can't decline a single task: an activity that it rejects has used
up an attempt, which may roll its saga back. So the worker polls no task queue until 0.4 has drained the namespace.

The whole namespace counts, because the janitor and the locks serve all of its task queues.
"""

from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.history.runs import all_steps
from countermand.saga.history.temporal_queries import SAGA_FORMAT, SAGA_TENANT
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import saga_id_of
from countermand.saga.recovery.janitor import LEFT_UNFINISHED
from countermand.saga.recovery.terminated_saga import RecoveryAction, decide_recovery, read_snapshot

_OF_ANY_RELEASE = f"{SAGA_TENANT.name} IS NOT NULL"
"""Selects sagas, conversations and batches."""

_WITHOUT_FORMAT = f"{_OF_ANY_RELEASE} AND {SAGA_FORMAT.name} IS NULL"

_UNSUPPORTED_QUERY = {RPCStatusCode.INVALID_ARGUMENT, RPCStatusCode.UNIMPLEMENTED}
"""The namespace lacks a search attribute, or the server is the time-skipping one, which lists nothing."""


async def check_drained(client: Client) -> None:
    """Raise ``CountermandError`` if 0.4 has left a saga, a conversation or a batch unfinished. This only reads."""
    workflow_id = await _find_undrained(client)
    if workflow_id is not None:
        raise CountermandError(
            f"Countermand 0.4 has not finished {workflow_id!r}, which this release can't continue and has left intact: "
            f"drain the namespace {client.namespace!r} with 0.4 first (see docs/compatibility.md)"
        )


async def _find_undrained(client: Client) -> str | None:
    # Until 'admin setup' has registered the format's attribute, the first query fails, and every saga is one of 0.4.
    for selection in (_WITHOUT_FORMAT, _OF_ANY_RELEASE):
        try:
            return await _find_unfinished(client, selection)
        except RPCError as error:
            if error.status not in _UNSUPPORTED_QUERY:
                raise
    return None


async def _find_unfinished(client: Client, selection: str) -> str | None:
    """The id of a selected workflow that is running, or that the janitor has yet to recover."""
    async for run in client.list_workflows(f"{selection} AND (ExecutionStatus = 'Running' OR {LEFT_UNFINISHED})"):
        is_running = run.close_time is None
        if is_running or await _awaits_recovery(client, saga_id_of(run.id)):
            return run.id
    return None


async def _awaits_recovery(client: Client, saga_id: str) -> bool:
    action = decide_recovery(await read_snapshot(client, saga_id))
    if action is RecoveryAction.ROLL_BACK:
        # A saga that was terminated before its first step never gets a recovery.
        return bool(await all_steps(client, saga_id))
    return action is not RecoveryAction.NONE
