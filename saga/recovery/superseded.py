"""Recovers a saga that was cut off, and whose workflow id was used again before the janitor found it."""

from temporalio.client import Client, WorkflowExecution

from countermand.saga.execution.slim_steps import slim
from countermand.saga.execution.step import Step
from countermand.saga.history.ledgers import all_steps, inherited_options, quoted, read_execution
from countermand.saga.history.restored import was_held, was_stopped
from countermand.saga.history.search_attributes import SAGA_STATE
from countermand.saga.model.reports import UNFINISHED, SagaState
from countermand.saga.model.serving import tools_of
from countermand.saga.model.types import SagaOptions
from countermand.saga.model.workflow_ids import saga_id_of
from countermand.saga.recovery.residuals import CUT_OFF
from countermand.saga.recovery.undo_saga import Lost, UndoSagaInput, start_undo


async def recover_superseded(client: Client, run: WorkflowExecution, options: SagaOptions) -> bool:
    """Roll back an earlier execution of an id, as the saga ``<id>:<execution>``; returns whether that was started."""
    state = SagaState(run.typed_search_attributes.get(SAGA_STATE, SagaState.OPEN))
    if run.status is None or run.status not in CUT_OFF or state not in UNFINISHED or run.id != saga_id_of(run.id):
        return False
    execution = await read_execution(client, run.id, run.run_id)
    if execution in {None, await read_execution(client, run.id)} or await _was_reset(client, run, execution):
        return False
    if await was_stopped(client, run) or await was_held(client, run.id, run.run_id):
        return False
    steps = await all_steps(client, run.id, execution)
    if all(Step.of(step, tools_of(client)).settled for step in steps):
        return False
    if await was_held(client, f"{run.id}:{execution}"):
        return False
    start = UndoSagaInput(
        saga_id=f"{run.id}:{execution}",
        reason=f"the saga's workflow was {run.status.name.lower()}, and its id was used again",
        why=Lost(closed_as=run.status.name.lower(), found=state),
        steps=slim(steps),
        options=await inherited_options(client, run.id, options),
    )
    return await start_undo(client, start, run.task_queue)


async def _was_reset(client: Client, run: WorkflowExecution, execution: str | None) -> bool:
    """Whether a later run continued the same execution; it may have committed."""
    async for other in client.list_workflows(f"WorkflowId = {quoted(run.id)}"):
        later = other.close_time is None or other.close_time > (run.close_time or run.start_time)
        if later and await read_execution(client, run.id, other.run_id) == execution:
            return True
    return False
