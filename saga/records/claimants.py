"""Temporal's copy of each ``once_per`` claim, and whether a later step has taken an action over."""

from typing import Any

from temporalio import activity
from temporalio.client import Client
from temporalio.common import WorkflowIDConflictPolicy

from countermand.saga.history.load import all_steps
from countermand.saga.history.runs import closed_sagas_of, read_execution
from countermand.saga.history.temporal_queries import StoredData, if_found, read_start_input
from countermand.saga.model.ids import StepId
from countermand.saga.model.lock_names import ACTION
from countermand.saga.model.types import StepContext

_COPY = "claim/"
"""The prefix of the id of the workflow that keeps the copy of a claim."""


async def read_copy(client: Client, name: str) -> StepId | None:
    """The claimant in Temporal's copy. A copy expires before its saga's history, unless that history was erased."""
    copy = await if_found(read_start_input(client, _COPY + name, list[Any]))
    if copy is None:
        return None
    claimant = StepId(*copy)
    return claimant if await read_execution(client, claimant.saga_id) else None


async def write_copy(client: Client, name: str, claimant: StepId) -> None:
    """Keep a copy of a claim in Temporal, as a workflow's input. It replaces any earlier copy."""
    await client.start_workflow(
        StoredData.run,
        [*claimant],
        id=_COPY + name,
        task_queue=activity.info().task_queue,
        id_conflict_policy=WorkflowIDConflictPolicy.TERMINATE_EXISTING,
    )


async def is_superseded(client: Client, call: StepContext) -> bool:
    """Whether a committed call's effect was found gone, and the effect of a later call has taken its place.

    An undo that finds its booking by the guest and the time would now cancel the later call's.
    """
    from countermand.saga.records.store import SagaRecordStore  # noqa: PLC0415 - SQLAlchemy would slow every import

    name = next((lock for lock in call.locks if lock.startswith(ACTION)), None)
    records = closed_sagas_of(client)
    if name is None or not isinstance(records, SagaRecordStore):
        return False
    stored = await records.claimant(client, name)
    copied = await read_copy(client, name)
    later = copied or stored
    # After a restore, one of the two may name an earlier step.
    if later is None or StepId(call.saga_id, call.execution, call.step_no) in {stored, copied}:
        return False
    steps = await all_steps(client, later.saga_id, later.execution)
    return any(step.no == later.step_no and step.in_effect for step in steps)
