"""``countermand chat`` as a user calls it: an order commits, or is undone completely."""

import asyncio
import json
import os
import signal
import uuid
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import httpx2
import pytest

from countermand import SagaState
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.models.scripted import RawCall, ScriptCall, ScriptStep
from countermand.cli import main
from countermand.runtime.client import connect
from countermand.settings import Settings
from countermand.testing.servers import until
from order_desk.testing import WorldUnderTest
from order_desk.world.control import State
from tests.support.commands import CommandResult, Commands, Running
from tests.support.sagas.planned_orders import EFFECTS
from tests.system.e2e.orders import ORDER, kinds


def turn_of(ran: CommandResult) -> TurnResult:
    """The only turn in the output of a command with ``--json``."""
    (line,) = ran.out.splitlines()
    fields = json.loads(line)
    text, ending = fields.pop("text"), fields.pop("ending")
    restored = {"no_effect": ending == TurnOutcome.NO_EFFECT, "messages": [{"type": "ai", "content": text}]}
    return TurnResult.model_validate({**fields, **restored})


async def order(commands: Commands, *more: str) -> CommandResult:
    return await commands.run("chat", "--yes", "-m", ORDER, "--json", *more)


def stock(state: State) -> int:
    return next(plan.stock for plan in state.inventory.plans if plan.plan == "medium")


async def test_an_order_commits_with_all_its_effects(commands: Commands, embedded_world: WorldUnderTest) -> None:
    before = stock(await embedded_world.state())

    ran = await order(commands)
    state = State.model_validate_json((await commands.run("world", "state", "--json")).out)

    turn = turn_of(ran)
    assert (ran.code, ran.err, turn.ending) == (0, "", TurnOutcome.COMMITTED)
    assert [payment.amount_captured for payment in state.payments.payments] == [18500]
    assert kinds(state) == sorted(EFFECTS)
    assert before - stock(state) == 1
    shown = await commands.run("saga", "show", turn.saga.id, "--json")
    assert shown.code == 0
    assert f'"id": "{turn.saga.id}"' in shown.out
    assert turn.saga.id in (await commands.run("saga", "list", "--state", "committed", "--limit", "1")).out


async def test_after_a_provider_failure_all_steps_are_undone_in_reverse_order(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    down_for_an_hour = ("--operation", "dns.register", "--kind", "http_503", "--retry-after", "3600")
    broken = await commands.run("world", "fault", "add", *down_for_an_hour)

    ran = await order(commands)

    turn = turn_of(ran)
    assert (broken.code, ran.code, turn.saga.state) == (0, 3, SagaState.COMPENSATED)
    assert await embedded_world.active_effects() == []
    undone = [step.undo_no for step in turn.saga.steps if step.undo_no]
    assert undone == sorted(undone, reverse=True)
    assert len(undone) >= 5
    assert turn.saga.cause is not None
    assert turn.saga.steps[(turn.saga.cause.step_no or 0) - 1].tool == "register_domain_route"


async def test_an_impossible_order_is_explained_and_has_no_effect(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    """One command sends all messages, each as a separate turn."""
    wrong = {
        "a huge environment in eu-west for ada@example.com at ada.example.dev": "huge",
        "a small environment in region mars-north for ada@example.com at ada.example.dev": "mars-north",
        "0 small environments in eu-west for ada@example.com at ada.example.dev": "quantity 0",
        "-1 small environments in eu-west for ada@example.com at ada.example.dev": "quantity -1",
        "1000000000 small environments in eu-west for ada@example.com at ada.example.dev": "quantity 1000000000",
        "10^9 small environments in eu-west for ada@example.com at ada.example.dev": "quantity 1000000000",
        "a small environment in eu-west for adaexample at ada.example.dev": "adaexample",
        "a small environment in eu-west for ada@example.com, host name ada_.example": "hostname",
    }

    ran = await commands.run("chat", "--yes", "--json", *(word for text in wrong for word in ("-m", text)))

    turns = [turn_of(CommandResult(0, line, "")) for line in ran.out.splitlines()]
    assert (ran.code, ran.err) == (5, "")
    for turn, named in zip(turns, wrong.values(), strict=True):
        assert named in turn.text
    assert await embedded_world.ledger() == []


async def test_a_models_invalid_calls_are_refused_and_have_no_effect(
    commands: Commands, embedded_world: WorldUnderTest, script: Callable[..., str]
) -> None:
    model = script(
        ScriptStep(calls=(ScriptCall(tool="launch_rocket"),)),
        ScriptStep(raw_calls=(RawCall(tool="quote_order", args='{"plan": "sm'),)),
        ScriptStep(calls=(ScriptCall(tool="reserve_stock"),)),
        ScriptStep(calls=(ScriptCall(tool="reserve_stock", args={"quote_id": [1]}),)),
        ScriptStep(say="I give up."),
    )

    ran = await order(commands, "--model", model)

    turn = turn_of(ran)
    assert (ran.code, turn.ending, turn.text, turn.saga.steps) == (3, TurnOutcome.COMPENSATED, "I give up.", ())
    assert await embedded_world.ledger() == []


@pytest.mark.usefixtures("embedded_world")
async def test_refused_calls_are_shown_with_their_reason(commands: Commands, script: Callable[..., str]) -> None:
    invalid = ScriptCall(tool="schedule_backups", args={"cluster_id": [1], "frequency": "daily"})
    model = script(ScriptStep(calls=(invalid,)), ScriptStep(say="I give up."))

    ran = await commands.run("chat", "--model", model, "-m", ORDER)

    assert (ran.code, ran.out) == (3, "I give up.\n")
    assert (
        ran.err == "cause: schedule_backups: not run: invalid arguments: cluster_id: Input should be a valid string\n"
    )


async def test_a_toolset_is_no_application(tmp_path: Path) -> None:
    commands = Commands(tmp_path / "state", {"COUNTERMAND_APP": "order_desk.toolset:DEMO"})

    ran = await commands.run("chat", "-m", "hello")

    assert (ran.code, ran.out) == (2, "")
    assert ran.err == "error: order_desk.toolset:DEMO is neither a graph, nor a function that returns or yields one\n"
    assert not commands.folder.exists()


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("--session", "a/b"), "--session 'a/b': use 1 to 64 letters"),
        (("--session", "a" * 10_240), f"--session '{'a' * 79}: use 1 to 64 letters"),
        (("--session", "a\n"), r"--session 'a\n': use 1 to 64 letters"),
        (("--session", ""), "--session '': use 1 to 64 letters"),
        (("-m", ""), "-m 2: a message must have 1 to "),
        (("-m", "a" * (MAX_TEXT + 1)), "-m 2: a message must have 1 to "),
        (("--model", "gpt"), "--model: 'gpt' is not a model's name"),
        (("--model", "stub:rude"), "--model: unknown stub persona 'rude'"),
        (("--model", "script:/no/such"), "--model: script '/no/such' does not exist"),
    ],
)
def test_invalid_arguments_are_one_line_errors_before_anything_is_started(
    capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], problem: str
) -> None:
    assert main.run(["chat", "-m", "hello", *arguments]) == 2

    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.startswith(f"error: {problem}")
    assert printed.err.count("\n") == 1


