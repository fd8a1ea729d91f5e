"""The entry point of the command line: it parses the arguments, runs a command, and turns errors into exit codes.

Importing LangGraph and Temporal takes seconds, so each command is imported only when it is called. Any error ends as
one line on standard error, such as ``error: unknown command 'sagas': did you mean saga?``, without a traceback.
"""

import asyncio
import gc
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable, Coroutine, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from difflib import get_close_matches
from errno import EPIPE
from importlib.metadata import entry_points, version
from inspect import BoundArguments, iscoroutinefunction
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, cast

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
    # Flags get no ``--no-...`` counterpart, and the help omits defaults that are empty or false.
    default_parameter=Parameter(negative=(), show_default=lambda value: str(value) if value else None),
)

_RUN_AGENTS = Group.create_ordered("Run agents")
_INSPECT = Group.create_ordered("Inspect and decide")
_DEVELOP = Group.create_ordered("Develop and test")
_RUN_SERVERS = Group.create_ordered("Run servers")

_EXTRAS = {"web": "web", "admin codec": "web", "cache": "mcp"}
"""The extra that a command needs, if any."""


def _add_command(location: str, group: Group, help_text: str) -> None:
    """Register the command at ``module:attribute`` in the package ``commands``, without importing its module.

    The help text is given here and not as a docstring, so that ``countermand --help`` imports no command either.
    The command is named like the attribute, without a suffix ``_commands``.
    """
    name = location.partition(":")[2].removesuffix("_commands")
    app.command(f"countermand.cli.commands.{location}", name=name, help=help_text, group=group)


_add_command(
    "chat.command:chat",
    _RUN_AGENTS,
    """Chat with your graph. Each message is one saga.

    The exit code is that of the worst turn; 5 if no turn had an effect, for example because it only quoted a price.

    Example: countermand chat --graph app:agent -m "Book a flight to Lisbon"
    """,
)
_add_command(
    "web:web",
    _RUN_AGENTS,
    """Show chats, sagas, approvals and batches on a web page.

    Example: countermand web
    """,
)
_add_command(
    "up:up",
    _RUN_SERVERS,
    """Run Temporal, Valkey and workers until Ctrl-C. Other commands find them automatically.

    If they already run, show their addresses and keep them running until 'countermand down'.

    Example: countermand up --ui-port 8233
    """,
)
_add_command(
    "up:down",
    _RUN_SERVERS,
    """Stop the embedded servers.

    Example: countermand down
    """,
)
_add_command(
    "worker:worker",
    _RUN_SERVERS,
    """Run your graph, its undos and the janitor until SIGTERM or Ctrl-C.

    Example: COUNTERMAND_TEMPORAL_HOST=localhost:7233 countermand worker app:agent
    """,
)
_add_command(
    "saga:saga",
    _INSPECT,
    """List, show and revoke sagas; resolve, recover and reconcile what they left behind.

    Example: countermand saga show chat-1a2b3c4d/t2
    """,
)
_add_command(
    "approvals:approvals",
    _INSPECT,
    """List tool calls that wait for approval; grant or refuse them.

    Example: countermand approvals grant chat-1a2b3c4d/t2:a1
    """,
)
_add_command(
    "batch.command:batch_commands",
    _RUN_AGENTS,
    """Run a batch file, one saga per line: resumable, with a concurrency limit and a report.

    The exit code is that of the worst line: 0 committed, 5 no effect, 2 invalid line, 3 compensated, 4 needs
    attention, 1 error, 7 not finished, as in a paused batch.

    Example: countermand batch run orders.jsonl --graph app:agent
    """,
)
_add_command(
    "check:check",
    _DEVELOP,
    """Say what to declare for a graph; with a message, test its undos under faults.

    Without a message, nothing runs: it lists what each tool promises, and asks for what is missing. With one, your
    tools really run, once for each fault at each write, and it also shows what they return and change. The model is
    asked once, and then replayed.
    Exit codes: 0 passed; 1 a run has failed, or without a message a question must be answered, or an error; 2 usage.

    Example: countermand check app:agent
    """,
)
_add_command(
    "replay:replay",
    _DEVELOP,
    """Record a conversation as a test, and run it again without a model.

    Example: countermand replay record trip --graph app:agent
    """,
)
_add_command(
    "cluster:admin",
    _RUN_SERVERS,
    """Administer a cluster: set it up, declare a restore, create tokens, erase a user, or decrypt payloads.

    Example: countermand admin setup
    """,
)
_add_command(
    "cluster:doctor",
    _RUN_SERVERS,
    """Check the settings, the servers, the janitor, key files and the disk; say how to fix each problem.

    Exit codes: 0 no errors; 1 errors.

    Example: countermand doctor
    """,
)
_add_command(
    "cluster:upgrade",
    _RUN_SERVERS,
    """Check that a new version of your code can undo the earlier sagas.

    Example: countermand upgrade check
    """,
)
_add_command(
    "audit:audit",
    _INSPECT,
    """Verify, show and export the audit log of all decisions, tool calls and undos.

    Exit codes: 0 done, no findings; 1 findings or an error; 2 usage.

    Example: countermand audit verify
    """,
)
_add_command(
    "cache:cache",
    _RUN_SERVERS,
    """Serve sessions, facts and feeds to other agents over MCP.

    Example: countermand cache serve
    """,
)

