"""The standard streams: always open, able to encode any text, and without output that is meant for developers."""

import logging
import os
import sys
import threading
import warnings
from errno import EIO
from io import BufferedWriter, FileIO, TextIOWrapper

from typing_extensions import Buffer, override

DEBUG = "COUNTERMAND_DEBUG"
"""The variable that shows tracebacks, and the logs and warnings of libraries."""


class OutputBroken(OSError):
    """Standard output or standard error can't be written: the pipe or terminal is closed, or the disk is full."""


class TerminalClosed(OutputBroken):
    """The terminal was closed. Its SIGHUP may arrive a moment later."""


class _Descriptor(FileIO):
    """A file descriptor whose errors can be distinguished from those of other files."""

    def __init__(self, number: int) -> None:
        super().__init__(number, "w", closefd=False)
        self._terminal = self.isatty()

    @override
    def write(self, b: Buffer, /) -> int:
        try:
            return super().write(b)
        except OSError as error:
            broken = TerminalClosed if self._terminal and error.errno == EIO else OutputBroken
            raise broken(error.errno, error.strerror) from error


def debugging() -> bool:
    """Whether ``COUNTERMAND_DEBUG`` is set."""
    return bool(os.environ.get(DEBUG))


def prepare_streams() -> None:
    """Open closed standard streams, and let all of them handle text that their encoding can't represent."""
    for number in range(3):
        _open_if_closed(number)
    sys.stdin = sys.stdin or os.fdopen(0, closefd=False)
    if isinstance(sys.stdin, TextIOWrapper):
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
    if not sys.warnoptions:
        warnings.simplefilter("ignore")
    # Failures in destructors and threads: those that matter also fail in the command itself.
    sys.unraisablehook = lambda _unraisable: None
    threading.excepthook = lambda _failed: None


def _output(number: int, encoding: str) -> TextIOWrapper:
    raw = _Descriptor(number)
    return TextIOWrapper(
        BufferedWriter(raw), encoding, errors="backslashreplace", line_buffering=number == 2 or raw.isatty()  # noqa: PLR2004
    )  # fmt: skip


def _open_if_closed(number: int) -> None:
    """Open the null device for a stream that was closed when the process started."""
    try:
        os.fstat(number)
    except OSError:
        os.open(os.devnull, os.O_RDWR)  # uses the lowest free number
