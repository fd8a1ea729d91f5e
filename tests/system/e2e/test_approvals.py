"""Approvals as users see them: at the prompt, from another terminal, and as JSON."""

import json
import uuid
from pathlib import Path

import pytest

from countermand.saga.model.reports import ApprovalRequest
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from tests.support.commands import Commands
from tests.support.sagas.planned_orders import EFFECTS
from tests.system.e2e.orders import ORDER, kinds

ASKING = ("--graph", f"{Path(__file__).with_name('asking.py')}:desk", "--model", "stub")


async def waiting(commands: Commands) -> list[ApprovalRequest]:
    """The complete list. The command exits with 1 if a query has timed out, as on an overloaded machine."""
    requests: list[ApprovalRequest] = []

    async def is_complete() -> bool:
        listed = await commands.run("approvals", "list", "--json")
        requests[:] = map(ApprovalRequest.model_validate, json.loads(listed.out))
        return listed.code == 0

    await until(is_complete)
    return requests


async def test_json_reports_a_waiting_call_and_the_turn_continues_when_another_process_grants_it(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    process = await commands.start("chat", *ASKING, "--yes", "-m", ORDER, "--json")
    assert process.stdout is not None
    announced = await process.stdout.readline()
    await until(lambda: waiting(commands))
    (request,) = await waiting(commands)

    other = await commands.run("approvals", "grant", request.id, "--digest", "sha256:" + "0" * 64)
    granted = await commands.run("approvals", "grant", request.id, "--by", "grace", "--digest", request.digest)
    out, _ = await process.communicate()
    late = await commands.run("approvals", "refuse", request.id)

    waiting_call, turn = map(json.loads, (announced + out).splitlines())
    assert (other.code, "differ from the call" in other.err) == (1, True)
    assert (granted.code, process.returncode, late.code) == (0, 0, 1)
    assert "granted by grace" in late.out
    assert waiting_call["approval"]["id"] == request.id
    assert [one["rule"] for one in turn["verdicts"] if one["verdict"] == "needs_approval"] == ["approval.always"]
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)


async def test_repeating_a_killed_command_finishes_its_order_and_places_no_second_one(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    command = ("chat", *ASKING, "--session", f"killed-{uuid.uuid4().hex[:8]}", "--yes", "-m", ORDER)
    killed = await commands.start(*command)
    await until(lambda: waiting(commands))
    killed.kill()
    await killed.communicate()
    (request,) = await waiting(commands)
    await commands.run("approvals", "grant", request.id)

    repeated = await commands.run(*command)

    assert (repeated.code, "Placed" in repeated.out, "nothing was sent" in repeated.err) == (1, True, True)
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("typed", "code"), [("y", 0), ("n", 3)])
async def test_the_customer_sees_cost_and_undo_and_is_asked(
    commands: Commands, embedded_world: WorldUnderTest, typed: str, code: int
) -> None:
    async with commands.in_terminal("chat", *ASKING, "--yes", "-m", ORDER) as terminal:
        await terminal.shows("It costs 185.00 USD")
        await terminal.shows("Undo: Void the authorization")
        await terminal.shows("Approve?")
        terminal.type(f"{typed}\n")
        assert await terminal.process.wait() == code

    assert kinds(await embedded_world.state()) == (sorted(EFFECTS) if typed == "y" else [])


async def test_an_unknown_approval_is_a_one_line_error(commands: Commands) -> None:
    ran = await commands.run("approvals", "grant", "nobody/t1:3")

    assert ran.code == 1
    assert ran.err.startswith("error: unknown approval 'nobody/t1:3': 'countermand approvals list' shows")


async def test_json_contains_the_agent_of_each_step(commands: Commands, embedded_world: WorldUnderTest) -> None:
    ran = await commands.run("chat", "--yes", "-m", ORDER, "--json")

    agents = [step["agent"] for step in json.loads(ran.out)["saga"]["steps"]]
    assert ran.code == 0
    assert [*dict.fromkeys(agents)] == ["concierge", "billing", "infrastructure", "fulfilment"]
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)
