"""A late result reaches a saga in the very moment in which its run is resumed."""

import uuid
from collections.abc import AsyncGenerator
from dataclasses import replace
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from temporalio.client import Client, Interceptor, OutboundInterceptor, StartWorkflowInput, WorkflowHandle

from countermand import Countermand, SagaState
from countermand.saga.client.resuming import reopen_for_run
from countermand.saga.history.extract import REOPEN
from countermand.saga.history.load import all_steps
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.recovery.late_results import extra_step
from countermand.testing import until
from tests.support.own_graphs import GO, THREAD, Desk, Scripted


class WithLateResult(Interceptor):
    """Has Temporal deliver a reopened step together with the start of a workflow."""

    def __init__(self, step: RecordedStep) -> None:
        self.step = step

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        steps = (self.step,)

        class Signalling(OutboundInterceptor):
            @override
            async def start_workflow(self, input: StartWorkflowInput) -> WorkflowHandle[Any, Any]:
                return await super().start_workflow(replace(input, start_signal=REOPEN, start_signal_args=[steps]))

        return Signalling(next)


@pytest.fixture
async def app(sagas: Countermand, desk: Desk) -> AsyncGenerator[Countermand]:
    async with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as app:
        yield app


@pytest.mark.real_temporal
async def test_the_second_effect_of_a_call_is_reported_once_the_resumed_run_has_ended(
    app: Countermand, desk: Desk
) -> None:
    model = Scripted(script=["book:a", "!"])
    agent = app.wrap(create_agent(model, [desk.book], checkpointer=InMemorySaver()), rollback="on_request")
    with pytest.raises(LookupError):
        await agent.ainvoke(GO, THREAD)
    saga_id = (await app.areport(agent, THREAD)).id
    client = await app.client()
    await client.get_workflow_handle(saga_id).result()
    [booking] = await all_steps(client, saga_id)
    config = client.config(active_config=True)
    config["interceptors"] = [
        *config["interceptors"],
        WithLateResult(extra_step([booking], booking, booking.call, effect_no=1)),
    ]
    config["plugins"] = []

    await reopen_for_run(Client(**config), saga_id)
    model.script = ["book:a"]
    await agent.ainvoke(None, THREAD)

    async def needs_attention() -> bool:
        return (await app.areport(saga_id)).state is SagaState.NEEDS_ATTENTION

    await until(needs_attention)
    assert [residual.step_no for residual in (await app.areport(saga_id)).residuals] == [2]
    assert desk.booked == ["a"]
