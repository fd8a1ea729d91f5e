"""Continues a saga whose run was kept, or has stopped after its pivot, so that one run stays one saga.

::

    run-7                                  books, pays, and fails: it can't be undone
    countermand/settle/run-7:1a2b3c4d/1    waits for an operator, until the run is resumed
    run-7                                  starts with both steps, makes the remaining calls, and commits

The saga's writer starts the last of these, so a revocation or an operator's decision can't overlap with it.
"""

from temporalio.client import Client

from countermand.saga.execution.size_limits import slim
from countermand.saga.history.load import read_ledger
from countermand.saga.ledger.handover import HandBack
from countermand.saga.model.ids import REQUEST, STARTED_BY
from countermand.saga.recovery.send import hand_back, locate_resumed
from countermand.saga.workflows.application_saga import ApplicationSaga


async def reopen_for_run(client: Client, saga_id: str) -> None:
    """Start a saga's own workflow again, unless it runs, has committed, or was undone in any part."""
    segments = await locate_resumed(client, saga_id)
    if segments is None or segments.own is None or segments.is_running:
        return
    start = await client.get_workflow_handle(saga_id, run_id=segments.own.run_id).query(ApplicationSaga.successor)
    if start is None or start.resumes is None:
        return

    # Only the ledger knows what an operator has decided since. What was kept may be undone again from now on.
    ledger = await read_ledger(client, segments)
    steps = [ledger.saga.by_name.get(step.name, step).changed(is_settled=False) for step in start.resumes.steps]
    start = start.model_copy(update={"resumes": start.resumes.model_copy(update={"steps": slim(steps)})})
    memo = {name: value for name, value in (await segments.own.memo()).items() if name in {REQUEST, STARTED_BY}}
    await hand_back(client, ledger, HandBack(input=start.model_dump(mode="json"), memo=memo))
