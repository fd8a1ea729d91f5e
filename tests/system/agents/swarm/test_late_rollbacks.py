"""A line can be retried once its rollback has finished, even if that was after the line had ended."""

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.agents.chat.ending import Ending
from countermand.agents.swarm.report import read_report
from countermand.agents.swarm.state import StopAfter
from countermand.operations import Choice, Decision, decide
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.ids import RESIDUALS
from order_desk.testing import WorldUnderTest
from tests.support.audit.audited_sagas import audited_sagas
from tests.support.sagas.env import DemoEnv
from tests.system.agents.swarm.test_workflow import batch, captured_by_saga, orders


@pytest.fixture
async def saga_env(temporal_local: Client, world: WorldUnderTest, tmp_path: Path) -> AsyncGenerator[DemoEnv]:
    """Workers that keep records, from which a batch learns of a late rollback."""
    create_development_key(tmp_path)
    async with audited_sagas(temporal_local, world, tmp_path) as env:
        yield env


@pytest.mark.parametrize("lines", [1, 2], ids=["ended", "paused"])
async def test_a_line_is_retried_only_after_its_last_undo(saga_env: DemoEnv, lines: int) -> None:
    for operation in ("payments.capture", "payments.void"):
        await saga_env.world.fault(operation, "decline", times=1)
    swarm = batch(saga_env, orders(lines), concurrency=1, stop_after=StopAfter(lines=1))
    await swarm.start()
    assert (await swarm.watch_to_end())[0].states == {Ending.NEEDS_ATTENTION: 1}
    assert lines > 1 or not await swarm.resume(retry=True)

    saga = (await swarm.result(0)).saga
    await decide(saga_env.client, saga.id, Decision(step_no=saga.residuals[0].step_no, choice=Choice.RETRY, by="ada"))
    await saga_env.client.get_workflow_handle(f"{RESIDUALS}{saga.id}").result()
    assert [*(await read_report(saga_env.client, swarm.id)).states] == [Ending.COMPENSATED]
    assert await swarm.resume(retry=True)

    assert (await swarm.watch_to_end())[0].states == {Ending.COMMITTED: lines}
    assert len(+await captured_by_saga(saga_env.world)) == lines
