"""The standard streams: always open, able to encode any text, and without output that is meant for developers."""

import json
import logging
import os
import re
import sys
import threading
import warnings
from collections.abc import Buffer, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from errno import EIO
from io import BufferedWriter, FileIO, TextIOWrapper
from pathlib import Path
from typing import override

from countermand.cli.terminal.console import USAGE, CommandError, visible
from countermand.saga.model.masking import masked_for_log

DEBUG = "COUNTERMAND_DEBUG"
"""The variable that shows tracebacks, and the logs and warnings of libraries."""

_UNDECODED = re.compile(r"[\udc80-\udcff]")
"""How Python represents bytes that it could not decode (PEP 383)."""

_STANDARD_ATTRIBUTES = {*vars(logging.makeLogRecord({})), "message", "asctime"}
"""Any other attribute of a record is an ``extra``, such as the workflow and the activity that Temporal adds."""


class OutputBroken(OSError):
    """Standard output or standard error can't be written: the pipe or terminal is closed, or the disk is full."""


class TerminalClosed(OutputBroken):
    """The terminal was closed. Its SIGHUP may arrive a moment later."""


class _OutputDescriptor(FileIO):
    """A file descriptor whose errors can be distinguished from those of other files."""

    def __init__(self, number: int) -> None:
        super().__init__(number, "w", closefd=False)
        self._terminal = self.isatty()

    @override
    def write(self, b: Buffer, /) -> int:
        try:
            return super().write(b)
        except OSError as error:
            if self._terminal and error.errno == EIO:
                raise TerminalClosed(error.errno, error.strerror) from error
            raise OutputBroken(error.errno, error.strerror) from error


def debugging() -> bool:
    """Whether ``COUNTERMAND_DEBUG`` is set."""
    return bool(os.environ.get(DEBUG))


def prepare_streams() -> None:
    """Open closed standard streams, and let all of them handle text that their encoding can't represent."""
    for number in range(3):
        _open_if_closed(number)
    # Python sets a stream to None if it was closed when the process started.
    sys.stdin = sys.stdin or os.fdopen(0, closefd=False)
    if isinstance(sys.stdin, TextIOWrapper):
        # Invalid bytes are kept, so that ``check_text`` can report them with their line.
        sys.stdin.reconfigure(errors="surrogateescape")
    sys.stdout = _output(1, sys.stdout.encoding if sys.stdout else "utf-8")
    sys.stderr = _output(2, sys.stderr.encoding if sys.stderr else "utf-8")


def silence_libraries() -> None:
    """Hide tracebacks, logs and warnings of libraries, except for debugging.

    Servers configure logging themselves.
    """
    if debugging():
        return
    logging.lastResort = logging.NullHandler()
    # A user who has set ``-W`` or PYTHONWARNINGS has asked for warnings.
    if not sys.warnoptions:
        warnings.simplefilter("ignore")
    # Failures in destructors and threads: those that matter also fail in the command itself.
    sys.unraisablehook = lambda _unraisable: None
    threading.excepthook = lambda _failed: None


def _output(number: int, encoding: str) -> TextIOWrapper:
    """Open standard output (1) or standard error (2), so that a failed write raises ``OutputBroken``."""
    raw = _OutputDescriptor(number)
    is_standard_error = number == 2  # noqa: PLR2004
    line_buffering = is_standard_error or raw.isatty()
    return TextIOWrapper(BufferedWriter(raw), encoding, errors="backslashreplace", line_buffering=line_buffering)


def _open_if_closed(number: int) -> None:
    """Open the null device for a stream that was closed when the process started.

    Otherwise the next file that is opened would get the stream's number, and with it the stream's output.
    """
    try:
        os.fstat(number)
    except OSError:
        os.open(os.devnull, os.O_RDWR)  # uses the lowest free number


# Rejection of input that is not UTF-8: arguments, environment variables, ``.env`` and standard input.


def check_arguments(arguments: Sequence[str]) -> None:
    """Reject an argument that is not UTF-8.

    Raises:
        CommandError: The message names the option, or the argument's number.
    """
    previous_option = ""
    for number, argument in enumerate(arguments, start=1):
        position = f"argument {number}"
        if argument.startswith("--"):
            option, equals_sign, value = argument.partition("=")
            check_text(option, position)
            check_text(value, option)
            # Without "=", the next argument may be this option's value.
            previous_option = "" if equals_sign else option
        else:
            check_text(argument, previous_option or position)
            previous_option = argument if argument.startswith("-") else ""


def check_environment(environment: Mapping[str, str]) -> None:
    """Reject a ``COUNTERMAND_*`` variable or a ``.env`` file that is not UTF-8.

    Raises:
        CommandError: The message names the variable or the file.
    """
    with suppress(OSError):
        check_text(Path(".env").read_text("utf-8", "surrogateescape"), ".env")
    for name, value in environment.items():
        if name.startswith("COUNTERMAND_"):
            check_text(value, name)


def check_text(text: str, source: str) -> None:
    """Reject text that contains bytes that are not UTF-8.

    Raises:
        CommandError: The message names ``source`` and the byte.
    """
    match = _UNDECODED.search(text)
    if match is not None:
        byte = ord(match[0]) - 0xDC00
        raise CommandError(
            f"{source}: not UTF-8 (byte 0x{byte:02x} after {match.start()} characters): convert it to UTF-8", USAGE
        )


# The logs of our server commands on standard error, including those of libraries.


def log_to_stderr() -> None:
    """Write readable lines to a terminal and JSON elsewhere, without secrets and email addresses."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_TextLogFormatter() if sys.stderr.isatty() else _JsonLogFormatter())
    logging.basicConfig(handlers=[handler], level=logging.WARNING)


class _TextLogFormatter(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    @override
    def format(self, record: logging.LogRecord) -> str:
        return visible(masked_for_log(super().format(record)))


class _JsonLogFormatter(logging.Formatter):
    @override
    def format(self, record: logging.LogRecord) -> str:
        extras = {name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES}
        line = {
            **extras,
            "timestamp": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": record.getMessage(),
        }
        # This sets ``exc_text``, which is all that our own records have of their exceptions.
        super().format(record)
        if record.exc_text:
            line["exception"] = record.exc_text
        return masked_for_log(json.dumps(line, default=repr))
