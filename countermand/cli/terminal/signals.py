"""The signals that stop a command. This module is loaded first, so it imports almost nothing."""

import os
import signal
from collections.abc import Callable
from types import FrameType

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def on_signals(handler: Callable[[int, FrameType | None], object]) -> None:
    """Handle the signals, except those that were already ignored when the process started, as with nohup."""
    for number in SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, handler)


def exit_on_signal() -> None:
    """Exit immediately on a signal: imports can't be interrupted cleanly, and nothing has been done yet."""
    on_signals(lambda number, _frame: os._exit(128 + number))
