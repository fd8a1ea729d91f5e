"""A batch has the same result if its driver, its worker and the Temporal server are killed one after another."""

import json
import os
import signal
import uuid
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from temporalio.service import RPCError

from countermand import SagaState
from countermand.agents.batch import client as batches
from countermand.agents.batch.report import BatchLineResult
from countermand.agents.batch.store import BatchNotFound
from countermand.runtime.client import connect
from countermand.settings import Settings
from countermand.testing.servers import DEADLINE, until
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands, Running
from tests.support.keys import key_pattern, parsed, saga_among
from tests.support.toolset import SHARED

DNS_STEP = 6
"""The step that registers the route of an order with one load balancer."""


@dataclass(frozen=True)
class BatchResult:
    """A batch's result: each line's state, its effects in the world, and the money that was charged."""

    states: dict[str, SagaState]
    effects: set[tuple[str, str]]
    money: dict[str, int]


def orders(count: int) -> str:
    """Orders of which every tenth uses a card that is declined."""
    text = "a small environment in eu-west for ada@example.com at h{}.example.dev, card {}"
    return "".join(
        json.dumps({"id": f"h{n}", "text": text.format(n, "tok_decline" if n % 10 == 0 else "tok_visa")}) + "\n"
        for n in range(count)
    )


async def result_of(world: WorldUnderTest, batch: str, out: str) -> BatchResult:
    *printed, summary = out.splitlines()
    assert json.loads(summary)["failures"]
    lines = [BatchLineResult.model_validate_json(line) for line in printed]
    state = await world.state()

    def step_of(key: str) -> str:
        saga_id = saga_among(key, (line.saga.id for line in lines))
        return f"{saga_id.removeprefix(batch)}:{parsed(key).step_no}"

    return BatchResult(
        states={line.id: line.saga.state for line in lines},
        effects={(one.kind, step_of(one.key)) for one in state.standing},
        money={
            step_of(payment.capture_key): payment.amount_captured - payment.amount_refunded
            for payment in state.payments.payments
            if payment.capture_key is not None
        },
    )


async def fail_every_tenth_line(world: WorldUnderTest, batch: str, count: int) -> None:
    """Have the DNS provider refuse every tenth line, after everything else was provisioned."""
    await world.reset()
    for n in range(5, count, 10):
        await world.fault("dns.register", "decline", key=key_pattern(f"{batch}/h{n}", DNS_STEP))


async def test_killing_driver_worker_and_server_does_not_change_the_result(
    commands: Commands, running: Running, embedded_world: WorldUnderTest, tmp_path: Path, full: bool
) -> None:
    count, concurrency = (500, "4") if full else (10, "2")
    file = tmp_path / "orders.jsonl"
    file.write_text(orders(count))
    undisturbed, disturbed = (f"batch-{uuid.uuid4().hex[:12]}" for _ in range(2))
    await fail_every_tenth_line(embedded_world, undisturbed, count)
    ran = await commands.run("batch", "run", str(file), "--batch", undisturbed, "--json")
    expected = await result_of(embedded_world, undisturbed, ran.out)
    assert (ran.code, len(expected.states)) == (3, count)

    await fail_every_tenth_line(embedded_world, disturbed, count)
    client = await connect(running.endpoints, settings=Settings(state_folder=commands.folder), tools=SHARED)

    async def until_ended(share: float) -> None:
        async def ended() -> bool:
            try:
                return (await batches.status(client, disturbed)).ended >= share * count
            except BatchNotFound, RPCError:
                return False

        await until(ended, within=timedelta(seconds=DEADLINE + count))

    # Few at a time, so that most lines have not begun when their driver is killed.
    run = ("batch", "run", str(file), "--batch", disturbed, "--concurrency", concurrency, "--json")
    first = await commands.start(*run, "--again")
    await until_ended(0.4)
    first.kill()
    await first.communicate()
    second = await commands.start(*run)
    await until_ended(0.6)
    os.kill(running.server("--queues batches"), signal.SIGKILL)
    await until_ended(0.8)
    os.kill(running.server("temporal server"), signal.SIGKILL)
    out, err = await second.communicate()
    assert (second.returncode, err.decode()) == (3, "")
    assert await result_of(embedded_world, disturbed, out.decode()) == expected