async def test_another_command_can_continue_a_conversation_until_it_is_closed(
    commands: Commands, running: Running, embedded_world: WorldUnderTest
) -> None:
    session = f"two-commands-{uuid.uuid4().hex[:8]}"

    quoted = await commands.run("chat", "--session", session, "-m", ORDER)
    before = await embedded_world.active_effects()
    # An existing session does not need the default model.
    without_model = replace(commands, environment={"COUNTERMAND_MODEL": "gpt"})
    placed = await without_model.run("chat", "--session", session, "-m", "yes")
    client = await connect(running.endpoints, settings=Settings(state_folder=commands.folder))
    await client.get_workflow_handle(session).signal(ChatSession.close)
    await client.get_workflow_handle(session).result()
    closed = await commands.run("chat", "--session", session, "-m", "hello")

    assert (quoted.code, quoted.err, before) == (5, "", [])
    assert "Total: 185.00 USD" in quoted.out
    assert (placed.code, placed.err) == (0, "")
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)
    assert (closed.code, closed.out) == (1, "")
    assert closed.err == f"error: session '{session}' is closed: choose another --session\n"


async def test_ctrl_c_undoes_the_turn_and_keeps_the_conversation_open(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=8, times=1)

    async with commands.in_terminal("chat", "--yes") as terminal:
        await terminal.shows("you> ")
        terminal.type(ORDER + "\n")
        await until(lambda: embedded_world.fired(slow))
        terminal.type("\x03")
        await terminal.shows("Stopping this turn")
        await terminal.shows("Your request was not completed: it was stopped")
        in_effect = await embedded_world.active_effects()
        await terminal.shows("you> ")
        terminal.type("half a line\x03")
        await terminal.shows("you> ")
        terminal.type("hello\n")
        await terminal.shows("stub model")
        await terminal.shows("you> ")
        terminal.type("\x04")
        await terminal.shows("Continue with: countermand chat --session chat-")
        assert await terminal.process.wait() == 0

    assert in_effect == []


async def test_ctrl_c_in_a_script_undoes_the_turn_sends_no_further_message_and_exits_with_130(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=8, times=1)
    process = await commands.start("chat", "--yes", "-m", ORDER, "-m", ORDER, "--json")
    await until(lambda: embedded_world.fired(slow))

    process.send_signal(signal.SIGINT)
    out, _ = await process.communicate()

    turn = turn_of(CommandResult(process.returncode, out.decode(), ""))
    assert process.returncode == 130
    assert (turn.saga.state, turn.saga.cancelled) == (SagaState.COMPENSATED, True)
    assert await embedded_world.active_effects() == []


