"""The command line. Each command is imported when it is called."""

from __future__ import annotations

import asyncio
import gc
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable, Coroutine, MutableMapping
from contextlib import nullcontext, suppress
from difflib import get_close_matches
from errno import EPIPE
from importlib.metadata import entry_points, version
from inspect import BoundArguments, iscoroutinefunction
from pathlib import Path
from typing import TYPE_CHECKING, cast

from cyclopts import App, CycloptsError, Group, Parameter, UnknownCommandError, UnusedCliTokensError

from countermand._env_file import load_env_file
from countermand._imports import ExtraMissing, needs_extra
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import BROKEN_PIPE, ERROR, EXIT_CODES, USAGE, CommandError, one_line, stderr
from countermand.cli.terminal.streams import (
    DEBUG,
    OutputBroken,
    TerminalClosed,
    check_arguments,
    check_environment,
    debugging,
    prepare_streams,
    silence_libraries,
)

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

app = App(
    name="countermand",
    help="""Run your LLM agent's tool calls as sagas: committed, or undone in reverse order.

Example: countermand chat --graph app:agent""",
    group_commands="Other",
    help_epilogue=EXIT_CODES,
    version=lambda: version("countermand"),
    default_parameter=Parameter(negative=(), show_default=lambda value: str(value) if value else None),
)
_GROUPS = {
    name: group
    for title, names in (
        ("Run agents", "chat swarm web"),
        ("Inspect and decide", "saga approvals audit"),
        ("Develop and test", "check replay history agents"),
        ("Run servers", "up down worker doctor upgrade cache admin"),
    )
    for group in [Group.create_ordered(title)]
    for name in names.split()
}
_EXTRAS = {"web": "web", "admin codec": "web", "cache": "mcp"}
"""The extra that a command needs, if any."""

# The help texts are here so that the overview does not import the commands.
for _place, _help in (
    (
        "chat.command:chat",
        """Chat with your graph. Each message is one saga.

        The exit code is that of the worst turn; 5 if no turn had an effect, for example because it only quoted a price.

        Example: countermand chat --graph app:agent -m "Book a flight to Lisbon"
        """,
    ),
    (
        "web:web",
        """Show chats, sagas, approvals and swarms on a web page.

        Example: countermand web
        """,
    ),
    (
        "up:up",
        """Run Temporal, Valkey and workers until Ctrl-C. Other commands find them automatically.

        If they already run, show their addresses and keep them running until 'countermand down'.

        Example: countermand up --ui-port 8233
        """,
    ),
    (
        "up:down",
        """Stop the embedded servers.

        Example: countermand down
        """,
    ),
    (
        "worker:worker",
        """Run your graph, its undos and the janitor until SIGTERM or Ctrl-C.

        Example: COUNTERMAND_TEMPORAL_HOST=localhost:7233 countermand worker app:agent
        """,
    ),
    (
        "saga:saga",
        """List, show and revoke sagas; resolve, recover and reconcile what they left behind.

        Example: countermand saga show chat-1a2b3c4d/t2
        """,
    ),
    (
        "agents:agents",
        """Show a graph's agents, their tools, limits and handoffs.

        Example: countermand agents show --graph app:agent
        """,
    ),
    (
        "approvals:approvals",
        """List tool calls that wait for approval; grant or refuse them.

        Example: countermand approvals grant chat-1a2b3c4d/t2:3
        """,
    ),
    (
        "swarm.command:swarm",
        """Run a batch file, one saga per line: resumable, with a concurrency limit and a report.

        The exit code is that of the worst line: 0 committed, 5 no effect, 2 invalid line, 3 compensated, 4 needs
        attention, 1 error.

        Example: countermand swarm run orders.jsonl --graph app:agent
        """,
    ),
    (
        "check:check",
        """Run a conversation once for each fault at each write, and show what remains. Your tools really run.

        The model is asked once, and then replayed. Exit codes: 0 no gap; 1 a gap, or an error; 2 usage.

        Example: countermand check app:agent -m "Book a flight and a hotel" --state agency:bookings
        """,
    ),
    (
        "replay:replay",
        """Record a graph's run as a bundle or a test, and run it again without a model.

        Example: countermand replay record run-1a2b3c4d --pytest --graph app:agent
        """,
    ),
    (
        "history:history",
        """Export a saga's Temporal histories, and replay them to see that new code breaks no running saga.

        Example: countermand history replay histories/*.json
        """,
    ),
    (
        "cluster:admin",
        """Administer a cluster: set it up, declare a restore, create tokens, erase a user, or decrypt payloads.

        Example: countermand admin setup
        """,
    ),
    (
        "cluster:doctor",
        """Check the settings, the servers, the janitor, key files and the disk; say how to fix each problem.

        Exit codes: 0 no errors; 1 errors.

        Example: countermand doctor
        """,
    ),
    (
        "cluster:upgrade",
        """Move to a new version of the workers: check it, activate it, and drain the old one.

        Example: countermand upgrade check
        """,
    ),
    (
        "audit:audit",
        """Verify, show and export the audit log of all decisions, tool calls and undos.

        Exit codes: 0 done, no findings; 1 findings or an error; 2 usage.

        Example: countermand audit verify
        """,
    ),
    (
        "cache:cache",
        """Serve sessions, facts and feeds to other agents over MCP.

        Example: countermand cache serve
        """,
    ),
):
    _name = _place.partition(":")[2].replace("_", "-")
    app.command(f"countermand.cli.commands.{_place}", name=_name, help=_help, group=_GROUPS[_name])
