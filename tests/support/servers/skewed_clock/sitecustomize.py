"""With this folder on ``PYTHONPATH``, a program's clock is 90 seconds behind. Its monotonic clock is unchanged.

libfaketime would also reach native code, but it breaks either ``time.sleep`` or the timeouts of locks.
"""

# ruff: noqa: INP001 - Python imports it by its bare name

import time

import time_machine

time_machine.travel(time.time() - 90).start()
