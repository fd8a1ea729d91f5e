"""A stopped command exits with the documented code and without a traceback, and its order is undone or completed."""

import asyncio
import json
import os
import pty
import signal
import uuid
from asyncio.subprocess import PIPE
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from countermand.testing.servers import DEADLINE, until
from order_desk.testing import WorldUnderTest
from tests.support.commands import CommandResult, Commands, Process, Running
from tests.support.sagas.planned_orders import EFFECTS

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
NOISE = ("Traceback", "never retrieved", "never awaited", "was destroyed", "Exception ignored", "CancelledError")
BUNDLE = Path(__file__).parents[3] / "examples" / "order.json"


def clean(ran: CommandResult) -> bool:
    return not any(noise in ran.err + ran.out for noise in NOISE)


async def ended(process: Process) -> CommandResult:
    out, err = await asyncio.wait_for(process.communicate(), DEADLINE)
    return CommandResult(process.returncode, out.decode(), err.decode())


async def wait_for_line(process: Process, text: bytes) -> bytes:
    """Wait until a line of standard output has the text."""
    assert process.stdout is not None
    while line := await process.stdout.readline():
        if text in line:
            return line
    raise AssertionError(f"it ended without printing {text!r}: {await ended(process)}")


@pytest.mark.parametrize("imported", ["cyclopts", "temporalio.client"])
async def test_ctrl_c_during_imports_exits_cleanly(commands: Commands, imported: str) -> None:
    verbose = replace(commands, cold=True, environment={"PYTHONVERBOSE": "1"})
    process = await verbose.start("saga", "list")
    assert process.stderr is not None
    while f"import '{imported}'".encode() not in (line := await process.stderr.readline()):
        assert line

    process.send_signal(signal.SIGINT)

    ran = await ended(process)
    assert (ran.code, ran.out, clean(ran)) == (130, "", True)


@pytest.mark.gate
async def test_sigterm_undoes_the_current_order(commands: Commands, embedded_world: WorldUnderTest) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=8, times=1)
    process = await commands.start("chat", "--yes", "-m", ORDER, "-m", ORDER)
    await until(lambda: embedded_world.fired(slow))

    process.send_signal(signal.SIGTERM)

    ran = await ended(process)
    assert (ran.code, clean(ran)) == (143, True), ran
    assert "Stopping this turn" in ran.err
    assert ran.out.startswith("Your request was not completed: it was stopped")
    assert await embedded_world.active_effects() == []


async def test_sigterm_ends_a_chat_whose_message_no_worker_received(commands: Commands, running: Running) -> None:
    unserved = {"COUNTERMAND_TEMPORAL_HOST": running.endpoints.temporal_host, "COUNTERMAND_TASK_QUEUE": "unserved"}
    process = await replace(commands, environment=unserved).start("chat", "--yes", "-m", ORDER)
    assert process.stderr is not None
    while b"No worker has responded" not in (line := await process.stderr.readline()):
        assert line

    process.send_signal(signal.SIGTERM)

    ran = await ended(process)
    assert (ran.code, ran.out, clean(ran)) == (143, "", True), ran


async def test_a_second_signal_exits_immediately_and_the_order_is_still_undone(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=8, times=1)
    await embedded_world.fault("payments.void", "slow", delay_s=2)
    process = await commands.start("chat", "--yes", "-m", ORDER)
    await until(lambda: embedded_world.fired(slow))
    process.send_signal(signal.SIGINT)
    assert process.stderr is not None
    assert b"Stopping this turn" in await process.stderr.readline()

    process.send_signal(signal.SIGINT)

    ran = await ended(process)
    assert (ran.code, ran.out, clean(ran)) == (130, "", True), ran

    async def undone() -> bool:
        return not await embedded_world.active_effects()

    await until(undone)


async def test_closing_the_terminal_undoes_the_current_order(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=8, times=1)
    process, end = in_a_terminal(commands, "chat", "--yes", "-m", ORDER)
    await until(lambda: embedded_world.fired(slow))

    os.close(end)

    assert await exit_code_of(process) == 129
    assert await embedded_world.active_effects() == []
    assert "payments.authorize" in await embedded_world.operations()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("thread", [-1, 0], ids=["another thread", "main thread"])
async def test_sigterm_at_the_prompt_exits(commands: Commands, running: Running, thread: int) -> None:
    """A signal to another thread does not interrupt the wait for a key, like one that arrives just before it."""
    assert running.endpoints
    process, end = in_a_terminal(commands, "chat")
    shown = b""
    while b"you> " not in shown:
        shown += await asyncio.to_thread(os.read, end, 1024)

    os.kill(threads_of(process)[thread], signal.SIGTERM)

    assert await exit_code_of(process) == 143
    with suppress(OSError):  # on Linux, the end of the output
        shown += await asyncio.to_thread(os.read, end, 1024)
    os.close(end)
    assert b"Traceback" not in shown


def in_a_terminal(commands: Commands, *arguments: str) -> tuple[int, int]:
    """Start a command in a new terminal; returns its process id and our end of the terminal."""
    process, end = pty.fork()
    if process == 0:  # pragma: no cover - the command
        os.environ["COUNTERMAND_STATE_FOLDER"] = str(commands.folder)
        os.execv(commands.python, [commands.python, "-m", "countermand", *arguments])  # noqa: S606
    return process, end