for _entry in entry_points(group="countermand.commands"):
    _entry.load()(app)

SECRETS_FOLDER = "COUNTERMAND_SECRETS_FOLDER"

_VARIABLE = re.compile(r"[A-Z][A-Z0-9_]*")


def run(arguments: list[str] | None = None, *, ready: Callable[[], None] = lambda: None) -> int:
    """Run one command and return its exit code. An error is one line on standard error.

    Args:
        arguments: The command-line arguments; default: those of the process.
        ready: Called after all imports, before the command starts.
    """
    given = sys.argv[1:] if arguments is None else arguments
    try:
        check_arguments(given)
        load_secrets(os.environ)
        check_environment(os.environ)
        load_env_file()
        load_secrets(os.environ)  # .env may name the folder
        command, bound = _parse(given)
        ready()
        code = _run(command, bound)
        sys.stdout.flush()
    except (KeyboardInterrupt, asyncio.CancelledError):
        return interruption.exit_code()
    except OutputBroken as error:
        return _output_failed(error)
    except Exception as error:  # noqa: BLE001 - a bug is reported in one line, too
        return _fail(*_describe(error))
    return code if isinstance(code, int) else 0


def _parse(given: list[str]) -> tuple[Callable[..., object], BoundArguments]:
    """Import the command that the arguments name, and bind them."""
    name = next((name for name in _EXTRAS if given[: len(name.split())] == name.split()), None)
    with needs_extra(_EXTRAS[name], f"'countermand {name}'") if name else nullcontext():
        command, bound, _ = app.parse_args(given, exit_on_error=False, print_error=False)
    return command, bound


def _run(command: Callable[..., object], bound: BoundArguments) -> object:
    if not iscoroutinefunction(command):
        return command(*bound.args, **bound.kwargs)
    return interruption.run(cast("Coroutine[object, object, object]", command(*bound.args, **bound.kwargs)))


def _output_failed(error: OutputBroken) -> int:
    """The exit code if output can't be written."""
    if interruption.exit_requested():
        return interruption.exit_code()
    if isinstance(error, TerminalClosed):
        return 128 + signal.SIGHUP
    # A reader such as head that closes the pipe early is not an error.
    return BROKEN_PIPE if error.errno == EPIPE else _fail(ERROR, f"standard output: {error.strerror}")


