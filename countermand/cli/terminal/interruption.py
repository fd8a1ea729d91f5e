"""Stopping a command by a signal: SIGINT (Ctrl-C), SIGTERM or SIGHUP (terminal closed).

The signal cancels the command's task, so that it can clean up; synchronous code gets a ``KeyboardInterrupt``. No
exception is raised inside asyncio's own code, which would print a traceback.
"""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, closing
from types import FrameType
from typing import Any, cast

from countermand.cli.terminal.signals import on_signals

MAX_SIGNALS = 3
"""The number of signals that end a process whose task does not stop."""

_WAKE_EVERY = 0.2
"""Seconds between two checks for a signal at a prompt."""

at_exit = ExitStack()
"""What is closed after the command: its process ends without Python's exit hooks."""


class _ReceivedSignals:
    """The signals that this process received. There is only one instance.

    Attributes:
        last: The last signal.
        count: The number of signals since the current coroutine was started.
        cancel: Cancels that coroutine; None while the command runs synchronous code.
    """

    def __init__(self) -> None:
        self.last: signal.Signals | None = None
        self.count = 0
        self.cancel: Callable[[], object] | None = None

    def receive(self, number: int, _frame: FrameType | None) -> None:
        """Handle a signal: interrupt the command, or end the process if repeated signals have not stopped it."""
        self.last = signal.Signals(number)
        if self.cancel is None:
            raise KeyboardInterrupt
        self.count += 1
        if self.count >= MAX_SIGNALS:
            os._exit(exit_code())
        self.cancel()


_received_signals = _ReceivedSignals()


def install_handlers() -> None:
    """Install the signal handlers that cancel the running command."""
    on_signals(_received_signals.receive)


def exit_code() -> int:
    """128 plus the number of the last signal, by the convention of shells."""
    return 128 + (_received_signals.last or signal.SIGINT)


def exit_requested() -> bool:
    """Whether the last signal ends the whole command. Ctrl-C only stops the current turn."""
    return _received_signals.last not in (None, signal.SIGINT)


def read_input(prompt: str) -> str:
    """Read a line from standard input, like ``input``, without missing a signal.

    ``input`` runs a signal's handler only when its wait is interrupted. A signal that arrives between the prompt and
    the wait, or in another thread, would be delayed until the next line. A timer therefore interrupts the wait.

    Raises:
        KeyboardInterrupt: A signal arrived.
        EOFError: The input has ended.
    """
    signal.signal(signal.SIGALRM, lambda _number, _frame: None)
    # A prompt blocks the event loop, so a coroutine that asks could not be cancelled until it has its answer.
    cancel = _received_signals.cancel
    try:
        _received_signals.cancel = None
        signal.setitimer(signal.ITIMER_REAL, _WAKE_EVERY, _WAKE_EVERY)
        return input(prompt)
    finally:
        _received_signals.cancel = cancel
        signal.setitimer(signal.ITIMER_REAL, 0)


def read_answer(prompt: str = "") -> str:
    """Read an answer. Ctrl-D and Ctrl-C count as an empty answer; other signals end the command."""
    try:
        return read_input(prompt).strip()
    except EOFError:
        return ""
    except KeyboardInterrupt:
        if exit_requested():
            raise
        return ""


def run[ResultT](work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a command's coroutine; see ``run_in``."""
    with asyncio.Runner() as runner:
        return run_in(runner, work)


def run_in[ResultT](runner: asyncio.Runner, work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a coroutine; a signal cancels it.

    Raises:
        KeyboardInterrupt: The coroutine was cancelled by a signal.
    """
    _received_signals.count = 0
    # If a signal arrives before the coroutine has started, closing it prevents the warning that it was never awaited.
    with closing(work):
        try:
            return runner.run(_cancellable(work))
        except asyncio.CancelledError:
            if not _received_signals.count:
                # No signal has arrived, so this cancellation has another cause.
                raise
            raise KeyboardInterrupt from None


def running_task() -> asyncio.Task[object]:
    """The task of the calling coroutine. Only a plain callback would have none."""
    return cast("asyncio.Task[object]", asyncio.current_task())


async def wait_for_signal() -> None:
    """Wait until a signal stops the command. For a server, that is a normal end."""
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        if not _received_signals.count:
            raise
        running_task().uncancel()


async def _cancellable[ResultT](work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Await ``work``, and meanwhile let the signal handler cancel this task."""
    task = running_task()
    loop = asyncio.get_running_loop()
    _received_signals.cancel = lambda: loop.call_soon_threadsafe(task.cancel)
    try:
        return await work
    finally:
        _received_signals.cancel = None
