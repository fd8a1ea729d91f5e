"""Wrapped graphs on a real ``langgraph dev`` with its defaults, driven by its SDK and judged by their provider."""

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest
from langgraph_sdk import get_client
from langgraph_sdk.client import LangGraphClient
from langgraph_sdk.errors import ConflictError
from langgraph_sdk.schema import MultitaskStrategy

from countermand.testing import until
from tests.support.environments import ROOT, Environment, uv
from tests.support.reader import matches
from tests.support.servers.redis_servers import HOST, free_port
from tests.unit.docs.blocks import Block, blocks_of

APP = "tests.system.application.agent_server_app"
APPROVE = {"decisions": [{"type": "approve"}]}
GRAPHS = {"create_agent": f"{APP}:make_agent", "hand_built": f"{APP}:hand_built"}
GUIDE = ROOT / "docs/guides/agent-server.md"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The server's working folder, with the files of the guide."""
    folder = tmp_path_factory.mktemp("agent_server")
    for block in blocks_of(GUIDE):
        if block.file_name:
            (folder / block.file_name).write_text(block.text)
    return folder


@pytest.fixture(scope="module")
def port() -> int:
    return free_port()


@pytest.fixture(scope="module")
async def server(folder: Path, port: int) -> AsyncGenerator[LangGraphClient]:
    environment, log = Environment(folder / "env"), folder / "server.log"
    uv("venv", "--python", sys.executable, environment.folder)
    environment.install("langgraph-cli[inmem]>=0.4", "langgraph-api[inmem]", "--editable", f"{ROOT}[embedded]")
    config = json.loads((folder / "langgraph.json").read_text())
    config["graphs"] |= GRAPHS
    (folder / "langgraph.json").write_text(json.dumps(config))
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            *(environment.folder / "bin" / "langgraph", "dev", "--no-browser", "--no-reload", "--port", str(port)),
            cwd=folder,
            env=environment.variables | {"PYTHONPATH": str(ROOT), "LANGGRAPH_CLI_NO_ANALYTICS": "1"},
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        async with get_client(url=f"http://{HOST}:{port}", api_key=None) as client:

            async def serves_all() -> bool:
                assert process.returncode is None, log.read_text()
                try:
                    return await client.assistants.count() == len(config["graphs"])
                except httpx.TransportError:
                    return False

            await until(serves_all, within=timedelta(minutes=3))
            yield client
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        environment.python("-m", "countermand", "down")
    assert "Blocking call to" not in log.read_text(), log


@dataclass(frozen=True)
class Trip:
    """A thread on the server, and the folder of its bookings."""

    client: LangGraphClient
    graph: str
    thread: str
    folder: Path

    def message(self, calls: str) -> dict[str, Any]:
        return {"messages": [{"role": "user", "content": calls.replace(":", f":{self.folder}/")}]}

    async def say(self, calls: str, **options: Any) -> Any:
        return await self.client.runs.wait(self.thread, self.graph, input=self.message(calls), **options)

    async def messages(self) -> list[Any]:
        state: Any = await self.client.threads.get_state(self.thread)
        return state["values"].get("messages", [])

    async def before(self, message: Any) -> Any:
        """The checkpoint from which the edit and regenerate buttons of ``useStream`` start."""
        state: Any = await self.client.threads.get_state(self.thread)
        while any(known["id"] == message["id"] for known in state["values"].get("messages", ())):
            state = await self.client.threads.get_state(self.thread, state["parent_checkpoint"])
        return state["checkpoint"]

    async def start(self, calls: str, strategy: MultitaskStrategy | None = None) -> str:
        given = self.message(calls)
        run = await self.client.runs.create(self.thread, self.graph, input=given, multitask_strategy=strategy)
        return run["run_id"]

    async def stop_at_gate(self) -> str:
        """Start a run that books a flight, and a hotel once the gate is open."""
        run = await self.start("book:flight wait:gate book:hotel")
        await until(lambda: asyncio.to_thread((self.folder / "gate.reached").exists))
        return run

    def open_gate(self) -> None:
        (self.folder / "gate.open").touch()

    async def status_at_end(self, run: str) -> str:
        await self.client.runs.join(self.thread, run)
        return (await self.client.runs.get(self.thread, run))["status"]

    def files(self, kind: str) -> list[str]:
        return sorted(path.name.partition(".")[0] for path in self.folder.glob(f"*.{kind}"))

    @property
    def booked_and_cancelled(self) -> tuple[list[str], list[str]]:
        return self.files("booked"), self.files("cancelled")


@pytest.fixture(params=GRAPHS)
async def trip(request: pytest.FixtureRequest, server: LangGraphClient, tmp_path: Path) -> Trip:
    return Trip(server, request.param, (await server.threads.create())["thread_id"], tmp_path)


@pytest.mark.gate
async def test_a_run_commits(trip: Trip) -> None:
    state = await trip.say("book:flight book:hotel")

    assert state["messages"][-1]["content"] == "Done."
    assert trip.booked_and_cancelled == (["flight", "hotel"], [])


@pytest.mark.usefixtures("server")
async def test_the_client_of_the_guide_prints_what_the_page_shows(folder: Path, port: int) -> None:
    (session,) = (block for block in blocks_of(GUIDE) if block.kind.startswith("console"))
    (command,) = Block("console", session.text).commands
    _, *arguments = command.line.replace(":2024", f":{port}").split()

    client = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=folder, stdout=subprocess.PIPE)
    printed, _ = await client.communicate()

    assert matches(command.shown, printed.decode()), printed.decode()


