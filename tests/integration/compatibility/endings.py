"""The demo's sagas whose histories a release records: one for each way in which a saga can end."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from temporalio.client import Client

from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.runtime.worker import build_worker
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.revocation.client import revoke
from countermand.testing import servers
from countermand.testing.servers import until
from countermand.tools.loading import load_tools
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world
from tests.support.plans import Plan, PlannedSaga, PlannedStep, PlansPlugin
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.segments import rolled_back

QUEUE = "golden"
ORDER = "A small environment in eu-west for ada@example.com at ada.example.dev, please"


@dataclass(frozen=True)
class Recorder:
    """The servers that the histories are recorded on."""

    client: Client
    world: WorldUnderTest
    queue: str = QUEUE

    async def order(self, saga_id: str) -> None:
        """Start an order with the stub model."""
        turn = TurnInput(text=ORDER, model="stub", graph=SagaEnv(self.client, self.queue).serve(), confirmed=True)
        await self.client.start_workflow(GraphTurn.run, turn, id=saga_id, task_queue=self.queue)

    async def hold_stock(self, saga_id: str, *more: PlannedStep) -> None:
        """Start a short plan: a quote, a reservation, a payment authorization."""
        order = {"plan": "small", "region": "eu-west", "email": "ada@example.com", "hostname": "ada.example.dev"}
        plan = Plan(
            steps=(
                PlannedStep(tool="quote_order", args={**order}),
                PlannedStep(tool="reserve_stock", results={"quote_id": (1, "quote_id")}),
                PlannedStep(tool="authorize_payment", results={"quote_id": (1, "quote_id")}),
                *more,
            )
        )
        await self.client.start_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=self.queue)

    async def wait_ended(self, saga_id: str) -> None:
        """Wait until a saga has ended."""
        await self.client.get_workflow_handle(saga_id).result()

    async def wait_hanging(self, operation: str) -> None:
        """Wait until the fault has made a call to this operation hang."""

        async def fired() -> bool:
            return any(fault.fired for fault in await self.world.faults() if fault.operation == operation)

        await until(fired)


async def committed(recorder: Recorder, saga_id: str) -> None:
    await recorder.order(saga_id)
    await recorder.wait_ended(saga_id)


async def refused(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("payments.capture", "decline")
    await committed(recorder, saga_id)


async def unavailable(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("dns.register", "http_503", retry_after_s=3600)
    await committed(recorder, saga_id)


async def lost_answer(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("payments.authorize", "http_500", effect="after")
    await recorder.world.fault("payments.probe", "http_503", times=5)  # until the undo is verified
    await recorder.hold_stock(saga_id)
    await recorder.wait_ended(saga_id)


async def cancelled(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("payments.authorize", "hang")
    await recorder.hold_stock(saga_id)
    await recorder.wait_hanging("payments.authorize")
    await recorder.client.get_workflow_handle(saga_id).cancel(reason="changed my mind")
    await recorder.wait_ended(saga_id)


async def needs_attention(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("payments.authorize", "decline")
    await recorder.world.fault("inventory.release", "decline")
    await recorder.hold_stock(saga_id)
    await recorder.wait_ended(saga_id)


async def revoked(recorder: Recorder, saga_id: str) -> None:
    await recorder.hold_stock(saga_id, PlannedStep(tool="capture_payment", results={"payment_id": (3, "payment_id")}))
    await recorder.wait_ended(saga_id)
    await revoke(recorder.client, saga_id, by="golden", actor="operator:golden", reason="sent back")


async def recovered(recorder: Recorder, saga_id: str) -> None:
    await recorder.world.fault("payments.authorize", "hang")
    await recorder.hold_stock(saga_id)
    await recorder.wait_hanging("payments.authorize")
    await recorder.client.get_workflow_handle(saga_id).terminate("the machine died")
    await recorder.world.clear_faults()

    async def found() -> bool:
        return bool((await sweep(recorder.client, SweepInput(saga_id=saga_id))).recovered)

    await until(found)
    await rolled_back(recorder.client, saga_id)


ENDINGS: dict[str, Callable[[Recorder, str], Awaitable[None]]] = {
    "committed": committed,
    "refused": refused,
    "unavailable": unavailable,
    "lost-answer": lost_answer,
    "cancelled": cancelled,
    "needs-attention": needs_attention,
    "revoked": revoked,
    "recovered": recovered,
}


@asynccontextmanager
async def recorder_on_new_servers() -> AsyncGenerator[Recorder]:
    """Servers and a worker."""
    async with (
        servers.temporal_local(PlansPlugin(load_tools())) as client,
        serve_world() as served,
        providers_at(served.url),
        build_worker(client, task_queue=QUEUE),
    ):
        yield Recorder(client, WorldUnderTest(served.url))
