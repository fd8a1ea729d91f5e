"""Money and stock are conserved while sagas share rows and fail, workers are killed, and sagas are terminated."""

import asyncio
import sys
import uuid
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from temporalio.client import Client, WorkflowFailureError

from countermand import PlannedStep, SagaReport, SagaState
from countermand.operations import settled
from countermand.saga.audit.keys import create_development_key
from countermand.saga.history.runs import all_steps, describe_workflow
from countermand.saga.history.temporal_queries import SAGA_STATE, if_found
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.commands import Commands, Process
from tests.support.providers.pauses import REFUSED
from tests.support.sagas.env import SagaEnv
from tests.support.sagas.locks import locks_in_use
from tests.support.sql.bank import SCHEMA, TOOLS, step
from tests.support.sql.calls import OtherProgram

SERVED = TOOLS
ACCOUNTS = range(10)
OPENING = 100
STOCK = 10
"""The row that a batch sells from."""


@dataclass
class Workers:
    commands: Commands
    env: SagaEnv
    running: Process | None = None
    output: asyncio.Task[tuple[bytes, bytes]] | None = None

    async def replace(self) -> None:
        """Kill the worker, and start another."""
        await self.kill()
        self.running = await self.commands.start("worker", "--queues", "chats", "--task-queue", self.env.task_queue)
        self.output = asyncio.create_task(self.running.communicate())

    async def kill(self) -> None:
        if self.running and self.output:
            self.running.kill()
            sys.stderr.write((await self.output)[1].decode())


@pytest.fixture
async def workers(temporal_local: Client, other: OtherProgram, tmp_path: Path) -> AsyncGenerator[Workers]:
    other.run(SCHEMA + "".join(f"INSERT INTO accounts VALUES ({no}, {OPENING});\n" for no in (*ACCOUNTS, STOCK)))  # noqa: S608
    environment = {
        "COUNTERMAND_TEMPORAL_HOST": temporal_local.service_client.config.target_host,
        "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
        "COUNTERMAND_NAMESPACE": temporal_local.namespace,
        "COUNTERMAND_APP": "tests.support.sql.bank:TOOLS",
        "PYTHONPATH": str(Path(__file__).parents[4]),
    }
    create_development_key(tmp_path / "state")
    pool = Workers(Commands(tmp_path / "state", environment), SagaEnv(temporal_local, uuid.uuid4().hex))
    await pool.replace()
    yield pool
    await pool.kill()


async def end_of(env: SagaEnv, steps: list[PlannedStep], *, terminated: bool) -> str:
    saga = await env.start_plan(*steps)

    async def has_called_or_ended() -> bool:
        return bool(await all_steps(env.client, saga.id) or (await saga.describe()).close_time)

    if terminated:
        await until(has_called_or_ended)
        await if_found(saga.terminate())
    try:
        report = await saga.result()
    except WorkflowFailureError:
        await recover(env.client, saga.id)
        if await describe_workflow(env.client, f"recover/{saga.id}") is None:
            return (await saga.describe()).typed_search_attributes[SAGA_STATE]
        report = await env.client.get_workflow_handle(f"recover/{saga.id}", result_type=SagaReport).result()
    return (await settled(env.client, report)).state


@pytest.mark.sampled(every=2)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("url", ["postgresql", "sqlite"], indirect=True)
async def test_every_balance_is_that_of_the_committed_sagas(
    workers: Workers, other: OtherProgram, full: bool, pytestconfig: pytest.Config
) -> None:
    random, env = Random(pytestconfig.getoption("--hypothesis-seed")), workers.env  # noqa: S311 - test data
    transfers, sales, kill_every = (1_000, 200, 250) if full else (18, 4, 18)
    at_once = 32 if full else 12
    amounts = [random.randint(1, 60) for _ in range(transfers)]
    postings = [dict(zip(random.sample(ACCOUNTS, 2), (-amount, amount), strict=True)) for amount in amounts]
    todo = enumerate([*postings, *[{STOCK: -1}] * sales], start=1)
    expected, ends = Counter(dict.fromkeys((*ACCOUNTS, STOCK), OPENING)), Counter[str]()

    async def teller() -> None:
        for no, posting in todo:
            if no % kill_every == 0 or (full and no == transfers + sales // 2):
                await workers.replace()
            (tool,) = random.choices(["add_amount", "add_locked", "update_balance"], [8, 1, 1])
            steps = [step(tool, *change) for change in posting.items()] + [REFUSED] * (random.random() < 0.3)
            state = await end_of(env, steps, terminated=no % 15 == 0)
            ends[state] += 1
            expected.update(posting if state == SagaState.COMMITTED else {})

    await asyncio.gather(*(teller() for _ in range(at_once)))

    print(dict(ends))  # noqa: T201 - for ``pytest -s``
    balances = other.column("SELECT balance FROM accounts ORDER BY id")
    assert ends.keys() == {SagaState.COMMITTED, SagaState.COMPENSATED}
    assert balances == list(expected.values())
    assert (sum(balances[:STOCK]), min(balances) >= 0) == (len(ACCOUNTS) * OPENING, True)
    # No lock remains: one saga gets every row and every key.
    everything = await env.run_plan(*(step(tool, no) for no in expected for tool in ("update_balance", "add_locked")))
    assert everything.state is SagaState.COMMITTED
    assert await locks_in_use(env.client) == set()
