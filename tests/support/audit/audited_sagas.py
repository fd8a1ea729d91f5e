"""Sagas with an audit log, and what the log contains about them."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

from temporalio.client import Client

from countermand import SagaState
from countermand.runtime.worker import build_worker
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import AuditEntry
from countermand.saga.audit.log import LOG_FILE, AuditLog
from countermand.saga.audit.receipt_checks import read_leaf
from countermand.saga.model.toolset import tools_of
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.plans import PlansPlugin
from tests.support.sagas.env import DemoEnv


@asynccontextmanager
async def audited_sagas(client: Client, world: WorldUnderTest, folder: Path) -> AsyncGenerator[DemoEnv]:
    """A worker with an audit log in a folder, which contains the log's keys."""
    log = AuditLog.in_folder(folder)
    config = client.config()
    config["plugins"] = [PlansPlugin(tools_of(client), audit=log)]
    env = DemoEnv(client=Client(**config), task_queue=f"audited-{folder.name}", world=world)
    async with providers_at(world.url), build_worker(env.client, task_queue=env.task_queue):
        yield env
    log.close()


def entries_of(folder: Path, saga_id: str) -> list[AuditEntry]:
    with read_log(folder / LOG_FILE) as reader:
        return [entry for leaf in reader.leaves_of(saga_id) for entry in read_leaf(leaf)[1]]


async def in_the_log(folder: Path, saga_id: str, state: SagaState | None = None) -> list[AuditEntry]:
    """Wait until the log contains the saga's close, with this state if one is given."""

    async def logged() -> bool:
        return any(entry.kind == "close" and state in {None, entry.state} for entry in entries_of(folder, saga_id))

    await until(logged)
    return entries_of(folder, saga_id)