async def test_an_order_commits_although_its_worker_is_killed_between_two_steps(
    commands: Commands, running: Running, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=3, times=1)
    process = await commands.start("chat", "--yes", "-m", ORDER, "--json")
    await until(lambda: embedded_world.fired(slow))

    os.kill(running.server("--queues chats"), signal.SIGKILL)
    out, _ = await process.communicate()

    turn = turn_of(CommandResult(process.returncode, out.decode(), ""))
    assert (process.returncode, turn.saga.state) == (0, SagaState.COMMITTED)
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)
    done = await embedded_world.operations()
    assert (done.count("payments.capture"), done.count("cloud.create_cluster")) == (1, 1)


async def test_undo_takes_back_the_last_order_after_a_preview(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    ran = await commands.run("chat", "--yes", "-m", ORDER, "-m", "/undo")

    assert '"confirmation e-mail" can\'t be undone' in ran.out
    assert "Your last request is undone, except for what can't be: confirmation e-mail. You get" in ran.out
    assert {effect.provider for effect in await embedded_world.active_effects()} == {"mail"}


async def test_only_the_user_of_a_chat_continues_it_and_undoes_its_order(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    chat_as = ("chat", "--yes", "--session", uuid.uuid4().hex, "--user")
    await commands.run(*chat_as, "ada", "-m", ORDER)

    bobs = await commands.run(*chat_as, "bob", "-m", "/undo", "-m", ORDER)
    assert "belongs to another user" in bobs.err
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)

    await commands.run(*chat_as, "ada", "-m", "/undo")
    assert kinds(await embedded_world.state()) == ["message"]


@pytest.mark.usefixtures("running")
async def test_undo_without_an_order_says_so(commands: Commands) -> None:
    ran = await commands.run("chat", "-m", "/undo")

    assert (ran.code, ran.out, ran.err) == (5, "", "You have no order to undo in this conversation.\n")


async def test_a_chat_cannot_act_for_another_user_under_four_eyes(tmp_path: Path) -> None:
    (tmp_path / "strict.py").write_text(
        "from countermand import Policy\n"
        "from order_desk.agents import graph, sagas\n"
        "agent = sagas.wrap(graph.compile(), policy=Policy(four_eyes=True))\n"
    )
    with_app = Commands(tmp_path / "state", {"PYTHONPATH": str(tmp_path)})

    ran = await with_app.run("chat", "--graph", "strict:agent", "--user", "ada", "-m", ORDER)

    assert ran.code == 2
    assert "--user: the graph's policy has four_eyes" in ran.err


@pytest.mark.parametrize(("fault", "worker_survives"), [("lost", True), ("kill", False)])
async def test_an_order_finishes_with_one_charge_after_a_fault_of_the_demo(
    commands: Commands, running: Running, embedded_world: WorldUnderTest, fault: str, *, worker_survives: bool
) -> None:
    worker = running.server("--queues chats")

    ran = await commands.run("chat", "--yes", "-m", f"/fault {fault}", "-m", ORDER, "-m", "/fault")

    assert ran.code == 0, ran
    assert f"Faults on: {fault} (1 call hit)" in ran.err
    assert (worker in running.servers()) is worker_survives
    assert kinds(await embedded_world.state()) == sorted(EFFECTS)
    assert (await embedded_world.operations()).count("payments.capture") == 1


@pytest.mark.parametrize(("fault", "balancers"), [("dns", 2), ("cloud", 0)])
async def test_the_demos_rollback_is_told_in_a_customers_words(
    commands: Commands, embedded_world: WorldUnderTest, fault: str, balancers: int
) -> None:
    ran = await commands.run("chat", "--yes", "-m", f"/fault {fault}", "-m", ORDER)

    assert f"Undone: 1 x medium environment; hold on your card; servers{'; load balancer' * balancers}." in ran.out
    assert "waits for its provider" not in ran.err
    assert await embedded_world.active_effects() == []


async def test_a_process_outside_the_embedded_servers_is_not_killed(embedded_world: WorldUnderTest) -> None:
    await embedded_world.fault("payments.capture", "kill")
    outsider = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    headers = {"Idempotency-Key": "key", "Process-Id": str(outsider.pid)}

    async with httpx2.AsyncClient(base_url=embedded_world.url, headers=headers) as http:
        with pytest.raises(httpx2.TransportError):
            await http.post("/payments/capture", json={"payment_id": "pay_1"})

    outsider.terminate()
    assert await outsider.wait() == -signal.SIGTERM
