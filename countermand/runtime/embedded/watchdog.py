"""Ends the servers when the process that started them dies: it blocks on a pipe whose other end only that process has.

This program leads the servers' process group. It inherits the state folder's lock from the supervisor, so that no other
supervisor starts before the last of these servers has ended.
"""

import os
import signal
import sys
import time

GRACE = 2.0
"""Seconds between SIGTERM and SIGKILL."""


def main() -> None:
    """Wait until the pipe is closed, then end the group, including this process."""
    # This process must survive the SIGTERM that it sends to its own group, in order to send SIGKILL.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    sys.stdin.buffer.read()
    os.killpg(0, signal.SIGTERM)
    time.sleep(GRACE)
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()