async def test_the_client_reads_why_a_run_was_rolled_back(trip: Trip) -> None:
    with pytest.raises(Exception, match=r"SagaRolledBack.*no cars left"):
        await trip.say("book:flight book:car")

    assert trip.booked_and_cancelled == ([], ["flight"])


async def test_a_later_run_knows_that_its_thread_has_read_untrusted_text(trip: Trip) -> None:
    await trip.say("research:news")
    assert (await trip.messages())[-1]["content"] == "Done."

    later = await trip.say("book:yacht")

    assert "__interrupt__" in later
    assert trip.booked_and_cancelled == ([], [])


async def test_an_approval_continues_the_saga_and_counts_once(trip: Trip) -> None:
    (question,) = (await trip.say("book:flight buy:hotel buy:yacht"))["__interrupt__"]
    assert trip.booked_and_cancelled == (["flight"], [])

    for _ in range(2):
        await trip.client.runs.wait(trip.thread, trip.graph, command={"resume": {question["id"]: APPROVE}})

    assert trip.booked_and_cancelled == (["flight", "hotel"], [])


@pytest.mark.sampled(every=2)
async def test_a_new_message_rolls_back_an_interrupted_run_and_is_answered(trip: Trip) -> None:
    assert "__interrupt__" in await trip.say("book:flight buy:hotel")

    await trip.say("book:train")

    assert trip.booked_and_cancelled == (["train"], ["flight"])


async def test_a_cancelled_run_is_rolled_back(trip: Trip) -> None:
    run = await trip.stop_at_gate()

    await trip.client.runs.cancel(trip.thread, run, wait=True)

    await until(lambda: asyncio.to_thread(trip.files, "cancelled"))
    assert trip.booked_and_cancelled == ([], ["flight"])


@pytest.mark.sampled(every=2)
async def test_a_rejected_message_leaves_the_run_alone(trip: Trip) -> None:
    first = await trip.stop_at_gate()

    with pytest.raises(ConflictError):
        await trip.start("book:train", "reject")
    trip.open_gate()

    assert await trip.status_at_end(first) == "success"
    assert trip.booked_and_cancelled == (["flight", "hotel"], [])


@pytest.mark.sampled(every=2)
async def test_an_enqueued_message_has_a_saga_of_its_own(trip: Trip) -> None:
    await trip.stop_at_gate()

    second = await trip.start("book:train book:car", "enqueue")
    trip.open_gate()

    assert await trip.status_at_end(second) == "error"
    assert trip.booked_and_cancelled == (["flight", "hotel"], ["train"])


@pytest.mark.parametrize("strategy", ["interrupt", "rollback"])
async def test_a_message_that_replaces_a_run_rolls_it_back(trip: Trip, strategy: MultitaskStrategy) -> None:
    await trip.stop_at_gate()

    second = await trip.start("book:train", strategy)

    assert await trip.status_at_end(second) == "success"
    await until(lambda: asyncio.to_thread(trip.files, "cancelled"))
    assert trip.booked_and_cancelled == (["train"], ["flight"])


@pytest.mark.sampled(every=2)
async def test_a_redelivered_request_is_run_once_and_a_new_key_runs_again(trip: Trip) -> None:
    config = {"configurable": {"idempotency_key": trip.thread}}
    first, again = [await trip.say("book:flight", config=config) for _ in range(2)]
    assert (again["messages"], trip.booked_and_cancelled) == (first["messages"], (["flight"], []))

    await trip.say("book:flight", config={"configurable": {"idempotency_key": f"{trip.thread}-2"}})

    assert trip.booked_and_cancelled == (["flight", "flight"], [])


async def test_after_random_edits_the_provider_has_exactly_the_branchs_effects(trip: Trip, full: bool) -> None:
    chance = random.Random(trip.graph)  # noqa: S311 - a fixed sequence
    for no in range(60 if full else 8):
        messages = await trip.messages()
        said = [message for message in messages if message["type"] == "human"]
        answers = [message for message in messages if message["type"] == "ai" and not message["additional_kwargs"]]
        calls = chance.choice([f"book:a{no}", f"book:a{no} book:b{no}", f"book:a{no} buy:b{no}", f"book:a{no} !"])
        action = chance.choice(["say", "edit", "regenerate"]) if said and answers else "say"
        start = await trip.before(chance.choice(said if action == "edit" else answers)) if action != "say" else None
        given = None if action == "regenerate" else trip.message(calls)
        state: Any = await trip.client.runs.wait(
            trip.thread, trip.graph, input=given, checkpoint=start, raise_error=False
        )
        if "__interrupt__" in state and chance.random() < 0.5:
            resume = {state["__interrupt__"][0]["id"]: APPROVE}
            await trip.client.runs.wait(trip.thread, trip.graph, command={"resume": resume})

        messages = await trip.messages()
        undone = " ".join(message["content"] for message in messages if message.get("additional_kwargs"))
        results = [m["content"] for m in messages if m["type"] == "tool" and m["content"].endswith(".booked")]
        known = [
            name for name in (Path(result).name.partition(".")[0] for result in results) if f"/{name})" not in undone
        ]
        assert trip.files("booked") == sorted(known), (no, action, calls)
    assert trip.files("cancelled")
