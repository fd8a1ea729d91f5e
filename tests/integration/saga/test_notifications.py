"""Waiting approvals and failing audit appends reach people; ``test_healing`` has rollbacks."""

from datetime import UTC, datetime, timedelta

import pytest

from countermand import FrozenModel, Toolset, irreversible
from countermand.runtime.worker import build_worker
from countermand.saga.audit.entries import RevokeEntry, SagaAuditEntries
from countermand.saga.model.default_timeouts import APPEND, RetryActivityInput
from countermand.saga.model.errors import CountermandError
from countermand.saga.recovery.retry_activity import RetryActivity
from countermand.saga.recovery.stuck import StuckCause, read_backlog, stuck_workflows
from countermand.testing import servers
from countermand.testing.servers import until
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep, PlansPlugin
from tests.support.sagas.env import DemoEnv, SagaEnv
from tests.support.sagas.histories import check_workflows
from tests.support.servers.webhooks import webhook

ENTRIES = SagaAuditEntries(saga_id="order-7", entries=(RevokeEntry(seq=1, time=datetime.now(UTC), actor="user"),))
"""The workers of these tests have no log, so every append fails."""
APPENDING = RetryActivityInput(activity=APPEND, args=(ENTRIES, None))


@irreversible(**RAISES)
async def wire_money() -> FrozenModel:
    """Wire money."""
    return FrozenModel()


async def test_an_approval_and_an_audit_backlog_are_sent() -> None:
    with webhook() as hook:
        plugin = PlansPlugin(Toolset(wire_money), notify=[hook.url], site="https://shop.example/")
        async with servers.temporal_skipping(plugin) as server, build_worker(server.client, task_queue="bank"):
            env = SagaEnv(client=server.client, task_queue="bank", visibility=False)
            saga = await env.start_plan(PlannedStep(tool="wire_money"))
            await until(lambda: hook.has(f"Request {saga.id}:1 expires"))
            assert await hook.has("https://shop.example/approvals")
            await env.client.start_workflow(RetryActivity.run, APPENDING, id=env.new_id(), task_queue="bank")
            await server.sleep(timedelta(minutes=2))
            await until(lambda: hook.has("The audit log can't be written"))
            await check_workflows(env.client, env.started)


async def test_an_append_that_keeps_failing_is_stuck(isolated_env: DemoEnv) -> None:
    client = isolated_env.client
    await client.start_workflow(RetryActivity.run, APPENDING, id="audit/order-7", task_queue=isolated_env.task_queue)

    async def is_reported() -> bool:
        stuck = await stuck_workflows(client, grace_period=timedelta())
        return [workflow.cause for workflow in stuck] == [StuckCause.UNDELIVERED]

    await until(is_reported)
    assert (await read_backlog(client)).audit_appends == 1


def test_an_invalid_url_is_rejected_without_being_shown(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(CountermandError, match="URL 2 of 2 is not valid") as rejected:
        PlansPlugin(Toolset(), notify=["json://localhost", "slak://secret-token"])

    assert "secret" not in f"{rejected.value}{caplog.text}"
