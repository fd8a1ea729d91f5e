"""Every command that reads a ledger loads custom toolsets, and names a tool whose toolset is missing."""

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import SagaState
from countermand.runtime.worker import build_worker
from countermand.saga.history.load import all_steps
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.commands import CommandResult, Commands
from tests.support.plans import PlannedStep
from tests.support.providers import custom_toolset
from tests.support.sagas.env import DemoEnv
from tests.support.servers.namespaces import new_namespace

MISSING = (
    "unknown tool 'spend': load the application that declares it, by COUNTERMAND_APP=<module:attribute>, "
    "for the worker and for this command. If it is loaded, register the tool: pass it to Countermand(...)"
)
NO_SUCH = PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"})


@dataclass(frozen=True)
class Sagas:
    """Sagas that called a tool of the toolset: one committed, one with a residual, one terminated."""

    env: DemoEnv
    folder: Path
    committed: str
    with_residual: str
    terminated: str

    async def run(self, *arguments: str, **environment: str) -> CommandResult:
        """Run a command, by default without the toolset."""
        client = self.env.client
        settings = {
            "COUNTERMAND_TEMPORAL_HOST": client.service_client.config.target_host,
            "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
            "COUNTERMAND_NAMESPACE": client.namespace,
            "COUNTERMAND_TASK_QUEUE": self.env.task_queue,
            "COUNTERMAND_WORLD_URL": self.env.world.url,
            "COUNTERMAND_APP": "",
        }
        return await Commands(self.folder, settings | environment).run(*arguments)


async def pay(env: DemoEnv, account: str, *others: PlannedStep) -> str:
    paying = await env.start_plan(PlannedStep(tool="spend", args={"account": account}), *others)
    return paying.id


@pytest.fixture
async def sagas(temporal_local: Client, world: WorldUnderTest, tmp_path: Path) -> AsyncGenerator[Sagas]:
    custom_toolset.paid_keys.clear()
    custom_toolset.closed_accounts.clear()
    client = await new_namespace(temporal_local, retention=timedelta(days=7))
    await register_search_attributes(client)
    env = DemoEnv(client=client, task_queue=client.namespace, world=world)
    async with providers_at(world.url), build_worker(client, task_queue=env.task_queue):
        committed = await pay(env, "ada")
        custom_toolset.closed_accounts.add("grace")
        with_residual = await pay(env, "grace", NO_SUCH)
        for saga_id in (committed, with_residual):
            await client.get_workflow_handle(saga_id).result()
        custom_toolset.closed_accounts.clear()
        await world.fault("inventory.reserve", "hang")
        await world.fault("inventory.get_quote", "hang")
        terminated = await pay(env, "eve", NO_SUCH)

        async def paid() -> bool:
            return any(step.outcome is CallOutcome.DONE for step in await all_steps(client, terminated))

        await until(paid)
        await client.get_workflow_handle(terminated).terminate("a test")
        await world.clear_faults()
        yield Sagas(env, tmp_path / "state", committed, with_residual, terminated)


async def test_without_the_toolset_each_command_names_the_missing_tool_and_changes_nothing(sagas: Sagas) -> None:
    before = set(custom_toolset.paid_keys)

    for command in (
        ("saga", "revoke", sagas.committed, "--despite-conflicts"),
        ("saga", "revoke", sagas.committed, "--despite-conflicts", "--json"),
        ("saga", "resolve", sagas.with_residual, "1", "--retry"),
        ("saga", "reconcile"),
    ):
        ran = await sagas.run(*command)
        assert (command, ran.code, ran.err) == (command, 1, f"error: {MISSING}\n")
        assert ran.out == ""
    elsewhere = await sagas.run("saga", "reconcile", COUNTERMAND_TASK_QUEUE="another-application")
    assert (elsewhere.code, sagas.env.task_queue in elsewhere.out) == (0, True)
    recovered = await sagas.run("saga", "recover", "--saga", sagas.terminated, "--json")
    assert (recovered.code, "unknown tool 'spend'" in recovered.out) == (1, True)
    assert custom_toolset.paid_keys == before


async def test_with_the_toolset_in_countermand_app_each_command_works(sagas: Sagas) -> None:
    async def run(*command: str) -> CommandResult:
        return await sagas.run(*command, COUNTERMAND_APP="tests.support.application:sagas")

    compared = await run("saga", "reconcile")
    resolved = await run("saga", "resolve", sagas.with_residual, "1", "--retry")
    recovered = await run("saga", "recover", "--saga", sagas.terminated)
    revoked = await run("saga", "revoke", sagas.committed, "--despite-conflicts")

    assert [ran.err for ran in (resolved, recovered, revoked)] == [""] * 3
    assert (resolved.code, recovered.code) == (0, 0)
    assert compared.code in {0, 4}
    assert revoked.out == f"{sagas.committed}: {SagaState.COMPENSATED}\n"
    assert custom_toolset.paid_keys == set()
