"""Sagas that wait, as in ``make chat-real``, while every process is killed and Redis loses everything."""

import asyncio
import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import httpx2
from temporalio.client import Client

from countermand.saga.model.reports import PendingStep
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands
from tests.support.own_graphs import settings_for
from tests.system.cli.trip_files import booked

ORDER = "a small environment in eu-west for ada@example.com at {}.example.dev, pay with pm_card_threeDSecure2Required"


async def _challenge(commands: Commands, session: str) -> PendingStep:
    order = ("--yes", "--json", "-m", ORDER.format(session))
    chat = await commands.start("chat", "--session", session, *order)
    assert chat.stdout is not None
    line = await chat.stdout.readline()
    chat.kill()
    _, problem = await chat.communicate()
    assert line.startswith(b'{"pending"'), (line, problem)
    return PendingStep.model_validate(json.loads(line)["pending"])


def _kill(*pids: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


async def test_challenges_and_an_open_trip_survive_the_loss_of_all_processes(tmp_path: Path) -> None:
    tools = {
        "COUNTERMAND_APP": "order_desk.agent_simulated:desk",
        "PYTHONPATH": str(Path(__file__).parents[3]),
    }
    commands = Commands(tmp_path / "state", {**tools, "TRIP_FOLDER": str(tmp_path)})
    trip = ("chat", "--graph", "tests.system.cli.trip_files:travel_desk", "--session", "trip", "-m")
    impatient = Commands(tmp_path / "state", {**tools, "TRIP_FOLDER": str(tmp_path), "STRIPE_CHALLENGE_MINUTES": "0.1"})
    async with impatient.up() as running:
        abandoned = await _challenge(impatient, "abandon")
        _kill(running.answer.pid, *running.servers())
    async with commands.up() as running:
        challenges = {answer: await _challenge(commands, answer) for answer in ("approve", "decline")}
        assert (await commands.run(*trip, "book:flight", "-m", "book:hotel")).code == 7
        _kill(running.answer.pid, *running.servers())
    assert booked(tmp_path) == ["flight", "hotel"]

    async with commands.up() as running, httpx2.AsyncClient() as browser:
        # The simulator has another port now, which a saga shows after its next check.
        port = httpx2.URL(running.endpoints.world_url).port
        for answer, challenge in challenges.items():
            page = httpx2.URL(challenge.url or "").copy_with(port=port)
            (await browser.post(page, data={"answer": answer})).raise_for_status()
        assert (await commands.run("saga", "complete", challenges["decline"].key, "changed")).code == 0
        no_car = await commands.run(*trip, "book:car")
        assert (no_car.code, booked(tmp_path)) == (3, []), no_car

        for answer, state in (("approve", "committed"), ("decline", "compensated"), ("abandon", "compensated")):
            # The next message is answered when the order's turn has ended.
            await commands.run("chat", "--session", answer, "-m", "hello")
            assert json.loads((await commands.run("saga", "show", f"{answer}/t1", "--json")).out)["state"] == state
        # Too late: it must not place a hold.
        await browser.post(httpx2.URL(abandoned.url or "").copy_with(port=port), data={"answer": "approve"})
        for check in (("audit", "verify"), ("saga", "reconcile")):
            assert (checked := await commands.run(*check)).code == 0, checked
        effects = await WorldUnderTest(running.endpoints.world_url).active_effects()
    assert sorted(effect.kind for effect in effects if effect.provider in {"stripe", "ec2", "smtp"}) == [
        "charge",
        "instance",
        "message",
    ]


async def test_each_message_of_an_own_agent_can_have_its_own_process(temporal_local: Client, tmp_path: Path) -> None:
    environment = os.environ | settings_for(temporal_local, tmp_path).environment | {"TRIP_FOLDER": str(tmp_path)}
    for what, left in (("flight", ["flight"]), ("hotel", ["flight", "hotel"]), ("car", [])):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.system.cli.trip_files", what, env=environment, cwd=Path(__file__).parents[3]
        )
        assert (await process.wait(), booked(tmp_path)) == (-signal.SIGKILL, left)
