"""Finds the workflows that their own release must finish before an upgrade, since today's code can't replay them."""

from collections.abc import AsyncIterator

from temporalio.client import Client

from countermand.saga.history.load import has_work_left
from countermand.saga.history.segments import locate_by_run
from countermand.saga.recovery.janitor import JANITOR, LEFT_UNFINISHED

RUNNING = "ExecutionStatus = 'Running'"

WAITS_FOR_A_PERSON = f"{RUNNING} AND WorkflowType = 'ResidualsWorkflow' AND SagaState = 'needs_attention'"
"""Such a saga need not end: a worker continues it in a new segment, as it does those of 0.6."""

_MUST_END = (
    "ApplicationSaga",
    "CompletionDelivery",
    "GraphTurn",
    "PlannedSaga",
    "RelayedTurn",
    "RetryActivity",
    "RevocationCheck",
    "RevocationJob",
    "SessionTurn",
    "UndoSaga",
)

_UNDER_WAY = (
    f"{RUNNING} AND (WorkflowType IN {_MUST_END} OR SagaState != 'needs_attention' "
    "OR (SagaState IS NOT NULL AND WorkflowType != 'ResidualsWorkflow'))"
)


async def unfinished_work(client: Client) -> AsyncIterator[str]:
    """Yield a line for each such workflow. This only reads."""
    async for run in client.list_workflows(_UNDER_WAY):
        # The janitor's schedule starts a ``RetryActivity`` if this release has set the namespace up before.
        if not run.id.startswith(f"{JANITOR}-"):
            yield f"{run.id} is running"

    async for run in client.list_workflows(f"{RUNNING} AND WorkflowType = 'ChatSession'"):
        now = (await client.get_workflow_handle(run.id).describe()).raw_description
        if now.HasField("pending_workflow_task"):
            yield f"{run.id} has a message or a notice to process"

    async for run in client.list_workflows(LEFT_UNFINISHED):
        segments = await locate_by_run(client, run)
        # A saga that was terminated before its first step has never got a recovery.
        if segments and segments.is_lost and await has_work_left(client, segments):
            yield f"{run.id} was terminated, and waits for its rollback"