def _describe(error: Exception) -> tuple[int, *tuple[str, ...]]:
    """The exit code and the messages for an exception."""
    if isinstance(error, CycloptsError | CommandError):
        return error.code if isinstance(error, CommandError) else USAGE, _describe_usage(error)
    # Imported here to keep --help and --version fast.
    from pydantic import ValidationError  # noqa: PLC0415
    from temporalio.service import RPCError  # noqa: PLC0415

    from countermand.saga.model.errors import CountermandError, unwrapped  # noqa: PLC0415
    from countermand.saga.model.wording import as_one_line  # noqa: PLC0415
    from countermand.settings import SettingsInvalid  # noqa: PLC0415

    error = unwrapped(error)
    if isinstance(error, CountermandError | ExtraMissing):
        return (USAGE, *error.problems) if isinstance(error, SettingsInvalid) else (ERROR, str(error))
    if isinstance(error, OSError) and error.strerror:
        return ERROR, f"{error.filename or 'input or output'}: {error.strerror}"
    if isinstance(error, RPCError):
        return ERROR, f"Temporal: {error.message}"
    if isinstance(error, ValidationError):
        return USAGE, _describe_invalid_value(error.errors()[0])
    if debugging():
        traceback.print_exception(error)
    return ERROR, f"{type(error).__name__}: {as_one_line(error)} (this is a bug; set {DEBUG}=1 to see the traceback)"


def _describe_usage(error: CycloptsError | CommandError) -> str:
    if isinstance(error, UnusedCliTokensError) and error.unused_tokens:
        command = " ".join(("countermand", *(error.command_chain or ())))
        return f"unexpected argument {error.unused_tokens[0]!r}: see {command} --help"
    if not isinstance(error, UnknownCommandError) or error.app is not app or not error.unused_tokens:
        return str(error)
    # Cyclopts' own message would import all commands, which takes seconds.
    name = error.unused_tokens[0]
    similar = get_close_matches(name, app, 1)
    return f"unknown command {name!r}: {f'did you mean {similar[0]}?' if similar else 'see countermand --help'}"


def _describe_invalid_value(first: ErrorDetails) -> str:
    if first["type"] == "value_error":
        # Our own message, which names the field and contains no secret.
        return first["msg"].removeprefix("Value error, ")
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}, not {first['input']!r}"


def _fail(code: int, *messages: str) -> int:
    # If standard error can't be written either, the exit code must suffice.
    with suppress(OSError):
        for message in messages:
            stderr().print(f"error: {one_line(message)}", style="red", soft_wrap=True)
    return code


def main() -> None:
    """Run the command line and exit.

    ``os._exit`` preserves the exit code: a process with a Temporal worker sometimes aborts during interpreter shutdown,
    when a native thread requests the GIL.
    """
    prepare_streams()
    silence_libraries()
    code = run(ready=_begin)
    with suppress(KeyboardInterrupt):
        interruption.at_exit.close()
    if "countermand.telemetry.export" in sys.modules:
        from countermand.telemetry.export import flush_traces  # noqa: PLC0415

        flush_traces()
    with suppress(OSError):
        sys.stderr.flush()
    os._exit(code)


def _begin() -> None:
    """End the start of the process, after all imports."""
    gc.freeze()
    gc.enable()
    interruption.install_handlers()


# Secrets from files, as Docker and Kubernetes mount them: each file in a folder is an environment variable.


def load_secrets(environment: MutableMapping[str, str]) -> None:
    """Set a variable from each file in the folder that is named like one, unless the variable is already set.

    Raises:
        CommandError: The folder or a file in it can't be read.
    """
    folder = environment.get(SECRETS_FOLDER)
    if not folder:
        return
    try:
        for file in Path(folder).iterdir():
            if _VARIABLE.fullmatch(file.name) and not environment.get(file.name):
                environment[file.name] = file.read_text("utf-8", "surrogateescape").strip()
    except OSError as error:
        raise CommandError(f"{SECRETS_FOLDER}: can't read {error.filename}: {error.strerror}", USAGE) from error
