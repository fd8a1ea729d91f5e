"""A saga may be terminated before it has handled its last signal. Its recovery still knows what that said."""

import uuid
from datetime import timedelta

import pytest

from countermand import Countermand
from countermand.saga.history.load import load
from countermand.saga.history.temporal_queries import initial_state
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.workflows.application_saga import ApplicationSaga
from countermand.saga.workflows.messages import UNDECLARED, ApplicationSagaInput, ClientStateDelta, PauseRequest


@pytest.mark.real_temporal
async def test_an_undeclared_tool_that_was_announced_last_is_reported(sagas: Countermand) -> None:
    client = await sagas.client()
    saga_id = uuid.uuid4().hex
    start = ApplicationSagaInput(lease=timedelta(minutes=1))
    attributes = initial_state(saga_id, start.options, start.principal)
    run = await client.start_workflow(
        ApplicationSaga.run, start, id=saga_id, task_queue="unserved", search_attributes=attributes
    )
    delta = ClientStateDelta(number=1, changes={UNDECLARED: ["pay_bonus"]})
    await run.signal(ApplicationSaga.pause, PauseRequest(state_delta=delta, seen=SessionPolicyState()))
    await run.signal("countermand.pause")
    await run.terminate()

    assert await recover(client, saga_id)

    ledger = await load(client, saga_id)
    assert ledger
    assert ledger.saga.cause
    assert ledger.saga.cause.undeclared == ("pay_bonus",)
