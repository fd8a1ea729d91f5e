"""``CountermandPlugin`` in an existing worker with other workflows and activities."""

import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from datetime import timedelta
from typing import override

import pytest
from temporalio import activity, workflow
from temporalio.api.common.v1 import Payload
from temporalio.client import Client, WorkflowFailureError, WorkflowHandle
from temporalio.converter import DataConverter, PayloadCodec
from temporalio.exceptions import ApplicationError
from temporalio.worker import Worker

from countermand import SagaReport, SagaState
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga import workflow_saga
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.recovery.namespace import register_search_attributes
from order_desk.inventory import QuoteOrder, quote_order, reserve_stock
from order_desk.payments import authorize_payment
from tests.support.servers.namespaces import new_namespace

with workflow.unsafe.imports_passed_through():
    from order_desk.client import providers_at
    from order_desk.testing import WorldUnderTest
    from tests.support.toolset import SHARED


@activity.defn
async def greet(name: str) -> str:
    return f"Hello {name}"


@workflow.defn
class Greeting:
    """A user's workflow: an existing activity, and now a saga."""

    @workflow.run
    async def run(self, card: str) -> str:
        hello = await workflow.execute_activity(greet, "Ada", start_to_close_timeout=timedelta(seconds=5))
        async with workflow_saga() as saga:
            order = QuoteOrder(plan="small", region="eu-west", email="ada@example.com", hostname="ada.example.dev")
            quote = await saga.run(quote_order, order.model_dump())
            await saga.run(reserve_stock, {"quote_id": quote.quote_id})
            await saga.run(authorize_payment, {"quote_id": quote.quote_id, "card_token": card})
        return f"{hello}, that makes {quote.total.amount}"


class Reversing(PayloadCodec):
    """A stand-in for an encrypting codec."""

    @override
    async def encode(self, payloads: Sequence[Payload]) -> list[Payload]:
        return [Payload(metadata={"encoding": b"reversed"}, data=one.SerializeToString()[::-1]) for one in payloads]

    @override
    async def decode(self, payloads: Sequence[Payload]) -> list[Payload]:
        return [Payload.FromString(one.data[::-1]) for one in payloads]


StartGreeting = Callable[[str], Awaitable[WorkflowHandle[Greeting, str]]]


@pytest.fixture
async def greeting(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[StartGreeting]:
    """A user's setup: a client with a codec and the plugin, and a worker with workflows and activities."""
    # A namespace of its own, because tests that list all sagas can't read what this codec wrote.
    own = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(own)
    client = await Client.connect(
        own.service_client.config.target_host,
        namespace=own.namespace,
        data_converter=DataConverter(payload_codec=Reversing()),
        plugins=[CountermandPlugin(SHARED)],
    )
    queue = f"own-{uuid.uuid4().hex[:12]}"

    async def start(card: str) -> WorkflowHandle[Greeting, str]:
        return await client.start_workflow(Greeting.run, card, id=queue, task_queue=queue)

    async with providers_at(world.url), Worker(client, task_queue=queue, workflows=[Greeting], activities=[greet]):
        yield start


async def test_a_custom_workflow_commits_a_transaction(greeting: StartGreeting, world: WorldUnderTest) -> None:
    said = await (await greeting("tok_visa")).result()

    assert said.startswith("Hello Ada, that makes ")
    assert await world.operations() == ["inventory.reserve", "payments.authorize"]


async def test_a_workflow_that_does_not_catch_the_rollback_fails_with_the_sagas_report(
    greeting: StartGreeting, world: WorldUnderTest
) -> None:
    with pytest.raises(WorkflowFailureError) as caught:
        await (await greeting("tok_decline")).result()

    assert isinstance(caught.value.cause, ApplicationError)
    assert caught.value.cause.type == "SagaRolledBack"
    report = SagaReport.model_validate(caught.value.cause.details[0])
    assert (report.state, report.steps[1].compensation) == (SagaState.COMPENSATED, CompensationStatus.DONE)
    assert await world.active_effects() == []


async def test_the_clients_codec_is_kept(greeting: StartGreeting) -> None:
    handle = await greeting("tok_visa")
    await handle.result()

    begun = (await handle.fetch_history()).events[0].workflow_execution_started_event_attributes
    assert begun.input.payloads[0].metadata["encoding"] == b"reversed"