def threads_of(process: int) -> list[int]:
    """The ids of a process's threads on Linux, the main thread first."""
    return [int(task.name) for task in Path(f"/proc/{process}/task").iterdir()]


async def exit_code_of(process: int) -> int:
    """Wait for a child process. One that does not end in time is killed, and its code is -9."""
    ending = asyncio.create_task(asyncio.to_thread(os.waitpid, process, 0))
    await asyncio.wait({ending}, timeout=DEADLINE)
    if not ending.done():
        os.kill(process, signal.SIGKILL)
    _, status = await ending
    return os.waitstatus_to_exitcode(status)


async def test_a_signal_stops_watching_a_batch_but_not_the_batch(
    commands: Commands, embedded_world: WorldUnderTest
) -> None:
    slow = await embedded_world.fault("dns.register", "slow", delay_s=2, times=1)
    batch = f"batch-{uuid.uuid4().hex[:12]}"
    process = await commands.start("batch", "run", "-", "--batch", batch, piped=json.dumps({"id": "a", "text": ORDER}))
    await until(lambda: embedded_world.fired(slow))

    process.send_signal(signal.SIGTERM)

    ran = await ended(process)
    assert (ran.code, ran.out, clean(ran)) == (143, "", True), ran
    assert f"batch {batch} continues in the background" in ran.err

    async def whole() -> bool:
        return sorted(effect.kind for effect in await embedded_world.active_effects()) == sorted(EFFECTS)

    await until(whole)


SERVERS = {
    "world": (("world", "serve", "--port", "0"), b"world ready at", signal.SIGTERM),
    "cache": (("cache", "serve", "--transport", "http", "--port", "0", "--json"), b"http://", signal.SIGINT),
    "web": (("web", "--port", "0", "--json"), b"http://", signal.SIGINT),
}


@pytest.mark.parametrize("server", SERVERS)
async def test_a_server_that_is_stopped_by_a_signal_exits_with_0(
    commands: Commands, running: Running, server: str
) -> None:
    arguments, ready, sign = SERVERS[server]
    process = await replace(commands, environment={"COUNTERMAND_TOKEN": "a token"}).start(*arguments)
    assert running.endpoints
    await wait_for_line(process, ready)

    process.send_signal(sign)

    ran = await ended(process)
    assert (ran.code, ran.err) == (0, "")


async def test_sigterm_stops_a_command_that_runs_forever(commands: Commands, running: Running) -> None:
    assert running.endpoints
    process = await commands.start("saga", "recover", "--watch", "--json")
    await wait_for_line(process, b'"examined"')

    process.send_signal(signal.SIGTERM)

    ran = await ended(process)
    assert (ran.code, clean(ran)) == (143, True), ran


async def test_sigterm_stops_a_replay_with_its_servers(commands: Commands) -> None:
    process = await commands.start("replay", "run", str(BUNDLE), "--recorded", "*")
    await until(lambda: _runs_temporal(process.pid))

    process.send_signal(signal.SIGTERM)

    ran = await ended(process)
    assert (ran.code, clean(ran)) == (143, True), ran


async def _runs_temporal(pid: int) -> bool:
    listing = await asyncio.create_subprocess_exec("/bin/ps", "-A", "-o", "ppid=,args=", "-ww", stdout=PIPE)
    out, _ = await listing.communicate()
    return any(int(row.split()[0]) == pid and b"start-dev" in row for row in out.splitlines())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("arguments", [("--help",), ("world", "operations", "--json"), ("chat", "-m", "hello")])
async def test_a_full_disk_is_a_one_line_error(
    commands: Commands, running: Running, arguments: tuple[str, ...]
) -> None:
    assert running.endpoints
    ran = await through_a_shell(commands, '"$@" >/dev/full', *arguments)

    assert (ran.code, ran.err) == (1, "error: standard output: No space left on device\n")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("arguments", [("--help",), ("chat", "--json", "-m", "hello", "-m", "hello")])
async def test_a_closed_pipe_is_not_an_error(commands: Commands, running: Running, arguments: tuple[str, ...]) -> None:
    assert running.endpoints
    ran = await through_a_shell(commands, 'set -o pipefail; "$@" | true', *arguments)

    assert (ran.code, ran.out, ran.err) == (141, "", "")


async def test_ctrl_c_at_the_question_of_check_ends_the_command(commands: Commands) -> None:
    async with commands.in_terminal("check", "app:agent", "--bundle", str(BUNDLE)) as terminal:
        await terminal.shows("Are they connected to a test system? [y/N]")
        terminal.type("\x03")

        await terminal.shows("nothing was run")
        assert await terminal.process.wait() == 2


async def test_closed_standard_streams_are_not_an_error(commands: Commands) -> None:
    assert await through_a_shell(commands, '"$@" <&- >&-', "--help") == CommandResult(0, "", "")
    assert await through_a_shell(commands, '"$@" 2>&-', "--nothing") == CommandResult(2, "", "")


async def through_a_shell(commands: Commands, line: str, *arguments: str) -> CommandResult:
    process = await asyncio.create_subprocess_exec(
        "/bin/bash", "-c", line, "bash", commands.python, "-m", "countermand", *arguments,
        stdin=asyncio.subprocess.DEVNULL, stdout=PIPE, stderr=PIPE,
        env={**os.environ, "COUNTERMAND_STATE_FOLDER": str(commands.folder)},
    )  # fmt: skip
    return await ended(process)
