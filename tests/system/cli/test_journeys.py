"""Chat, batch and replay from the command line to the providers' ledger."""

import asyncio
import json
import signal
import sys
import uuid
from asyncio.subprocess import PIPE, STDOUT
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Settings
from countermand.agents.batch.report import BatchReport
from countermand.agents.chat.served_graph import queue_of_runs
from countermand.agents.chat.serving.graph_host import HostedGraph
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.sagas import local_user
from countermand.runtime.databases import open_checkpoints
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import SHORT_DRAIN, graph_worker, plugin_of, run_workers
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.model.ids import queue_of_batches
from countermand.testing.servers import until
from order_desk.agents import desk
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO, ORDER_DESK
from tests.support.commands import Commands
from tests.support.sagas.planned_orders import EFFECTS
from tests.support.servers.redis_servers import RedisServer, valkey_program

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"


@pytest.fixture
async def commands(temporal_local: Client, providers: WorldUnderTest, tmp_path: Path) -> AsyncGenerator[Commands]:
    """Commands whose workers run in this process, which has already imported them."""
    state, queue = tmp_path / "state", f"journey-{uuid.uuid4().hex[:12]}"
    create_development_key(state)
    with (
        RedisServer(valkey_program(), tmp_path) as valkey,
        closing(AuditLog.in_folder(state)) as log,
        closing(open_checkpoints(Settings(state_folder=state))) as threads,
    ):
        async with RedisConnection(valkey.url) as redis:
            config = temporal_local.config()
            config["plugins"] = [
                CountermandPlugin(
                    DEMO, cache=ContextCache(redis), feed=SessionFeed(redis), audit=log, checkpointer=threads
                )
            ]
            variables = {
                "COUNTERMAND_TEMPORAL_HOST": temporal_local.service_client.config.target_host,
                "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS": "true",
                "COUNTERMAND_NAMESPACE": temporal_local.namespace,
                "COUNTERMAND_TASK_QUEUE": queue,
                "COUNTERMAND_REDIS_URL": valkey.url,
                "COUNTERMAND_WORLD_URL": providers.url,
            }
            client = Client(**config)
            plugin_of(client).graphs.add(ORDER_DESK.graph_name, HostedGraph(desk))
            chats, batches = (
                graph_worker(client, queue_of_runs(turns, ORDER_DESK.graph_name), deployment=None, drain=SHORT_DRAIN)
                for turns in (queue, queue_of_batches(queue))
            )
            async with run_workers(client, task_queue=queue), chats, batches:
                yield Commands(state, variables)


async def test_a_chat_places_an_order_that_is_shown_and_audited(commands: Commands, world: WorldUnderTest) -> None:
    chat = await commands.run("chat", "--json", "-m", ORDER, "-m", "yes")

    assert (chat.code, chat.err) == (0, "")
    assert sorted(effect.kind for effect in await world.active_effects()) == sorted(EFFECTS)
    saga_id = json.loads(chat.out.splitlines()[-1])["saga"]["id"]
    assert "capture_payment" in (await commands.run("saga", "show", saga_id, "--json")).out

    async def audited() -> bool:
        return "capture_payment" in (await commands.run("audit", "show", saga_id, "--json")).out

    await until(audited)
    # The sagas of other tests are in the same namespace, but not in this log.
    assert (await commands.run("audit", "verify", "--no-against-temporal")).code == 0


async def test_a_failed_order_is_undone(commands: Commands, world: WorldUnderTest) -> None:
    await world.fault("cloud.create_cluster", "decline")

    chat = await commands.run("chat", "--json", "--yes", "-m", ORDER)

    assert chat.code == 3, chat
    assert await world.operations() == ["inventory.reserve", "payments.authorize", "payments.void", "inventory.release"]


async def test_a_batch_charges_only_its_committed_lines(commands: Commands, world: WorldUnderTest) -> None:
    lines = [json.dumps({"id": card, "text": f"{ORDER}, card tok_{card}"}) for card in ("visa", "decline")]

    batch = await commands.run("batch", "run", "-", "--batch", "cards", piped="\n".join(lines))
    report = BatchReport.model_validate_json((await commands.run("batch", "report", "cards")).out)

    assert batch.code == 3
    assert [line.state for line in report.lines] == ["committed", "compensated"]
    captured = [entry.amount for entry in await world.ledger() if entry.operation == "payments.capture"]
    assert captured == [report.total.taken["usd"]] == [18_500]


async def test_the_summary_of_a_batch_names_its_causes(commands: Commands, world: WorldUnderTest) -> None:
    await world.fault("cloud.create_cluster", "decline")
    cards = {"a": "decline", "b": "visa", "c": "visa"}
    lines = [json.dumps({"id": name, "text": f"{ORDER}, card tok_{card}"}) for name, card in cards.items()]

    ran = await commands.run("batch", "run", "-", "--batch", "causes", piped="\n".join(lines))
    again = await commands.run("batch", "run", "-", "--batch", "causes", "--json", piped="\n".join(lines))
    (newest,) = json.loads((await commands.run("batch", "list", "--limit", "1", "--json")).out)
    assert (newest["status"]["id"], newest["user"]) == ("causes", local_user())
    status = await commands.run("batch", "status", "causes")
    as_json = await commands.run("batch", "status", "causes", "--json")

    summary, first, second = ran.err.splitlines()[-3:]
    assert "3 compensated" in summary
    assert first.startswith("  2 lines failed at provision_cluster: ")
    assert second.startswith("  1 line failed at authorize_payment: ")
    assert "The card was declined" in second
    assert status.out.splitlines() == [summary, first, second]
    failures = json.loads(again.out.splitlines()[-1])["failures"]
    assert [(one["tool"], one["lines"]) for one in failures] == [("provision_cluster", 2), ("authorize_payment", 1)]
    assert json.loads(as_json.out)["failures"] == failures


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM, None])
async def test_a_fault_ends_with_its_chat(
    commands: Commands, world: WorldUnderTest, end: signal.Signals | None
) -> None:
    others = await world.fault("mail.send", "http_503")
    chat = await commands.start_reading("chat")
    assert chat.stdin is not None
    assert chat.stderr is not None
    chat.stdin.write(b"/fault dns\n")
    await chat.stderr.readuntil(b"Faults on: dns")
    assert len(await world.faults()) == 2

    if end:
        chat.send_signal(end)
        await chat.wait()
    chat.stdin.close()
    await chat.communicate()

    async def ended() -> bool:
        return await world.faults() == [others]

    await until(ended)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("typed", "shown", "code"),
    [
        (f"/fault card\n{ORDER}\nyes\n", "was not completed", 0),
        (f"{ORDER}\n", "Say yes to place the order", 0),
        ("/fault moon\n", "Error 1", 2),
        (f"{ORDER}\n/quit\n/fault moon\n", "Say yes to place the order", 0),
    ],
    ids=["rollback", "quote", "error", "quit"],
)
@pytest.mark.usefixtures("world")
async def test_make_chat_fails_only_for_errors(commands: Commands, typed: str, shown: str, code: int) -> None:
    # Without RUN, make installs nothing.
    make = ["make", "-C", str(Path(__file__).parents[3]), "chat", "RUN=", f"BIN={Path(sys.executable).parent}"]
    process = await asyncio.create_subprocess_exec(
        *make, stdin=PIPE, stdout=PIPE, stderr=STDOUT, env=commands.variables()
    )
    output, _ = await process.communicate(typed.encode())

    assert (process.returncode, shown in output.decode()) == (code, True), output