# Other packages add commands too: their entry point is a function that is given the app.
for _entry in entry_points(group="countermand.commands"):
    _entry.load()(app)

SECRETS_FOLDER = "COUNTERMAND_SECRETS_FOLDER"

_VARIABLE = re.compile(r"[A-Z][A-Z0-9_]*")


class _CommandFailure(NamedTuple):
    """How a command has failed: its exit code, and the lines to print."""

    code: int
    messages: Sequence[str]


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
    except KeyboardInterrupt, asyncio.CancelledError:
        return interruption.exit_code()
    except OutputBroken as error:
        return _output_failed(error)
    except Exception as error:  # noqa: BLE001 - a bug is reported in one line, too
        return _report(_describe(error))
    return code if isinstance(code, int) else 0


def _parse(given: list[str]) -> tuple[Callable[..., object], BoundArguments]:
    """Import the command that the arguments name, and bind them."""
    with _explaining_missing_extra(given):
        command, bound, _ = app.parse_args(given, exit_on_error=False, print_error=False)
    return command, bound


def _explaining_missing_extra(given: list[str]) -> AbstractContextManager[object]:
    """Return a context in which a failed import says which extra to install, if the given command needs one."""
    for command, extra in _EXTRAS.items():
        words = command.split()
        if given[: len(words)] == words:
            return needs_extra(extra, f"'countermand {command}'")
    return nullcontext()


def _run(command: Callable[..., object], bound: BoundArguments) -> object:
    if not iscoroutinefunction(command):
        return command(*bound.args, **bound.kwargs)
    return interruption.run(cast("Coroutine[object, object, object]", command(*bound.args, **bound.kwargs)))


def _output_failed(error: OutputBroken) -> int:
    """Return the exit code for output that can't be written, and report the error unless it is a normal way to stop."""
    if interruption.exit_requested():
        # SIGTERM or SIGHUP has arrived, so the command was ending anyway, and reports that signal.
        return interruption.exit_code()
    if isinstance(error, TerminalClosed):
        return 128 + signal.SIGHUP
    if error.errno == EPIPE:
        # A reader such as head has closed the pipe early, which needs no message.
        return BROKEN_PIPE
    return _report(_CommandFailure(ERROR, [f"standard output: {error.strerror}"]))


def _describe(error: Exception) -> _CommandFailure:
    """Choose the exit code and the messages for an exception."""
    if isinstance(error, CommandError):
        return _CommandFailure(error.code, [str(error)])
    if isinstance(error, CycloptsError):
        return _CommandFailure(USAGE, [_describe_usage(error)])
    return _describe_library_error(error)


