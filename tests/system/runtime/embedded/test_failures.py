"""If the servers cannot start, the reason is one line, and no started process remains."""

import os
import signal
import socket
import sys
import sysconfig
from dataclasses import replace
from pathlib import Path

import pytest

import countermand
import order_desk
from countermand._imports import install_command
from countermand.runtime.embedded.connect import wait_until_stopped
from countermand.runtime.embedded.endpoints import SupervisorReply, supervisor_pid
from countermand.saga.audit.database import LOG_SCHEMA
from countermand.saga.audit.log import LOG_FILE
from countermand.testing.servers import until
from tests.support.commands import Commands, Running, alive
from tests.support.schemas import create_with_version


@pytest.mark.parametrize("command", [("up",), ("saga", "list")])
async def test_a_missing_program_is_named_with_the_command_that_installs_it(
    commands: Commands, tmp_path: Path, command: tuple[str, ...]
) -> None:
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.symlink_to(sys.executable)
    modules = (
        sysconfig.get_path("purelib"),
        *(str(Path(ours.__path__[0]).parent) for ours in (countermand, order_desk)),
    )
    bare = replace(
        commands,
        cold=True,
        python=str(python),
        environment={"PYTHONPATH": os.pathsep.join(modules), "PATH": str(python.parent)},
    )

    install = install_command("embedded").replace(sys.executable, str(python))

    ran = await bare.run(*command)

    assert ran.code == 1
    assert ran.err.splitlines()[-1] == (
        "error: temporal with server version 1.28 or newer is required (none is installed): "
        f"put one on PATH, or run: {install}"
    )
    await wait_until_stopped(commands.folder)


@pytest.mark.parametrize("command", [("up",), ("chat", "-m", "hello")])
async def test_a_state_folder_of_a_development_version_is_refused_before_any_server_starts(
    commands: Commands, command: tuple[str, ...]
) -> None:
    log = commands.folder / LOG_FILE
    create_with_version(log, LOG_SCHEMA, 4)
    before = log.read_bytes()

    ran = await commands.run(*command)
    await wait_until_stopped(commands.folder)

    assert ran.code == 1
    assert f"{log}: cannot be opened: it is from before Countermand 0.4" in ran.err.splitlines()[-1]
    assert {file: file.read_bytes() for file in commands.folder.glob("*.db*")} == {log: before}


async def test_a_port_in_use_is_named_with_its_option(commands: Commands) -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        ran = await commands.run("up", "--redis-port", str(port))

    assert (ran.code, ran.out) == (1, "")
    assert ran.err == f"error: --redis-port: port {port} is not available (Address already in use): choose another\n"


async def test_two_servers_can_not_have_the_same_port(commands: Commands) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    ran = await commands.run("up", "--temporal-port", port, "--ui-port", port)

    assert ran.code == 1
    assert ran.err.startswith(f"error: --ui-port: port {port} is not available")


async def test_the_output_of_a_server_that_exits_on_start_is_shown(commands: Commands) -> None:
    (commands.folder / "temporal.db").mkdir(parents=True)

    ran = await commands.run("up")

    assert ran.code == 1
    assert ran.err.startswith("error: temporal exited on start: ")
    assert ran.err.endswith(f"(log: {commands.folder}/logs/temporal.log)\n")
    assert ran.err.count("\n") == 1
    assert supervisor_pid(commands.folder) is None


async def test_a_state_folder_that_can_not_be_created_is_a_one_line_error(commands: Commands, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    nowhere = str(tmp_path / "file" / "state")
    misled = replace(commands, environment={"COUNTERMAND_STATE_FOLDER": nowhere})

    for command in (("up",), ("saga", "list")):
        ran = await misled.run(*command)
        assert ran.code == 1
        assert ran.err == (
            f"error: can't create the state folder {nowhere} (Not a directory): "
            "set COUNTERMAND_STATE_FOLDER to another folder\n"
        )
    assert (await misled.run("down")).out == "No servers were running.\n"


async def test_usage_errors_are_one_line(commands: Commands) -> None:
    for arguments in (("upp",), ("up", "--redis-port", "many"), ("up", "--redis-port", "70000"), ("saga", "show")):
        ran = await commands.run(*arguments)
        assert ran.code == 2, arguments
        assert ran.err.startswith("error: ")
        assert ran.err.count("\n") == 1


async def test_help_names_the_exit_codes_and_does_not_load_the_engine(commands: Commands) -> None:
    ran = await commands.run("--help")

    assert ran.code == 0
    assert "3 compensated, 4 needs attention" in " ".join(ran.out.split())
    loaded = await replace(commands, cold=True, environment={"PYTHONPROFILEIMPORTTIME": "1"}).run("--help")
    assert "cyclopts" in loaded.err
    assert "temporalio" not in loaded.err


async def test_an_invalid_setting_in_a_file_is_named(commands: Commands) -> None:
    (commands.folder.parent / ".env").write_text("COUNTERMAND_TEMPORAL_HOST=nonsense\n")

    ran = await commands.run("saga", "list")

    assert ran.code == 2
    assert ran.err == (
        "error: COUNTERMAND_TEMPORAL_HOST='nonsense': not of the form host:port, such as localhost:7233\n"
    )


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("sign", [signal.SIGINT, signal.SIGTERM])
async def test_servers_that_are_stopped_while_they_start_leave_no_process(
    commands: Commands, sign: signal.Signals
) -> None:
    process = await commands.start("up")
    log = commands.folder / "logs" / "worker.log"

    async def starting() -> bool:
        return log.exists()

    await until(starting)
    servers = Running(process, SupervisorReply(pid=process.pid, logs="")).servers()
    process.send_signal(sign)
    out, err = await process.communicate()

    assert (process.returncode, out, err) == (0, b"", b"")
    assert len(servers) > 1
    assert alive(servers) == {}
    assert supervisor_pid(commands.folder) is None
