"""Batches of the demo's orders, and the money that they have captured."""

import uuid
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass

from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine, saga_id
from countermand.agents.batch.state import FAILED, BatchSettings, BatchStatus, EndedAttempt
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.keys import parsed
from tests.support.models.desks import PARTIAL_ORDERS
from tests.support.sagas.env import DemoEnv


def orders(count: int, *, declined: tuple[int, ...] = ()) -> list[BatchLine]:
    """Orders, numbered from 1; the card of those in ``declined`` is declined."""
    return [
        BatchLine(
            number=number,
            id=f"l{number}",
            text=f"a small environment in eu-west for ada@example.com at h{number}.example.dev"
            + (", card tok_decline" if number in declined else ""),
        )
        for number in range(1, count + 1)
    ]


@dataclass(frozen=True)
class Batch:
    """A batch under test."""

    env: DemoEnv
    id: str
    lines: list[BatchLine]
    settings: BatchSettings

    async def start(self) -> bool:
        return await batches.start(self.env.client, self.id, self.lines, self.settings, task_queue=self.env.task_queue)

    async def resume(self, *, retry: bool = False) -> bool:
        return await batches.resume(self.env.client, self.id, retry=FAILED if retry else ())

    async def status(self) -> BatchStatus:
        return await batches.status(self.env.client, self.id)

    async def until_ended(self, count: int) -> None:
        """Wait until ``count`` lines have ended."""

        async def ended() -> bool:
            return (await self.status()).ended >= count

        await until(ended)

    async def watch_to_end(self) -> tuple[BatchStatus, list[EndedAttempt]]:
        """Watch the batch until it ends or pauses itself."""
        seen: list[EndedAttempt] = []
        status: BatchStatus | None = None
        async with aclosing(batches.watch(self.env.client, self.id)) as news:
            async for now, ended in news:
                status = now
                seen.extend(ended)
        assert status is not None
        return status, seen

    async def result(self, place: int, attempt: int = 1) -> TurnResult:
        saga = saga_id(self.id, self.lines[place].id, attempt)
        return await self.env.client.get_workflow_handle_for(GraphTurn.run, saga).result()


def new_batch(env: DemoEnv, lines: list[BatchLine], **settings: object) -> Batch:
    name = f"batch-{uuid.uuid4().hex[:12]}"
    graph = env.serve(PARTIAL_ORDERS)
    defaults: dict[str, object] = {"model": "stub:cashier", "graph": graph, "options": env.options}
    return Batch(env, name, lines, BatchSettings.model_validate(defaults | settings))


async def captured_by_saga(world: WorldUnderTest) -> Counter[str]:
    """The money that was captured and not refunded, by the digest of the saga that captured it."""
    money: Counter[str] = Counter()
    for payment in (await world.state()).payments.payments:
        if payment.capture_key is not None:
            money[parsed(payment.capture_key).saga_digest] += payment.amount_captured - payment.amount_refunded
    return money