def _describe_library_error(error: Exception) -> _CommandFailure:
    """Describe an error from below the command line. An error of a kind that is not expected is reported as a bug."""
    # Imported here to keep --help and --version fast.
    from pydantic import ValidationError  # noqa: PLC0415
    from temporalio.service import RPCError  # noqa: PLC0415

    from countermand.saga.model.errors import CountermandError, unwrapped  # noqa: PLC0415
    from countermand.saga.model.exception_formatting import as_one_line  # noqa: PLC0415
    from countermand.settings import SettingsInvalid  # noqa: PLC0415

    error = unwrapped(error)
    if isinstance(error, SettingsInvalid):
        return _CommandFailure(USAGE, error.problems)
    if isinstance(error, CountermandError | ExtraMissing):
        return _CommandFailure(ERROR, [str(error)])
    if isinstance(error, OSError) and error.strerror:
        return _CommandFailure(ERROR, [f"{error.filename or 'input or output'}: {error.strerror}"])
    if isinstance(error, RPCError):
        return _CommandFailure(ERROR, [f"Temporal: {error.message}"])
    if isinstance(error, ValidationError):
        return _CommandFailure(USAGE, [_describe_invalid_value(error.errors()[0])])

    if debugging():
        traceback.print_exception(error)
    advice = f"this is a bug; set {DEBUG}=1 to see the traceback"
    return _CommandFailure(ERROR, [f"{type(error).__name__}: {as_one_line(error)} ({advice})"])


def _describe_usage(error: CycloptsError) -> str:
    """Return the parser's own message, except for a surplus argument or an unknown top-level command."""
    if isinstance(error, UnusedCliTokensError) and error.unused_tokens:
        command = " ".join(("countermand", *(error.command_chain or ())))
        return f"unexpected argument {error.unused_tokens[0]!r}: see {command} --help"

    if isinstance(error, UnknownCommandError) and error.app is app and error.unused_tokens:
        # Cyclopts' own message would import all commands, which takes seconds.
        name = error.unused_tokens[0]
        similar = get_close_matches(name, app, 1)
        advice = f"did you mean {similar[0]}?" if similar else "see countermand --help"
        return f"unknown command {name!r}: {advice}"
    return str(error)


def _describe_invalid_value(error: ErrorDetails) -> str:
    if error["type"] == "value_error":
        # This is a message from one of our validators, which names the field and contains no secret.
        return error["msg"].removeprefix("Value error, ")
    field = ".".join(map(str, error["loc"]))
    return f"{field}: {error['msg']}, not {error['input']!r}"


def _report(failure: _CommandFailure) -> int:
    """Print a failure's messages to standard error, and return its exit code."""
    # If standard error can't be written either, the exit code must suffice.
    with suppress(OSError):
        for message in failure.messages:
            stderr().print(f"error: {one_line(message)}", style="red", soft_wrap=True)
    return failure.code


def main() -> None:
    """Run the command line and exit.

    ``os._exit`` preserves the exit code: a process with a Temporal worker sometimes aborts during interpreter shutdown,
    when a native thread requests the GIL.
    """
    prepare_streams()
    silence_libraries()
    code = run(ready=_finish_startup)

    # ``os._exit`` runs no exit hooks, so do their work here. Only a command that has loaded tracing can have traces.
    with suppress(KeyboardInterrupt):
        interruption.at_exit.close()
    if "countermand.telemetry.export" in sys.modules:
        from countermand.telemetry.export import flush_traces  # noqa: PLC0415

        flush_traces()
    with suppress(OSError):
        sys.stderr.flush()
    os._exit(code)


def _finish_startup() -> None:
    """Turn on the garbage collector and the handling of signals, which ``__main__`` has set aside for the imports."""
    # What the imports have created is never freed, so the collector need not scan it.
    gc.freeze()
    # A worker holds many live objects. At the default of 700, it spends a tenth of its time scanning them.
    gc.set_threshold(20_000)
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
