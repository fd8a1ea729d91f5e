"""The commands that operators run on a configured server: setup, recover --status, reconcile."""

import json
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from pydantic import JsonValue
from temporalio.client import Client

from countermand.runtime.worker import build_worker
from countermand.saga.model.idempotency_keys import saga_digest
from countermand.saga.recovery.reconcile import ReconciliationReport
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands
from tests.support.keys import call_key
from tests.support.servers.namespaces import new_namespace


async def countermand(client: Client, world: str, *arguments: str) -> tuple[int, str, str]:
    """Run a command against a server; returns its exit code, output and errors."""
    configured = {
        "COUNTERMAND_TEMPORAL_HOST": client.service_client.config.target_host,
        "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
        "COUNTERMAND_NAMESPACE": client.namespace,
        "COUNTERMAND_TASK_QUEUE": client.namespace,
        "COUNTERMAND_WORLD_URL": world,
    }
    with TemporaryDirectory() as folder:
        ran = await Commands(Path(folder) / "state", configured).run(*arguments)
    return ran.code or 0, ran.out, ran.err


def parsed(output: str) -> dict[str, JsonValue]:
    return json.loads(output)


async def test_setup_prepares_a_namespace_and_the_janitor_runs(temporal_local: Client, world: WorldUnderTest) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    code, _, error = await countermand(client, world.url, "saga", "recover", "--status")
    assert (code, error) == (1, "error: the janitor has no schedule: run 'countermand admin setup' to create it\n")

    code, out, _ = await countermand(client, world.url, "admin", "setup", "--json")
    again, out_again, warning = await countermand(client, world.url, "admin", "setup")

    assert (code, again) == (0, 0)
    first = parsed(out)
    assert (first["registered"], first["retention_days"], first["sweep_every_s"]) == (True, 1, 10)
    assert "search attributes already registered" in out_again
    assert "kept for 1 days" in warning

    async with build_worker(client, task_queue=client.namespace):

        async def swept() -> bool:
            janitor = await client.get_schedule_handle("janitor").describe()
            return bool(janitor.info.recent_actions)

        await client.get_schedule_handle("janitor").trigger()
        await until(swept)
        code, out, _ = await countermand(client, world.url, "saga", "recover", "--status", "--json")
    assert (code, parsed(out)["problem"]) == (0, "")

    await client.get_schedule_handle("janitor").pause()
    code, _, error = await countermand(client, world.url, "saga", "recover", "--status")
    assert code == 1
    assert "paused" in error


async def test_setup_of_a_missing_namespace_says_how_to_create_it(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    host = temporal_local.service_client.config.target_host
    absent = await Client.connect(host, namespace="absent")

    code, _, error = await countermand(absent, world.url, "admin", "setup")

    assert code == 1
    assert "has no namespace 'absent': create it" in error
    assert error.count("\n") == 1


async def test_reconcile_lists_an_orphan_and_with_repair_holds_it_for_an_operator(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=7))
    await countermand(client, world.url, "admin", "setup")
    await world.call("inventory.reserve", call_key("nobody", 2), plan="small")

    code, out, _ = await countermand(client, world.url, "saga", "reconcile", "--json")
    repaired, report, _ = await countermand(client, world.url, "saga", "reconcile", "--repair")

    assert (code, repaired) == (4, 4)
    found = parsed(out)
    assert found.pop("repairs") is None
    assert [one.key for one in ReconciliationReport.model_validate(found).findings] == [call_key("nobody", 2)]
    assert f"held for an operator: countermand saga show unknown-{saga_digest('nobody')}" in report
