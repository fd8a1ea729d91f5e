"""``countermand up`` and ``down``: one set of servers per state folder."""

import asyncio
import os
import signal
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

import httpx2
import pytest
from redis.asyncio import Redis
from temporalio.api.enums.v1 import IndexedValueType
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.api.workflowservice.v1 import DescribeNamespaceRequest
from temporalio.client import Client

from countermand.runtime.embedded.endpoints import SupervisorReply, supervisor_pid
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands, Running, alive


async def test_a_second_up_finds_the_first(shared: Commands, running: Running) -> None:
    second = await shared.run("up", "--json")

    assert second.code == 0
    assert SupervisorReply.model_validate_json(second.out) == running.answer
    again = await shared.run("up")
    assert f"supervised by process {running.process.pid}" in again.out
    assert running.endpoints.temporal_ui is not None
    assert running.endpoints.temporal_ui in again.out
    assert "http://127.0.0.1:8720  served by 'countermand web'" in again.out


async def test_doctor_shows_the_programs_that_run(shared: Commands, running: Running) -> None:
    ran = await shared.run("doctor", "--json")

    for server in ("start-dev", f"127.0.0.1:{urlsplit(running.endpoints.redis_url).port}"):
        program = running.servers()[running.server(server)].split()[0]
        assert f"{program} (server " in ran.out


async def test_every_server_responds(running: Running) -> None:
    endpoints = running.endpoints
    assert endpoints.temporal_ui is not None

    async with httpx2.AsyncClient() as http, Redis.from_url(endpoints.redis_url) as redis:
        assert (await http.get(f"{endpoints.world_url}/healthz")).is_success
        assert (await http.get(endpoints.temporal_ui, follow_redirects=True)).is_success
        assert await redis.ping()


async def test_the_namespace_keeps_histories_for_seven_days_and_has_the_search_attribute(running: Running) -> None:
    client = await _client(running)

    described = await client.workflow_service.describe_namespace(DescribeNamespaceRequest(namespace=client.namespace))
    assert described.config.workflow_execution_retention_ttl.ToTimedelta() == timedelta(days=7)
    attributes = await client.operator_service.list_search_attributes(
        ListSearchAttributesRequest(namespace=client.namespace)
    )
    assert attributes.custom_attributes["SagaState"] == IndexedValueType.INDEXED_VALUE_TYPE_KEYWORD


async def test_every_server_listens_only_on_127_0_0_1(running: Running) -> None:
    endpoints = running.endpoints
    assert endpoints.temporal_ui is not None

    for address in (endpoints.temporal_host, endpoints.temporal_ui, endpoints.redis_url, endpoints.world_url):
        port = urlsplit(address if "//" in address else f"//{address}").port
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.2", port)


async def test_the_batches_worker_has_a_lower_priority(running: Running) -> None:
    chats, batches = (running.server(f"--queues {queues}") for queues in ("chats", "batches"))

    assert os.getpriority(os.PRIO_PROCESS, batches) > os.getpriority(os.PRIO_PROCESS, chats)


@pytest.mark.gate
async def test_a_killed_temporal_comes_back_at_its_address_with_all_it_knew(running: Running) -> None:
    client = await _client(running)
    await client.start_workflow("ApplicationSaga", id="kept", task_queue="nobody")
    os.kill(running.server("start-dev"), signal.SIGKILL)

    async def knows_it_again() -> bool:
        try:
            return (await (await _client(running)).get_workflow_handle("kept").describe()).id == "kept"
        except RuntimeError:
            return False

    await until(knows_it_again)


async def test_the_servers_outlive_the_folder_in_which_they_were_started(commands: Commands, tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    in_project = Commands(project / "unused", {"COUNTERMAND_STATE_FOLDER": str(commands.folder)})
    order = "a small environment in eu-west for ada@example.com at {}.example.dev"

    async with in_project.up() as running:
        project.rmdir()
        before_restart = await commands.run("chat", "--yes", "-m", order.format("ada"))
        os.kill(running.server("--queues chats"), signal.SIGKILL)
        after_restart = await commands.run("chat", "--yes", "-m", order.format("grace"))
        operations = await WorldUnderTest(running.endpoints.world_url).operations()

    assert (before_restart.code, after_restart.code) == (0, 0)
    assert operations.count("payments.capture") == 2


async def test_a_killed_supervisors_servers_stop_and_the_next_ones_keep_the_data(
    commands: Commands,
) -> None:
    commands.folder.mkdir()
    for left_over in ("supervisor.sock", "supervisor.lock"):
        (commands.folder / left_over).write_text("nonsense")

    async with commands.up() as first:
        servers = first.servers()
        assert len(servers) == 6
        await (await _client(first)).start_workflow("ApplicationSaga", id="kept", task_queue="nobody")
        fault = await WorldUnderTest(first.endpoints.world_url).fault("dns.register", "http_503", retry_after_s=3600)
        first.process.kill()

        # It opens the databases only after the last server has closed them.
        async with commands.up() as second:
            assert alive(servers) == {}
            assert (await (await _client(second)).get_workflow_handle("kept").describe()).id == "kept"
            async with httpx2.AsyncClient(base_url=second.endpoints.world_url) as world:
                assert [one["id"] for one in (await world.get("/faults")).json()] == [fault.id]

            servers = second.servers()
            down = await commands.run("down", "--json")
            assert down.out == f'{{"stopped": {second.process.pid}}}\n'
            assert alive(servers) == {}
            assert await second.process.wait() == 0


async def test_ephemeral_servers_leave_nothing(commands: Commands, tmp_path_factory: pytest.TempPathFactory) -> None:
    temporary = tmp_path_factory.mktemp("e")
    elsewhere = replace(commands, environment={"TMPDIR": str(temporary)})

    async with elsewhere.up("--ephemeral") as servers:
        assert Path(servers.answer.logs).is_relative_to(temporary)

    assert list(temporary.iterdir()) == []
    assert not commands.folder.exists()


async def test_down_reports_that_no_servers_were_running(commands: Commands) -> None:
    ran = await commands.run("down")

    assert (ran.code, ran.out) == (0, "No servers were running.\n")
    assert supervisor_pid(commands.folder) is None


async def _client(running: Running) -> Client:
    return await Client.connect(running.endpoints.temporal_host, namespace=running.endpoints.namespace)
